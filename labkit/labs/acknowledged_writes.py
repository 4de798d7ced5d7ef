"""The writes of a load that were acknowledged. A backend may also respond to a database error with status 200."""

import pandas as pd

from labkit.analysis.frames.block_timeline import tabulate_block_times
from labkit.kit import primary_outages
from labkit.results import key_log
from labkit.results.schema.events import KeyedWritesTarget
from labkit.results.store import Run


def tabulate_successes(run: Run) -> pd.DataFrame:
    """Return `second` and `latency_ms` of a background load's successful writes, and whether each `is_acknowledged`.

    In a load that logs keys, a response acknowledges nothing if it lacks the key, or if no primary was up.
    """
    if (target := next(iter(run._events_of(KeyedWritesTarget)), None)) is None:
        return run.requests().query("outcome == 'ok'")[["second", "latency_ms"]].assign(is_acknowledged=True)
    from_ns = tabulate_block_times(run)["from_ns"].min()
    successes = [write for write in key_log.read_logged_writes(run.path) if write.outcome == "ok"]
    outages = primary_outages.list_primary_outages(run, target.primary)
    rows = []
    for write in primary_outages.mark_unknown_writes(successes, outages):
        is_acknowledged = write.outcome == "ok" and write.key is not None
        rows.append(((write.sent_ns - from_ns) / 1e9, (write.response_ns - write.sent_ns) / 1e6, is_acknowledged))
    types = {"second": float, "latency_ms": float, "is_acknowledged": bool}
    return pd.DataFrame(rows, columns=list(types)).astype(types)
