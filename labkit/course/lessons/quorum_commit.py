"""Lesson 10: synchronous replication makes commits slower."""

from labkit._internal.number_formatting import (
    format_duration,
    format_ratio_interval,
    join_with_and,
)
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question
from labkit.experiments.quorum_commit import findings
from labkit.experiments.quorum_commit.findings import BASELINE_SETTING
from labkit.results.schema.answer import judge_change
from labkit.results.store import Run

_MODES, _ALL, _NONE = ("FIRST 1", "ANY 1", "ANY 2"), "all three", "none"
_YES, _NO = "yes", "no"


def _answer_sync_latency_ratio(run: Run) -> MeasuredAnswer:
    costs = iter_rows(findings.latency_cost_per_level(run))
    step = next((row for row in costs if row.before == BASELINE_SETTING and row.low > 0), None)
    if step is None:
        return MeasuredAnswer(
            None, f"Too little data: run three rounds of `{BASELINE_SETTING}` and a synchronous mode."
        )
    interval = format_ratio_interval(step.low, step.high)
    verdict = judge_change(step.ratio - 1, step.low - 1, step.high - 1)
    if verdict == "inconclusive":
        return MeasuredAnswer(None, f"The rounds vary too much: synchronous commits took {interval} times as long.")
    local_latency, sync_latency = (
        format_duration(findings.latency_by_setting(run)[name]) for name in (BASELINE_SETTING, step.after)
    )
    remark = "" if verdict in ("higher", "lower") else f", {verdict}"
    return MeasuredAnswer(
        step.ratio,
        f"Commit latency went from {local_latency} to {sync_latency} with `{step.after}`{remark} "
        f"(95 % CI: {interval} times). "
        "A network would add its round-trip time.",
    )


def _answer_which_modes_hang(run: Run) -> MeasuredAnswer:
    one_stopped = [commit for commit in run.record.demonstrations if len(commit.stopped) == 1]
    if not one_stopped:
        return MeasuredAnswer(None, "The run ended before a replica was stopped.")
    hung, completed = ([c.mode for c in one_stopped if (c.commit_ms is None) == hangs] for hangs in (True, False))
    deadline = format_duration(1e3 * run.parameter("deadline_s", float))
    sentences = [f"With {join_with_and(hung)} a commit still waited after {deadline}."] if hung else []
    sentences += [f"With {join_with_and(completed)} the other replica acknowledged the commit."] if completed else []
    if "FIRST 1" in completed:
        sentences += [
            "Had the first replica hung instead, `FIRST 1` would have waited until the primary dropped it, by default "
            "after a minute (`wal_sender_timeout`)."
        ]
    return MeasuredAnswer(join_with_and(hung) if hung and completed else _ALL if hung else _NONE, " ".join(sentences))


def _answer_cancelled_commit_outcome(run: Run) -> MeasuredAnswer:
    commit = next((commit for commit in run.record.demonstrations if commit.cancelled is not None), None)
    if commit is None:
        return MeasuredAnswer(None, "No waiting commit was cancelled in this run.")
    if not commit.on_primary:
        return MeasuredAnswer(_NO, "The primary did not have the row afterwards.")
    return MeasuredAnswer(
        _YES,
        "The primary commits first, and then waits. The cancel ended only the wait: the client got a warning, and the "
        "row was on one server.",
    )


LESSON = Lesson(
    experiment="quorum-commit",
    main_parameters={
        "modes": "which replicas a commit waits for: async, FIRST 1, ANY 1, ANY 2",
        "levels": "synchronous_commit: what a commit waits for",
        "writers": "concurrent writers; each waits for its commit before it writes again",
    },
    questions=(
        Question(
            "By what factor does commit latency rise when the commit waits for a replica?",
            _answer_sync_latency_ratio,
            unit="times",
            parameter="expect_times",
            neutral_value=1,
        ),
        Question(
            "One of two replicas is shut down. With which mode do commits hang?",
            _answer_which_modes_hang,
            choices=(*_MODES, _ALL, _NONE),
        ),
        Question(
            "A commit hangs, and you cancel it. Is the row there?",
            _answer_cancelled_commit_outcome,
            choices=(_YES, _NO),
        ),
    ),
    quick_s=45,
    # Use many short rounds: with three, the confidence interval is too wide to detect a 20 % slowdown.
    quick={"modes": "async,ANY 1", "rounds": 6, "block_s": 0.3, "warmup_s": 0.1},
)
