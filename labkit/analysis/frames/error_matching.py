"""Whether an error in the servers' log fits a load's failed requests, by its count and its times.

The log also has the errors of other clients, such as a health check that logs in with a missing role.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from labkit.analysis.frames.operation_effects import count_explained_errors
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.request_stats import is_api_load
from labkit.results.schema import LoadBlock
from labkit.results.store import Run

# Docker timestamps a line a little late. An entry without a timestamp is placed in the middle of a poll of 0.25 s.
_MIN_TOLERANCE_NS, _MAX_TOLERANCE_NS = 25_000_000, 150_000_000
_MAX_TOLERANCE_SHARE = 0.125  # of the mean time between failures; with more, any error would coincide with one
_MIN_SHARE_DURING_FAILURES = 0.8
_MAX_ERRORS_PER_FAILURE = 5  # A backend may retry a query.
_MIN_API_ERRORS = 10  # Fewer can coincide with failures by chance, and an HTTP failure need not involve a server.
_MANY_ERRORS = 1000  # A truncated log has only a few thousand entries, however many requests failed.


@dataclass(frozen=True)
class FailedRequests:
    """The failed requests of some blocks.

    Attributes:
        starts_ns, ends_ns: their times, widened by the log's imprecision; empty if the run stores only a summary.
        total: their number, with the warm-up if that was stored.
        min_errors: how many errors must be logged to account for them.
    """

    starts_ns: npt.NDArray[np.int64]
    ends_ns: npt.NDArray[np.int64]
    total: int
    min_errors: float

    def coincide_with(self, times_ns: Sequence[int]) -> bool:
        """Return whether errors at `times_ns` were mostly logged during these failures, and are not too many."""
        if len(times_ns) > _MAX_ERRORS_PER_FAILURE * self.total:
            return False
        if not self.starts_ns.size:
            return True
        started, ended = (np.searchsorted(np.sort(each), times_ns) for each in (self.starts_ns, self.ends_ns))
        return float(np.mean(started > ended)) >= _MIN_SHARE_DURING_FAILURES

    def are_covered_by(self, times_ns: Sequence[int], *, is_log_truncated: bool) -> bool:
        """Return whether enough of these failures had an error, if errors were logged at `times_ns`."""
        min_errors = min(self.min_errors, _MANY_ERRORS) if is_log_truncated else self.min_errors
        if len(times_ns) < min_errors:
            return False
        if not self.starts_ns.size:
            return True
        errors_ns = np.sort(times_ns)
        errors_per_request = np.searchsorted(errors_ns, self.ends_ns) - np.searchsorted(errors_ns, self.starts_ns)
        return int((errors_per_request > 0).sum()) >= min_errors


def read_failed_requests(run: Run, blocks: Sequence[LoadBlock]) -> FailedRequests:
    """Read when the requests of `blocks` failed. Errors must account for half of those that no operation explains."""
    rows = _read_failure_times(run)
    _, starts_ns, latencies_ns = rows[np.isin(rows[:, 0], [block.block for block in blocks])].T
    measured = sum(sum(block.sqlstates.values()) for block in blocks)
    explained = sum(count_explained_errors(run, block).total() for block in blocks)
    interval_ns = sum(block.to_ns - block.from_ns for block in blocks) / max(1, len(starts_ns))
    tolerance_ns = int(np.clip(_MAX_TOLERANCE_SHARE * interval_ns, _MIN_TOLERANCE_NS, _MAX_TOLERANCE_NS))
    return FailedRequests(
        starts_ns=starts_ns - tolerance_ns,
        ends_ns=starts_ns + latencies_ns + tolerance_ns,
        total=max(measured, len(starts_ns)),
        min_errors=max((measured - explained) / 2, _MIN_API_ERRORS if is_api_load(run) else 1),
    )


@cache_per_run
def _read_failure_times(run: Run) -> npt.NDArray[np.int64]:
    """Return a row of block, start_ns and latency_ns for each failed request."""
    columns = ["block", "start_ns", "latency_ns"]
    batches = run.iter_table_batches("ops", [*columns, "outcome"]) if run.has_table("ops") else ()
    failed = [rows.loc[rows["outcome"] != "ok", columns].to_numpy(np.int64) for rows in batches]
    return np.concatenate([np.empty((0, len(columns)), np.int64), *failed])
