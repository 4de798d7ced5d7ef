"""Lesson 10: synchronous replication makes commits slower."""

from __future__ import annotations

from labkit._internal.units import all_of
from labkit.analysis.answers import changes, digits
from labkit.analysis.frames.rows import each
from labkit.course.runtime.declared import Lesson, Question, Told
from labkit.experiments.quorum_commit import findings
from labkit.experiments.quorum_commit.findings import ALONE
from labkit.results.store import Run

_MODES, _ALL, _NONE = ("FIRST 1", "ANY 1", "ANY 2"), "all three", "none"
_YES, _NO = "yes", "no"


def _sync_commit_ratio(run: Run) -> Told:
    step = next((row for row in each(findings.steps(run)) if row.before == ALONE and row.low > 0), None)
    if step is None:
        return Told(None, f"It takes three rounds of `{ALONE}` and of a setting that waits.")
    interval = digits.value_range(step.low, step.high)
    if step.low <= 1 <= step.high:
        return Told(None, f"The rounds vary too much: waiting took {interval} times as long.")
    alone, waiting = (digits.duration(changes.typical(findings.paired(run)[name])) for name in (ALONE, step.after))
    return Told(
        step.ratio,
        f"{alone} became {waiting} with `{step.after}` (95 % CI: {interval} times). A network adds its round trip.",
    )


def _modes_that_hang(run: Run) -> Told:
    one_stopped = [commit for commit in run.record.demonstrations if len(commit.stopped) == 1]
    if not one_stopped:
        return Told(None, "The run ended before a replica was stopped.")
    hung, went_on = ([c.mode for c in one_stopped if (c.commit_ms is None) == hangs] for hangs in (True, False))
    deadline = digits.duration(1e3 * run.parameter("deadline_s", float))
    sentences = [f"With {all_of(hung)} a commit still waited after {deadline}."] if hung else []
    sentences += [f"With {all_of(went_on)} another replica stepped in."] if went_on else []
    if "FIRST 1" in went_on:
        sentences += [
            "Had the first replica hung instead, `FIRST 1` would have waited until the primary gave it up, by default "
            "after a minute (`wal_sender_timeout`)."
        ]
    return Told(all_of(hung) if hung and went_on else _ALL if hung else _NONE, " ".join(sentences))


def _cancelled_commit_outcome(run: Run) -> Told:
    commit = next((commit for commit in run.record.demonstrations if commit.cancelled is not None), None)
    if commit is None:
        return Told(None, "No waiting commit was cancelled in this run.")
    if not commit.on_primary:
        return Told(_NO, "The primary did not have the row afterwards.")
    return Told(
        _YES,
        "The primary commits first, and then waits. The cancel ended only the wait: the client got a warning, and the "
        "row was on one server.",
    )


LESSON = Lesson(
    experiment="quorum-commit",
    shown={
        "modes": "which replicas a commit waits for: async, FIRST 1, ANY 1, ANY 2",
        "levels": "synchronous_commit: what a commit waits for",
        "writers": "each waits for its commit before it writes again",
    },
    questions=(
        Question(
            "How many times as long does a commit take when it waits for a replica?",
            _sync_commit_ratio,
            unit="times",
            parameter="expect_times",
            same=1,
        ),
        Question(
            "One of two replicas is shut down. With which mode do commits hang?",
            _modes_that_hang,
            choices=(*_MODES, _ALL, _NONE),
        ),
        Question(
            "A commit hangs, and you cancel it. Is the row there?", _cancelled_commit_outcome, choices=(_YES, _NO)
        ),
    ),
    quick_s=45,
    # Many short rounds: with three, the confidence interval is too wide to show a cost of 20 %.
    quick={"modes": "async,ANY 1", "rounds": 6, "block_s": 0.3, "warmup_s": 0.1},
)
