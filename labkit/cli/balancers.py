"""`labkit balancer`: start a load balancer in front of a cluster, for manual use."""

import time
from collections.abc import Callable
from pathlib import Path

import click
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal import files, paths
from labkit.cli.cluster_options import add_cluster_options, require_cluster
from labkit.clusters.node import SCRAM
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.errors import ClusterError
from labkit.loadgen.routing.balancers import balancer
from labkit.loadgen.routing.balancers.supported import BALANCERS

_POLL_INTERVAL_S = 0.5
# The printed connection strings include application_name, because Pgpool-II uses it to recognize a writing client.
_SHOWN_KEYS = ("host", "port", "dbname", "user", "application_name")


@click.command("balancer")
@click.argument("which", type=click.Choice(list(BALANCERS)))
@add_cluster_options
@click.option(
    "--mode", default="", help="Balancing or pooling mode, such as leastconn. An unknown mode prints the choices."
)
@click.option("--port", default=0, type=click.IntRange(0, 65534), help="First listening port; 0 picks free ports.")
@click.option(
    "--connections", default=100, show_default=True, type=click.IntRange(1), help="Maximum number of clients."
)
@click.option("--max-lag-bytes", type=click.IntRange(1), help="Send no reads to a replica that lags more than this.")
def balancer_command(
    which: str, name: str, provider_name: str, mode: str, port: int, connections: int, max_lag_bytes: int | None
) -> None:
    """Start a balancer in front of a cluster, on this machine only, until Ctrl-C.

    The command prints a connection string for reads, and one for writes if the balancer can route to the primary.
    docs/routing.md compares the balancers.
    """
    cluster, folder = require_cluster(name, provider_name), paths.data_folder() / "balancers" / name
    started = balancer(which).start(
        cluster, folder, mode, max_lag_bytes=max_lag_bytes, connections=connections, base_port=port
    )
    owns_servers = PROVIDER_DECLARATIONS[cluster.provider].owns_servers
    try:
        with started as running:
            click.echo(
                f"{running.name} {running.version} serves cluster {name}; Ctrl-C stops it. Its log is {running.log}"
            )
            for purpose, get_conninfo in (("reads ", running.read), ("writes", running.write)):
                click.echo(f"  {purpose}  {_build_psql_command(get_conninfo, running.folder, owns_servers)}")
            while True:
                running.check_running()
                time.sleep(_POLL_INTERVAL_S)
    except KeyboardInterrupt:
        click.echo("the balancer has stopped")


def _build_psql_command(get_conninfo: Callable[[], str], folder: Path, owns_servers: bool) -> str:
    """Return a psql command line for the balancer, or the reason why there is none.

    The password goes into a passfile that only its owner can read.
    """
    try:
        keywords = conninfo_to_dict(get_conninfo())
    except ClusterError as error:
        return f"none: {error.reason}"
    passfile = folder / "pgpass"
    files.write_atomically(passfile, f"*:*:*:{keywords['user']}:{keywords.pop('password', '')}", mode=0o600)
    shown = {name: keywords[name] for name in _SHOWN_KEYS if name in keywords}
    # The user may run this command after the balancer has stopped and another user's process has taken its port.
    # Require SCRAM, so that psql does not send the password to that process. Use PGREQUIREAUTH for this, because psql
    # before 16 rejects the connection keyword require_auth.
    require_scram = f"PGREQUIREAUTH={SCRAM} " if owns_servers else ""
    return f"{require_scram}psql '{make_conninfo('', **shown, passfile=str(passfile))}'"
