"""Lesson 07: a user who reads from a replica can miss their own write."""

from typing import Any

from labkit._internal.names import Anomaly
from labkit._internal.number_formatting import format_percent
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.html_charts import Bar, BarChart, Chart, SideBySideCharts
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question
from labkit.experiments.read_consistency.policy_stats import (
    compute_anomaly_rates,
    compute_policy_costs,
    select_first_scenario_rows,
)
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN
from labkit.results.store import Run

_STALE_OWN_WRITE: Anomaly = "stale-own-write"
_TOKEN_WAIT = "token-wait"
_YES, _NO = "yes", "no"


def _index_anomaly_by_policy(run: Run, anomaly: Anomaly) -> dict[str, Any]:
    rates = select_first_scenario_rows(compute_anomaly_rates(run))
    return {row.policy: row for row in iter_rows(rates) if row.anomaly == anomaly}


def _primary_share_by_policy(run: Run) -> dict[str, float]:
    return {row.policy: row.on_primary for row in iter_rows(select_first_scenario_rows(compute_policy_costs(run)))}


def _explain_no_reads_counted(policy: str) -> MeasuredAnswer:
    return MeasuredAnswer(None, f"This run counted no reads with `{policy}`.")


def _answer_read_your_writes_violations(run: Run) -> MeasuredAnswer:
    row = _index_anomaly_by_policy(run, _STALE_OWN_WRITE).get(ROUND_ROBIN)
    if row is None or not row.chances:
        return _explain_no_reads_counted(ROUND_ROBIN)
    text = f"With `{ROUND_ROBIN}`, {row.count:,} of {row.chances:,} reads missed the user's own write"
    if not row.count:
        return MeasuredAnswer(0, f"{text}. That is no guarantee: a lagging replica would serve stale reads.")
    return MeasuredAnswer(100 * row.share, f"{text}, on healthy servers without a network between them.")


def _answer_violations_with_token_wait(run: Run) -> MeasuredAnswer:
    row = _index_anomaly_by_policy(run, _STALE_OWN_WRITE).get(_TOKEN_WAIT)
    if row is None or not row.chances:
        return _explain_no_reads_counted(_TOKEN_WAIT)
    return MeasuredAnswer(
        _YES if row.count else _NO,
        f"With `{_TOKEN_WAIT}`, {row.count:,} of {row.chances:,} reads missed the write. The primary served "
        f"{format_percent(_primary_share_by_policy(run)[_TOKEN_WAIT])} "
        "of the reads. The price is that some reads wait.",
    )


def _answer_whether_commit_order_agrees(run: Run) -> MeasuredAnswer:
    rows = _index_anomaly_by_policy(run, "long-fork").values()
    forks, reads = sum(row.count for row in rows), sum(row.chances for row in rows)
    if not forks:
        return MeasuredAnswer(
            None,
            f"None of {reads:,} reads contradicted another one. A long fork is rare, so that does not rule it out.",
        )
    return MeasuredAnswer(
        _NO,
        f"Readers looked {reads:,} times at two rows that were being written. In {forks:,} of these reads, one reader "
        "saw only the first change, and another only the second. A replica shows commits in the order in which the "
        "primary logged them; the primary shows them in the order in which they finish.",
    )


def _build_chart(run: Run) -> Chart:
    missed = [
        Bar(policy, row.share, format_percent(row.share), f"{row.count:,} of {row.chances:,}", tone="red")
        if row.chances
        else Bar(policy, None, "not counted")
        for policy, row in _index_anomaly_by_policy(run, _STALE_OWN_WRITE).items()
    ]
    primary_shares = [
        Bar(policy, share, format_percent(share)) for policy, share in _primary_share_by_policy(run).items()
    ]
    missed_chart = BarChart("Reads that missed the user's own write", missed)
    return SideBySideCharts([missed_chart, BarChart("Reads that the primary served", primary_shares, most=1)])


LESSON = Lesson(
    experiment="read-consistency",
    main_parameters={
        "policies": "read policies: which server each read goes to",
        "think_s": "seconds that a user waits before each write and read",
        "levels": 'synchronous_commit: "on" waits for the disk of a replica, "off" for nothing',
        "delay_s": "seconds by which the replicas stay behind the primary",
    },
    questions=(
        Question(
            "Users save, and read at once from all servers, round-robin. How many of 100 reads miss what they saved?",
            _answer_read_your_writes_violations,
            unit="%",
        ),
        Question(
            "Now each read waits until its replica has the user's last write. Can a read still miss that write?",
            _answer_violations_with_token_wait,
            choices=(_YES, _NO),
        ),
        Question(
            "Two commits happen at nearly the same time. Do all servers show them in the same order?",
            _answer_whether_commit_order_agrees,
            choices=(_YES, _NO),
        ),
    ),
    quick_s=30,
    build_chart=_build_chart,
)
