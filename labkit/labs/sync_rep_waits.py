"""The evidence in a stored run that commits waited for a synchronous replica before a kill: its wait events."""

import pandas as pd

from labkit.results.schema.events import UserOperation
from labkit.results.store import Run


def count_waiting_commits(run: Run) -> int:
    """Return the most sessions sampled in SyncRep between the last disconnection and the kill; 0 without a sample."""
    if (samples := _read_isolated_samples(run)) is None:
        return 0
    return int(max(samples.loc[samples["wait_event"] == "SyncRep", "sessions"], default=0))


def shows_no_waiting_commit(run: Run) -> bool:
    """Return whether all sessions were sampled between the last disconnection and the kill, and none in SyncRep."""
    if (samples := _read_isolated_samples(run)) is None or samples.empty:
        return False
    is_incomplete = any("waits" in run.record.not_measured.get(node, {}) for node in set(samples["node"]))
    return not is_incomplete and not count_waiting_commits(run)


def _read_isolated_samples(run: Run) -> pd.DataFrame | None:
    """Return the killed node's wait events since the last disconnection; None if the run lacks one of the three."""
    operations = run._events_of(UserOperation)
    kill = next((operation for operation in operations if operation.verb == "kill"), None)
    # Healthy commits wait in SyncRep too, so begin when the operation has ended, and with it the WAL receiver.
    disconnected_ns = [operation.t_ns for operation in operations if operation.verb in ("disconnect", "stop")]
    if kill is None or not disconnected_ns or not run.has_table("waits"):
        return None
    samples = run.table("waits")
    return samples[samples["node"].isin(kill.targets) & samples["t_ns"].between(max(disconnected_ns), kill.at_ns)]
