"""Commits of a write load that wait for a synchronous replica that is not connected.

Such a load still runs: it may be meant to demonstrate that wait, and a backend may lower synchronous_commit for itself.
"""

import contextlib
import time
from collections.abc import Iterator

from labkit._internal.notices import print_notice
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import stall_diagnosis
from labkit.errors import BadInput, ClusterError, LoadError, WaitTimeout
from labkit.kit.arguments import ValidatedLoadTest
from labkit.results.store import Run

_DEADLINE_S, _POLL_INTERVAL_S = 15.0, 0.05
_HOLD_S = 1.0  # Long enough for the load's sampler to see the commit, and shorter than clients' usual timeouts.
# A backend may skip the wait, and a failover refuses a replica that lacks more than `Policy.max_lag_bytes` (16 MiB).
_MAX_WAL_BYTES = 4 * 2**20
_SHOULD_KEEP_WAITING = """
SELECT current_setting('track_activities')::bool AND pg_has_role('pg_read_all_stats', 'USAGE')
   AND pg_current_wal_lsn() - %s::pg_lsn < %s
   AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND backend_type = 'client backend')"""


def warn_about_waiting_commits(run: Run, request: ValidatedLoadTest) -> None:
    """Record and print a warning if the load's primary lacks the replicas that synchronous_standby_names asks for."""
    primaries = {node.name for node in run.record.nodes if node.role == "primary"}
    targets = {node.name for target in request.serving.values() for node in target.nodes}
    for name in sorted(primaries & targets):
        if cause := stall_diagnosis.diagnose_waiting_commits(request.cluster.node(name), deadline_s=0):
            run.update(waiting_commits=cause.reason)
            print_notice(f"Warning: {cause}")


@contextlib.contextmanager
def explain_failed_writes(cluster: Cluster) -> Iterator[None]:
    """If the block's writes fail while commits wait for a missing replica, begin the error with that fact."""
    try:
        yield
    except (BadInput, LoadError, WaitTimeout) as error:
        with contextlib.suppress(ClusterError):  # There may be no primary.
            if cause := stall_diagnosis.diagnose_waiting_commits(cluster.primary(), deadline_s=0):
                error.reason = f"{cause}. Meanwhile: {error.reason}"
        raise


def wait_for_waiting_commit(primary: Node) -> None:
    """Return once a commit has waited in SyncRep for a second, or after 15 s or 4 MiB of WAL without one.

    If pg_stat_activity cannot show such a commit, assume that one waits: a client's timeout could otherwise cancel
    an unseen wait, and PostgreSQL would acknowledge a commit that no replica has.
    """
    started = none_waited_at = time.monotonic()
    with contextlib.suppress(ClusterError), primary._own_session() as connection:
        ((start_lsn,),) = connection.execute("SELECT pg_current_wal_lsn()::text")
        # `wait_until` backs off, and would notice a late commit only after more than a second.
        while connection.execute(_SHOULD_KEEP_WAITING, [start_lsn, _MAX_WAL_BYTES]).fetchone() == (True,):
            none_waited_at = time.monotonic()
            if none_waited_at - started >= _DEADLINE_S:
                return
            time.sleep(_POLL_INTERVAL_S)
    time.sleep(max(0.0, none_waited_at + _HOLD_S - time.monotonic()))
