"""Finds out whether the backend's commits wait for a missing synchronous replica.

The primary's settings cannot show that, because a session may set its own synchronous_commit.
"""

from collections.abc import Callable
from concurrent.futures import wait

from labkit._internal.daemon_threads import call_in_daemon_thread
from labkit._internal.notices import print_notice
from labkit.clusters.node import Node
from labkit.clusters.replication.stall_diagnosis import GRACE_PERIOD_S, diagnose_waiting_commits
from labkit.errors import BadInput, Declined
from labkit.kit.http_api import ApiResponse

_WAITING_SESSIONS = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND datname = current_database()"


def warn_about_missing_replicas(primary: Node) -> Declined | None:
    """Warn if synchronous_standby_names asks for replicas that are not connected, and return that diagnosis."""
    if cause := diagnose_waiting_commits(primary):
        print_notice(f"Warning: {cause}. Sessions that set synchronous_commit to local or off do not wait.")
    return cause


class TrialCommits:
    """Warns of a missing synchronous replica, and then watches pg_stat_activity during each trial registration."""

    def __init__(self, primary: Node) -> None:
        self._primary = primary
        self.lacks_replicas = warn_about_missing_replicas(primary) is not None
        self._refusal: BadInput | None = None

    def send(self, register: Callable[[], ApiResponse]) -> ApiResponse:
        """Return the response of `register`. Raises BadInput if its commit waits in SyncRep, or an earlier one did."""
        self.check()
        if not self.lacks_replicas:
            return register()
        earlier_pids = self._read_waiting_pids()
        response = call_in_daemon_thread(register, "labkit-trial-registration")
        while not wait([response], GRACE_PERIOD_S).done:  # The request's own timeout ends this loop.
            if pids := self._read_waiting_pids() - earlier_pids:
                self._refusal = self._explain_wait(pids)
                self.check()
        return response.result()

    def check(self) -> None:
        """Raise BadInput if a trial registration was seen waiting in SyncRep."""
        if self._refusal:
            raise self._refusal

    def _read_waiting_pids(self) -> set[int]:
        with self._primary._own_session() as connection:
            return {pid for (pid,) in connection.execute(_WAITING_SESSIONS)}

    def _explain_wait(self, pids: set[int]) -> BadInput | None:
        """Return the refusal; None if the replicas have connected meanwhile."""
        if not (cause := diagnose_waiting_commits(self._primary, deadline_s=0)):
            return None
        reason = (
            f"{self._primary.name}: {cause.reason}. The session of labkit's trial registration still waits in SyncRep "
            f"(pid {' or '.join(map(str, sorted(pids)))}), and its row may exist"
        )
        return BadInput(reason, remedy=cause.remedies)
