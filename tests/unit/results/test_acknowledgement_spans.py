"""A trial's write log is summarized as the time spans in which each node acknowledged rows."""

import numpy as np
import pandas as pd

from labkit.results.checkers.outages import find_acknowledgement_spans
from labkit.results.schema import AcknowledgementSpan

SECOND = 1_000_000_000


def write_log(*writes: tuple[str, float, str]) -> pd.DataFrame:
    """Build a write log of two-row transactions from (node, end time in seconds, outcome)."""
    rows = [
        {"key": 2 * number, "rows": 2, "node": node, "outcome": outcome, "done_ns": int(second * SECOND)}
        for number, (node, second, outcome) in enumerate(writes)
    ]
    return pd.DataFrame(rows, columns=["key", "rows", "node", "outcome", "done_ns"]).astype({"node": "category"})


def test_pause_in_commits_splits_acknowledged_periods_and_failed_writes_are_excluded() -> None:
    written = write_log(
        ("pg1", 2.0, "ok"), ("pg1", 1.2, "ok"), ("pg2", 1.5, "ok"), ("pg1", 1.6, "fail"), ("pg1", 9.0, "ok")
    )
    first, second, third = find_acknowledgement_spans(written, np.array([0, 4, 5, 8, 9]))
    assert first == AcknowledgementSpan(node="pg1", from_ns=int(1.2 * SECOND), to_ns=2 * SECOND, rows=4, survived=1)
    assert second == AcknowledgementSpan(
        node="pg2", from_ns=int(1.5 * SECOND), to_ns=int(1.5 * SECOND), rows=2, survived=2
    )
    assert (third.node, third.rows, third.survived) == ("pg1", 2, 2)


def test_survivor_count_is_unknown_when_rows_were_not_read_back() -> None:
    (span,) = find_acknowledgement_spans(write_log(("pg1", 1.0, "ok"), ("pg1", 1.1, "unknown")), None)
    assert (span.rows, span.survived) == (2, None)


def test_write_log_without_acknowledged_writes_has_no_acknowledged_periods() -> None:
    assert find_acknowledgement_spans(write_log(("pg1", 1.0, "fail")), None) == []
    assert find_acknowledgement_spans(write_log(), np.array([1])) == []
