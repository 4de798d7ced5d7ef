"""labkit balancer: a balancer in front of a cluster, to connect through by hand."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import click
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal import files, paths
from labkit.cli.clusters import found, on_cluster
from labkit.clusters.node import SCRAM
from labkit.clusters.providers.declared import DECLARED
from labkit.errors import ClusterError
from labkit.loadgen.routing.balancers import balancer
from labkit.loadgen.routing.balancers.known import BALANCERS

_LOOK_S = 0.5
_SHOWN = ("host", "port", "dbname", "user", "application_name")  # Pgpool-II knows by the last one who writes


@click.command("balancer")
@click.argument("which", type=click.Choice(list(BALANCERS)))
@on_cluster
@click.option(
    "--mode", default="", help="How it balances or pools, such as leastconn. An unknown mode prints the choices."
)
@click.option("--port", default=0, type=click.IntRange(0, 65534), help="Its first port; 0 picks free ports.")
@click.option("--connections", default=100, show_default=True, type=click.IntRange(1), help="Most clients at a time.")
@click.option("--max-lag-bytes", type=click.IntRange(1), help="Send no reads to a replica that is further behind.")
def balancer_command(
    which: str,
    name: str,
    provider_name: str,
    mode: str,
    port: int,
    connections: int,
    max_lag_bytes: int | None,
) -> None:
    """Start a balancer in front of a cluster, on this machine only, until Ctrl-C.

    It prints a connection string for reads, and one for writes if it knows the primary. docs/routing.md compares them.
    """
    cluster, folder = found(name, provider_name), paths.data() / "balancers" / name
    started = balancer(which).start(
        cluster, folder, mode, max_lag_bytes=max_lag_bytes, connections=connections, base_port=port
    )
    try:
        with started as running:
            click.echo(
                f"{running.name} {running.version} serves cluster {name}; Ctrl-C ends it. Its log is {running.log}"
            )
            for what, lead in (("reads ", running.read), ("writes", running.write)):
                click.echo(f"  {what}  {_string(lead, running.folder, DECLARED[cluster.provider].owns)}")
            while True:
                running.check_runs()
                time.sleep(_LOOK_S)
    except KeyboardInterrupt:
        click.echo("the balancer has ended")


def _string(lead: Callable[[], str], folder: Path, is_own: bool) -> str:
    """A line for psql, whose password is in a file that only its owner can read; or why there is none."""
    try:
        keywords = conninfo_to_dict(lead())
    except ClusterError as error:
        return f"none: {error.reason}"
    passfile = folder / "pgpass"
    files.replace(passfile, f"*:*:*:{keywords['user']}:{keywords.pop('password', '')}", mode=0o600)
    wanted = {name: keywords[name] for name in _SHOWN if name in keywords}
    # The line outlives the balancer, whose port anybody may take. As a keyword, a psql before 16 would refuse this.
    guard = f"PGREQUIREAUTH={SCRAM} " if is_own else ""
    return f"{guard}psql '{make_conninfo('', **wanted, passfile=str(passfile))}'"
