"""`labkit service`: serve a cluster's users table over HTTP, for a browser, curl or a load generator."""

from typing import get_args
from urllib.parse import urlencode

import click

from labkit._internal import names
from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import Remedy
from labkit.cli.cluster_options import add_cluster_options, require_cluster
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import BadInput, ClusterError
from labkit.loadgen.routing import resolve_arm
from labkit.loadgen.routing.arms import ALL_NODES, PRIMARY_ONLY, REPLICAS

_ARMS = {arm.name: arm for arm in (REPLICAS, PRIMARY_ONLY, ALL_NODES)}
# A missing users table is seeded with this many rows, which takes about a second.
_SEED_USERS = 10_000


@click.command("service")
@add_cluster_options
@click.option("--host", default="127.0.0.1", show_default=True, help="Address to listen on; loopback only.")
@click.option("--port", default=8000, show_default=True, type=click.IntRange(0, 65535), help="0 picks a free port.")
@click.option(
    "--arm", default=REPLICAS.name, show_default=True, type=click.Choice(list(_ARMS)), help="The nodes to read from."
)
@click.option(
    "--connections", default=32, show_default=True, type=click.IntRange(1), help="Total connections over all nodes."
)
@click.option(
    "--policy",
    default="round-robin",
    show_default=True,
    type=click.Choice(get_args(names.Policy)),
    help="How the node for a request is chosen.",
)
@click.option(
    "--max-lag-bytes",
    type=click.IntRange(1),
    help="Send no reads to a node that lags more than this.  [default: no limit]",
)
def service_command(
    name: str,
    provider_name: str,
    host: str,
    port: int,
    arm: str,
    connections: int,
    policy: names.Policy,
    max_lag_bytes: int | None,
) -> None:
    """Serve the users of a cluster over HTTP, until Ctrl-C.

    GET /user/get/ID and /user/search?first_name=…&last_name=… read from the nodes that --arm selects, with one
    connection pool per node. /docs describes the endpoints, and /metrics serves Prometheus metrics. If there is no
    users table, one with 10,000 rows is created.
    """
    from labkit.kit.parameters.load_parameters import SPARE_CONNECTIONS  # imported late, because it loads numpy
    from labkit.loadgen.service import BackendNode, ServiceSpec, run_service
    from labkit.loadgen.service.spec import NO_AUTH_WARNING

    cluster = require_cluster(name, provider_name)
    if not any(node.control.running() for node in cluster.nodes):
        raise ClusterError(f"cluster {name} is stopped", remedy=cluster._make_remedy("up", "starts it"))
    nodes = resolve_arm(_ARMS[arm], cluster, connections).connections_by_node
    if connections < len(nodes):
        raise BadInput(
            f"connections: {connections} is too few: {arm} has {format_quantity(len(nodes), 'node')}, "
            "and each needs one"
        )
    for node, pool_size in nodes:
        max_connections = int(node.settings(["max_connections"])["max_connections"])
        if pool_size + SPARE_CONNECTIONS > max_connections:
            raise BadInput(
                f"connections: {connections} means {pool_size} to {node.name}, whose max_connections is "
                f"{max_connections}; {SPARE_CONNECTIONS} are reserved for other clients",
                remedy=Remedy("again", connections=(max_connections - SPARE_CONNECTIONS) * len(nodes)),
            )
    user, search = _prepare_example_requests(cluster, nodes[0][0])
    served = tuple(BackendNode(node.name, node._own_conninfo("app"), pool_size) for node, pool_size in nodes)
    spec = ServiceSpec(served, policy, host, port, max_lag_bytes=max_lag_bytes)
    try:
        with run_service(spec) as service:
            pools = ", ".join(f"{node.name} ({format_quantity(pool_size, 'connection')})" for node, pool_size in nodes)
            click.echo(NO_AUTH_WARNING, err=True)
            click.echo(f"{service.url} serves cluster {name} from {pools}; Ctrl-C stops it. Try")
            click.echo(f"  curl {service.url}/user/get/{user}")
            click.echo(f"  curl '{service.url}/user/search?{search}'")
            click.echo(f"  {service.url}/docs in a browser, {service.url}/metrics in Prometheus")
            service.process.wait()
    except KeyboardInterrupt:
        click.echo("the service has stopped")


def _prepare_example_requests(cluster: Cluster, node: Node) -> tuple[str, str]:
    """Return a user ID and a search query for the example `curl` commands. Raises ClusterError.

    If the table `users` does not exist, it is seeded first.
    """
    with node.session() as connection:
        table_exists = connection.execute("SELECT to_regclass('users') IS NOT NULL").fetchone()
    if table_exists != (True,):
        from labkit.loadgen import dataset  # imported late, because it loads numpy

        dataset.seed(cluster, dataset.DatasetSpec(_SEED_USERS))
        click.echo(f"cluster {cluster.name} had no users table; seeded {format_quantity(_SEED_USERS, 'user')}")
    with node.session() as connection:
        query = "SELECT id::text, left(first_name, 2), left(second_name, 2) FROM users LIMIT 1"
        row = connection.execute(query).fetchone()
    if row is None:
        raise ClusterError("the table `users` is empty", node=node.name)
    return row[0], urlencode({"first_name": row[1], "last_name": row[2]})
