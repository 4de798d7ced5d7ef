"""Confidence intervals of latencies that depend on a timeout, whose waiting time is only a lower bound."""

import itertools
import math
from collections.abc import Sequence

from labkit.analysis.thresholds.estimates import Estimate
from labkit.analysis.thresholds.measurements import Blocks
from labkit.analysis.thresholds.parser import Threshold
from labkit.results.schema import ALL_TIMEOUT_SQLSTATES

_REASON = "a request that timed out would have taken longer"


def widen_for_timeouts(
    threshold: Threshold, estimate: Estimate, units: Sequence[Blocks], baseline_units: Sequence[Blocks] = ()
) -> Estimate:
    """Remove the upper confidence limit if a latency depends on a timeout, and the lower one if its baseline does.

    Each unit holds the blocks of one observation: a round or a run.
    """
    if threshold.metric not in ("max", "mean", "percentile"):
        return estimate
    shortest_ms = min(block.shortest_timeout_ms for unit in units for block in unit)
    interval_reaches_timeout = threshold.of == "value" and shortest_ms <= estimate.high < math.inf
    if interval_reaches_timeout or _depends_on_timeout(threshold, units):
        estimate = estimate._replace(high=math.inf, why=_REASON)
    if _depends_on_timeout(threshold, baseline_units):
        estimate = estimate._replace(low=-1.0, why=estimate.why or f"in the baseline, {_REASON}")
    return estimate


def _depends_on_timeout(threshold: Threshold, units: Sequence[Blocks]) -> bool:
    """Return whether the figure of any observation, or of all together, reaches a timeout."""
    return any(_reaches_timeout(threshold, blocks) for blocks in (*units, list(itertools.chain(*units))))


def _reaches_timeout(threshold: Threshold, blocks: Blocks) -> bool:
    # Unlike `block.timeouts`, this count includes the timeouts that were logged without a duration.
    timeouts = sum(block.errors[state] for block in blocks for state in ALL_TIMEOUT_SQLSTATES)
    if not timeouts or threshold.metric != "percentile":
        return timeouts > 0
    shortest_ms = min(block.shortest_timeout_ms for block in blocks)
    chunks = (rows for block in blocks for rows in block.iter_request_chunks())
    faster = sum(int((rows.get_latencies_ms("latency") < shortest_ms).sum()) for rows in chunks)
    count = timeouts + sum(block.successful_requests for block in blocks)
    return threshold.percent / 100 * (count - 1) > faster - 1  # see `labkit._internal.percentiles`
