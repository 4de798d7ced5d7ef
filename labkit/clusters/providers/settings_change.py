"""Changing the `settings` of an existing cluster, all or nothing."""

import contextlib
from collections.abc import Callable, Collection, Sequence

from labkit._internal import interrupts
from labkit._internal.notices import log
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers import config_files, server_exits, startup_checks
from labkit.errors import ClusterError

# The settings whose last value in postgresql.auto.conf differs from their last value in the other files.
_OVERRIDDEN_SETTINGS_QUERY = """
SELECT name, own FROM (
    SELECT lower(name) AS name,
        (array_agg(setting ORDER BY seqno DESC) FILTER (WHERE sourcefile ~ 'postgresql.auto.conf$'))[1] AS own,
        (array_agg(setting ORDER BY seqno DESC) FILTER (WHERE sourcefile !~ 'postgresql.auto.conf$'))[1] AS shared
    FROM pg_file_settings GROUP BY 1) AS settings
WHERE name = ANY(%s) AND own IS NOT NULL AND own IS DISTINCT FROM shared ORDER BY name
"""


def apply_and_start(
    cluster: Cluster,
    differing: Collection[str],
    *,
    write_new: Callable[[], None],
    write_old: Callable[[], None],
    stop_servers: Callable[[], None],
    deadline_s: float,
) -> None:
    """Start every node with new settings. Running nodes reload them, or restart if a setting requires it.

    `differing` names the settings that change. `write_new` and `write_old` write the settings on every node, for its
    next reload or start. If anything fails, the old settings are restored, and the nodes that were running run again.
    Raises ClusterError with the cause.
    """
    differing = {name.lower() for name in differing}
    startup_checks.check_settings_can_be_changed(cluster, differing)
    running = [node for node in cluster.nodes if node.control.running()]
    is_restarted = False
    try:
        write_new()
        if startup_checks.reload_and_find_pending_restart(running, differing):
            replicas = [node for node in running if node.role() == "replica"]
            is_restarted = True
            stop_servers()
            # Try the replicas first. The primary writes a new wal_level to its WAL, which cannot be undone: a lower
            # level invalidates the logical slots on its replicas.
            _start_nodes(replicas, deadline_s)
        startup_checks.start_all_nodes(cluster, deadline_s)
        server_exits.wait_streaming_or_exit(cluster, deadline_s)
    except BaseException as error:
        with interrupts.defer_sigterm():
            write_old()
            if is_restarted or not running:
                stop_servers()
                _start_nodes(running, deadline_s)
                if len(running) == len(cluster.nodes):
                    with contextlib.suppress(ClusterError):  # a replica may not have been streaming before either
                        server_exits.wait_streaming_or_exit(cluster, deadline_s)
            else:
                for node in cluster.nodes:
                    if node in running:
                        with contextlib.suppress(ClusterError):  # an unresponsive node has not reloaded before either
                            node.reload()
                    else:
                        node.control.stop()
        if isinstance(error, ClusterError):
            config_files.explain_startup_error(error)
            error.reason += "; the cluster keeps its previous settings"
            error.remedies = tuple(remedy for remedy in error.remedies if remedy.verb != "failover")
        raise


def warn_about_overrides(cluster: Cluster, names: Collection[str]) -> None:
    """Log a warning for each setting in `names` that a node overrides with an ALTER SYSTEM value."""
    for node in cluster.nodes if names else ():
        with node._own_session() as connection:
            overridden = connection.execute(_OVERRIDDEN_SETTINGS_QUERY, ([name.lower() for name in names],)).fetchall()
        for name, value in overridden:
            log.warning(
                "%s keeps %s = %r, because ALTER SYSTEM overrides the cluster's settings. To reset it, run on %s: "
                "ALTER SYSTEM RESET %s; SELECT pg_reload_conf()",
                *(node.name, name, value, node.name, name),
            )


def _start_nodes(nodes: Sequence[Node], deadline_s: float) -> None:
    for node in nodes:
        node.control.start()
    for node in nodes:
        node._wait_ready(deadline_s)
