"""Commands for individual nodes: `replicas rebuild`, `replicas stop`, `replicas clean`, `logs`, `psql`."""

import os
import subprocess

import click
from psycopg import pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.error_text import escape_control_characters
from labkit._internal.remedies import Remedy
from labkit.cli.cluster_options import add_cluster_options, require_cluster, reserve_existing_cluster
from labkit.cli.failovers import confirm_discarding_commits
from labkit.clusters.capabilities import SupportsReplicaRebuild
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import SCRAM
from labkit.clusters.providers import get_provider
from labkit.clusters.providers.provider_metadata import EMBEDDED, PROVIDER_DECLARATIONS
from labkit.clusters.queries import tablespaces
from labkit.clusters.reservation.marker_files import mark_as_user_owned
from labkit.clusters.system import binaries
from labkit.course.exercises.live_cluster.exercise import reject_exercise_cluster
from labkit.errors import BadInput, ClusterError
from labkit.failover import rejoining
from labkit.managers.managed_cluster import ManagedCluster


@click.group("replicas")
def replicas_group() -> None:
    """Rebuild replicas, stop them, or remove them."""


@replicas_group.command("rebuild")
@click.argument("node", required=False)
@add_cluster_options
def rebuild_replicas_command(node: str | None, name: str, provider_name: str) -> None:
    """Rebuild NODE, or all replicas.

    Each gets a fresh copy of the primary's data and a new slot. Use this for a replica that lost its slot, or for an
    old primary after a failover.
    """
    rebuilder = _require_provider_with_rebuild(provider_name)
    with reserve_existing_cluster(name, provider_name) as cluster:
        _check_has_no_manager(
            cluster, cluster._make_remedy("rejoin", "makes the manager rejoin a node", node=node or "NODE")
        )
        reject_exercise_cluster(cluster)
        primary = cluster._find_rebuild_source(node) if node else cluster.primary()
        for replica_name in [node] if node else [other.name for other in cluster._member_nodes if other is not primary]:
            target = cluster.node(replica_name)
            # Check before stopping the node, so that it keeps running if it cannot be rebuilt.
            rejoining.check_can_rebuild(target, primary)
            if (discarded := rejoining.count_discarded_commits(cluster, target, primary)) != 0:
                confirm_discarding_commits(target, primary, discarded)
            with rejoining.restore_sync_replication_on_exit(cluster, target, primary):
                rebuilder.rebuild_replica(name, replica_name)
            click.echo(f"{replica_name} is a new replica of {primary.name}")


@replicas_group.command("stop")
@add_cluster_options
def stop_replicas_command(name: str, provider_name: str) -> None:
    """Stop every node but the primary.

    The primary keeps the WAL they will need. `labkit up` starts them again.
    """
    with reserve_existing_cluster(name, provider_name) as cluster:
        _check_has_no_manager(cluster, cluster._make_remedy("down", "stops all nodes"))
        primary = cluster.primary()
        for node in cluster.nodes:
            if node is not primary and node.control.running():
                node.control.stop()
                click.echo(f"{node.name} is stopped")


@replicas_group.command("clean")
@click.option("--purge", is_flag=True, help="Confirm deleting the replicas' data.")
@add_cluster_options
def remove_replicas_command(purge: bool, name: str, provider_name: str) -> None:
    """Remove every node but the primary.

    Their data and their slots are deleted. `labkit up --replicas N` makes new replicas.
    """
    rebuilder = _require_provider_with_rebuild(provider_name)
    with reserve_existing_cluster(name, provider_name) as cluster:
        _check_has_no_manager(cluster, cluster._make_remedy("down", "removes all nodes", purge=True))
        reject_exercise_cluster(cluster)
        primary = cluster.primary()
        others = ", ".join(node.name for node in cluster._member_nodes if node is not primary) or "no node"
        if not purge:
            raise BadInput(
                f"this deletes the data of {others}; confirm with --purge",
                remedy=cluster._make_remedy("stop_replicas", "keeps it"),
            )
        removed = rebuilder.remove_replicas(name)
    click.echo(f"removed {', '.join(removed) or 'nothing'}; {primary.name} has no replicas now")


@click.command("logs")
@click.argument("node")
@click.option("-n", "--lines", default=50, show_default=True, type=click.IntRange(1, 100_000), help="Number of lines.")
@add_cluster_options
def logs_command(node: str, lines: int, name: str, provider_name: str) -> None:
    """Show the end of NODE's log, even if NODE is stopped."""
    text = require_cluster(name, provider_name).node(node).control.log_tail(lines)
    if not text:
        raise ClusterError("there is no log to show: nothing has been logged yet, or the server is attached", node=node)
    click.echo(
        escape_control_characters(text)
    )  # untrusted text: a failed login logs the user name that the client sent


@click.command("psql", context_settings={"ignore_unknown_options": True})
@click.argument("node")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@add_cluster_options
@click.pass_context
def psql_command(context: click.Context, node: str, arguments: tuple[str, ...], name: str, provider_name: str) -> None:
    """Open psql on NODE as its administrator; ARGUMENTS go to psql, such as -c 'SELECT 1'."""
    cluster = require_cluster(name, provider_name)
    if cluster.provider == EMBEDDED.name:
        for argument in arguments:
            tablespaces.check_no_external_tablespace(argument.removeprefix("--command=").removeprefix("-c"), node)
    # Prefer psql 16 or later, which supports require_auth. Without it, psql could send the password in clear text to a
    # process that has taken a dead server's port.
    owns_servers = PROVIDER_DECLARATIONS[cluster.provider].owns_servers
    program = binaries.find_psql_at_least(16) if owns_servers else binaries.find_psql()
    keywords = conninfo_to_dict(cluster.node(node).conninfo("admin", application_name="psql"))
    if cluster.node(node).control.running():
        mark_as_user_owned(cluster.provider, name)
    elif owns_servers:
        raise ClusterError("the server is not running", node=node)
    # Pass the password in the environment: every user can read a command line.
    password = str(keywords.pop("password", "") or "")
    environment = os.environ | ({"PGPASSWORD": password} if password else {})
    if owns_servers:
        environment["PGREQUIREAUTH"] = SCRAM
    # Also pass the connection options as PG* variables, because a user's `-d NAME` replaces the connection string.
    for option in pq.Conninfo.get_defaults():
        if option.envvar and (value := keywords.get(option.keyword.decode())):
            environment[option.envvar.decode()] = str(value)
    context.exit(subprocess.call([program, "--dbname", make_conninfo("", **keywords), *arguments], env=environment))


def _check_has_no_manager(cluster: Cluster, remedy: Remedy) -> None:
    """Raise ClusterError if the cluster has a manager, which would restart or rebuild the replicas by itself."""
    if isinstance(cluster, ManagedCluster):
        raise ClusterError(f"{cluster.title} manages the replicas of cluster {cluster.name}", remedy=remedy)


def _require_provider_with_rebuild(provider_name: str) -> SupportsReplicaRebuild:
    provider = get_provider(provider_name)
    if not isinstance(provider, SupportsReplicaRebuild):
        raise BadInput(f"provider {provider_name} does not own its servers: replicas cannot be added or removed")
    return provider
