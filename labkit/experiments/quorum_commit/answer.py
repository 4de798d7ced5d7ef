"""The answer of quorum-commit: how much longer a commit takes that waits for a replica."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from labkit._internal.replication import ASYNC
from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.answers import changes, digits, doubts
from labkit.analysis.answers.changes import MOST_ROWS
from labkit.analysis.answers.wal_flush import unflushed_commits
from labkit.analysis.charts import Bar, Bars, Chart
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics import intervals
from labkit.experiments.quorum_commit import findings
from labkit.experiments.quorum_commit.findings import ALONE
from labkit.results.schema.answer import Answer, Next, Row
from labkit.results.store import Run

QUESTION = "What does it cost to wait for a replica?"
_MEASURE = "commit p50, ms"
_BUYS = Next(
    question="What does waiting buy?",
    answer="The commit is on a second server, so it can survive a failover.",
    section="What can each level lose?",
)


def answer(run: Run) -> Answer:
    """Every setting that waits, against a commit that is only on the primary's disk, round by round."""
    wide, waiting = findings.paired(run), _waiting(run)
    rows = waiting or [Row(label=name, measure=_MEASURE, value=changes.typical(wide[name])) for name in wide.columns]
    rows = sorted(rows, key=lambda row: row.value or 0.0)
    says, adds, short = cost(rows) if waiting else _uncompared(rows)
    few_rounds = [doubts.no_range(len(wide))] if len(wide) < intervals.FEWEST and not waiting else []
    return Answer(
        question=QUESTION,
        says=says,
        adds=adds,
        short=short,
        setup=f"{count(len(wide.columns), 'setting')}, {count(len(wide), 'round')}",
        rows=_chosen(rows),
        sides=("no waiting", "waiting") if waiting else ("", ""),
        doubts=(*few_rounds, *unflushed_commits(run)),
        next=(_largest_step(run), *(_stopped(run) or [_BUYS])),
        notes=_expected(run),
    )


def _waiting(run: Run) -> list[Row]:
    wide = findings.paired(run)
    names = [name for name in wide.columns if not name.startswith(ASYNC)] if ALONE in wide else []
    return [changes.paired(name, _MEASURE, "less", wide[ALONE], wide[name]) for name in names]


def cost(rows: Sequence[Row]) -> tuple[str, str, str]:
    """`says`, `adds` and `short` of these comparisons. Only a cost whose range excludes zero gets a figure."""
    if open_ended := [row for row in rows if row.low is None]:
        return "Cannot tell.", changes.no_range(len(open_ended[0].rounds)), "waiting for a replica: cannot tell"
    if slower := [row for row in rows if row.shows == "worse"]:
        by = digits.span((row.change or 0.0 for row in slower), digits.points)
        adds, where = f"That is {_times(slower)} instead of {digits.figure(slower[0].before, 2)} ms.", ""
        if rest := len(rows) - len(slower):
            adds, where = f"For the other {rest} no cost is shown.", f" in {len(slower)} of {len(rows)} settings"
        return f"A commit takes {by} % longer{where}.", adds, f"commits that wait take {by} % longer{where}"
    most = max(row.high or 0.0 for row in rows)
    says, adds, short = changes.not_shown("cost", rows, most, "here")
    return says, adds if most >= 0 else "Commits that waited were faster.", short


def _uncompared(rows: Sequence[Row]) -> tuple[str, str, str]:
    needs = f"The cost of waiting is unknown: it takes {ALONE} and a setting that waits."
    if not (known := [row for row in rows if row.value is not None]):
        return "Cannot tell.", "No round measured a commit in every setting.", "cannot tell"
    return f"A commit took {_times(known)}.", needs, f"a commit took {_times(known)}"


def _times(rows: Sequence[Row]) -> str:
    return f"{digits.span((row.value or 0.0 for row in rows), digits.rough)} ms"


def _chosen(rows: Sequence[Row]) -> tuple[Row, ...]:
    """Of too many: the fastest, the slowest, and those at PostgreSQL's default level."""
    if len(rows) <= MOST_ROWS:
        return tuple(rows)
    return rows[0], *[row for row in rows[1:-1] if row.label.endswith("/on")][: MOST_ROWS - 2], rows[-1]


def _largest_step(run: Run) -> Next:
    every = list(each(findings.steps(run)))
    said = "No step from one level to the next is shown to cost time."
    if costly := [step for step in every if step.low > 1]:
        step = max(costly, key=lambda step: step.ratio)
        said = (
            f"From {step.before} to {step.after} a commit takes {digits.figure(step.ratio, 2)} times as long "
            f"({digits.value_range(step.low, step.high)}). {len(costly)} of {count(len(every), 'step')} show a cost."
        )
    elif all(np.isnan(step.low) for step in every):
        said = f"Unknown: it takes {intervals.FEWEST} rounds of two settings that are one step apart."
    return Next(question="Where is the largest step?", answer=said, section="What does each level cost?")


def _stopped(run: Run) -> list[Next]:
    """What the commits with stopped replicas showed; nothing of a run that ended before them."""
    shown, found = run.record.demonstrations, []
    if one := [commit for commit in shown if len(commit.stopped) == 1]:
        deadline = digits.duration(1000 * run.parameter("deadline_s", float))
        went_on, waited = (
            " and ".join(commit.mode for commit in one if (commit.commit_ms is None) == waits)
            for waits in (False, True)
        )
        said = [f"Commits went on with {went_on}."] * bool(went_on)
        said += [f"With {waited} a commit still waited after {deadline}."] * bool(waited)
        section = "What happens when replicas stop?"
        found.append(Next(question="What if one replica stops?", answer=" ".join(said), section=section))
    if cancelled := [commit for commit in shown if commit.cancelled is not None]:
        stays = all(commit.on_primary for commit in cancelled)
        found.append(
            Next(
                question="Does a cancel undo a waiting commit?",
                answer="No. The row stays committed on the primary." if stays else "The row was not on the primary.",
                section="What does cancelling a wait do?",
            )
        )
    return found


def _expected(run: Run) -> tuple[str, ...]:
    expected = float(run.parameters.get("expect_times") or 0)
    if not expected or frames.disturbed_blocks(run) or not (times := findings.waiting(run)):
        return ()
    guess, took = digits.figure(expected), digits.value_range(*times)
    return (f"You expected waiting for a replica to take {guess} times as long; at its first level it took {took}.",)


def picture(run: Run) -> Chart | None:
    """The commit latency of every setting in a typical round, with its range."""
    wide, change = findings.paired(run), {row.label: row for row in _waiting(run)}
    bars = []
    for name in wide.columns if len(wide) else ():
        _, low, high = map(float, intervals.ratio_of_pairs(np.ones(len(wide)), wide[name]))
        ms, row = changes.typical(wide[name]), change.get(name)
        small = digits.change(row.change) if row and row.shows != "nothing" else ""
        bars.append(Bar(name, ms, digits.duration(ms), small, low, high, "grey" if name.startswith(ASYNC) else "blue"))
    hint = "median, with its 95 % range; grey: waits for no replica" + f"; % against {ALONE}" * bool(change)
    return Bars("How long a commit takes", bars, hint) if bars else None
