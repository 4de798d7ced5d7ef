"""The evidence that commits waited for a synchronous replica before a kill.

It comes from the samples of pg_stat_activity that every load stores, so the kill waits for no query.
"""

from __future__ import annotations

from labkit.results.schema.events import UserOperation
from labkit.results.store import Run


def count_waiting_commits(run: Run) -> int:
    """Return the most sessions sampled in SyncRep between the last disconnection and the kill; 0 without a sample."""
    operations = run.events_of(UserOperation)
    kill = next((operation for operation in operations if operation.verb == "kill"), None)
    # Healthy commits wait in SyncRep too, so begin when the operation has ended, and with it the WAL receiver.
    disconnected_ns = [operation.t_ns for operation in operations if operation.verb in ("disconnect", "stop")]
    if kill is None or not disconnected_ns or not run.has_table("waits"):
        return 0
    samples = run.table("waits")
    isolated = samples[samples["node"].isin(kill.targets) & samples["t_ns"].between(max(disconnected_ns), kill.at_ns)]
    return int(max(isolated.loc[isolated["wait_event"] == "SyncRep", "sessions"], default=0))
