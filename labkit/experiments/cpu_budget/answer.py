"""The answer of cpu-budget: what more nodes gave with a CPU budget for each, and with shared CPU."""

from __future__ import annotations

import math
from dataclasses import dataclass

from labkit._internal.names import PRIMARY_ONLY
from labkit._internal.units import count
from labkit.analysis.answers import changes, digits, doubts, loads
from labkit.analysis.answers.changes import MOST_ROWS
from labkit.analysis.charts import Bar, Bars, Below, Beside, Chart, Tone
from labkit.analysis.frames import searches
from labkit.analysis.frames.rows import each, grouped
from labkit.analysis.report.tables import original_differences
from labkit.analysis.statistics.bottleneck import UNKNOWN, WORDS, bottleneck
from labkit.analysis.words import arm_words, capital
from labkit.experiments.cpu_budget import findings
from labkit.results.schema.answer import Answer, Next, Row
from labkit.results.store import Run

_QUESTION = "When do more nodes answer more reads than the primary alone?"
_TONES: dict[str, Tone] = {"better": "blue", "worse": "red", "nothing": "grey"}


@dataclass(frozen=True)
class _Case:
    """An arm against the primary alone, with one workload under one budget."""

    cell: str  # the workload with its budget, as frames name it
    cpus: float | None
    arm: str
    nodes: int
    row: Row

    @property
    def workload(self) -> str:
        return self.cell.partition(",")[0]

    @property
    def budget(self) -> str:
        return "shared CPU" if self.cpus is None else f"{self.cpus:g} CPU each"


@loads.if_answered
def answer(run: Run) -> Answer:
    """Of the first workload and the arm with most nodes; the budget of each node's own comes first."""
    cases = _cases(run)
    if not cases:
        return Answer(
            question=_QUESTION,
            says="Nothing was compared.",
            adds="No round measured both the primary alone and another arm.",
            short="nothing compared",
            setup=loads.setup(run),
        )
    widest = list({case.cell: case for case in cases}.values())
    first, *others = told = sorted(
        (case for case in widest if case.workload == cases[0].workload), key=lambda case: case.cpus is None
    )
    several = len(told) < len(widest)
    reads = f"{first.workload} reads" if several else "reads"
    if all(case.row.low is None for case in told):
        says, adds, short = "Cannot tell.", changes.no_range(len(first.row.rounds)), "cannot tell"
    else:
        says = _sentence(first, count(first.nodes, "node"), reads)
        adds = " ".join(_sentence(case, _who(case, first), "") for case in others) or _bound(first)
        short = f"{count(first.nodes, 'node')}: " + "; ".join(_brief(case, first) for case in told)
    return Answer(
        question=_QUESTION,
        says=says,
        adds=adds,
        short=short,
        setup=loads.setup(run),
        rows=tuple(_row(case, several) for case in (cases if len(cases) <= MOST_ROWS else widest)[:MOST_ROWS]),
        sides=(arm_words(PRIMARY_ONLY), "this arm"),
        doubts=(*doubts.confounded(run), *doubts.of_the_load(run)),
        next=(_how_sure(told), _limits(run, told), *_original(run, cases)),
        notes=tuple(loads.turns_skipped(run)),
    )


def picture(run: Run) -> Chart | None:
    """For each budget a panel of bars, as multiples of the primary alone; all panels have one scale."""
    cases = _cases(run)
    if not cases:
        return None
    most = 1 + max(max(0.0, case.row.change or 0.0, case.row.high or 0.0) for case in cases)
    loads = grouped(cases, lambda case: case.workload)
    rows = (grouped(mine, lambda case: case.budget).values() for mine in loads.values())
    return Below([Beside([_panel(mine, most, named=len(loads) > 1) for mine in row]) for row in rows])


def _cases(run: Run) -> list[_Case]:
    """In the order of `findings.speedup`: within a budget the arm with most nodes is last."""
    found = findings.speedup(run)
    rows = {
        (arm, row.label): row
        for arm in set(found["arm"]) - {PRIMARY_ONLY}
        for row in changes.of_arms(run, arm, PRIMARY_ONLY, "requests_per_s")
    }
    return [
        _Case(cell.workload, digits.known(cell.node_cpus), cell.arm, cell.nodes, row)
        for cell in each(found)
        if (row := rows.get((cell.arm, searches.label(run, cell.workload))))
    ]


def _row(case: _Case, several: bool) -> Row:
    label = ", ".join([case.workload] * several + [case.budget, arm_words(case.arm)])
    return case.row.model_copy(update={"label": label})


def _who(case: _Case, first: _Case) -> str:
    return "they" if case.nodes == first.nodes > 1 else count(case.nodes, "node")


def _times(row: Row) -> str:
    return digits.figure(1 + (row.change or 0.0))


def _sentence(case: _Case, who: str, reads: str) -> str:
    change = case.row.change or 0.0
    if case.row.shows == "better":
        did = f"answered {_times(case.row)} times as many {reads}"
    elif case.row.shows == "worse":
        did = f"answered {digits.points(change)} % fewer {reads}"
    elif changes.gain([case.row]).shown == "no gain":
        did = f"showed no gain {f'in {reads}' if reads else ''}"
    else:
        return f"With {case.budget}, this run cannot tell."
    return f"With {case.budget}, {who} {did.strip()}."


def _bound(case: _Case) -> str:
    """The end of its range that is nearest to "no change"."""
    if case.row.shows == "better":
        return f"The gain is at least {digits.points(case.row.low or 0.0, math.floor)} %."
    return changes.gain([case.row]).adds


def _brief(case: _Case, first: _Case) -> str:
    found = changes.gain([case.row]).short.partition(" (")[0]
    if case.row.shows != "nothing":
        found = f"{_times(case.row)} ×"
    return f"{found} with {case.budget}" + ("" if case.nodes == first.nodes else f" ({count(case.nodes, 'node')})")


def _panel(cases: list[_Case], most: float, *, named: bool) -> Bars:
    first = cases[0]
    bars = [Bar(arm_words(PRIMARY_ONLY), 1.0, "1 ×", f"{digits.figure(first.row.before)}/s", tone="grey")]
    for case in cases:
        row = case.row
        ratio, low, high = (None if share is None else 1 + share for share in (row.change, row.low, row.high))
        text = "no range" if ratio is None else f"{_times(row)} ×"
        label = f"{arm_words(case.arm)} ({case.nodes})" if case.nodes > 1 else arm_words(case.arm)
        bars.append(Bar(label, ratio, text, changes.rate_beside_ratio(row), low, high, _TONES[row.shows]))
    title = f"{first.workload}, {first.budget}" if named else capital(first.budget)
    return Bars(title, bars, hint="reads per second, with 95 % range", most=most)


def _how_sure(cases: list[_Case]) -> Next:
    n = min(len(case.row.rounds) for case in cases)
    ranges = [f"{digits.range_of(case.row)} % with {case.budget}" for case in cases if case.row.low is not None]
    in_turns = all(case.row.interleaved for case in cases)
    method = "The arms alternated in short turns" if in_turns else f"{count(n, 'round')} of each, in turn"
    said = f"{method}. 95 % range: {'; '.join(ranges)}." if ranges else changes.no_range(n)
    return Next(question="How sure is this?", answer=said, section="How much more did more nodes answer?")


def _limits(run: Run, cases: list[_Case]) -> Next:
    """Each budget has a limit of its own."""
    limits = {row.workload: row.limit for row in each(bottleneck(run)) if row.arm == PRIMARY_ONLY}
    said = " ".join(f"With {case.budget}: {WORDS[limits[case.cell]]}." for case in cases)
    if all(limits[case.cell] == UNKNOWN for case in cases):
        said = "This run does not show it. To find out, raise `interventions_s` on an idle machine."
    return Next(question="What limited the primary alone?", answer=said, section="What was the limit?")


def _original(run: Run, cases: list[_Case]) -> list[Next]:
    """The original report had several nodes on shared CPU: nothing else can be compared with it."""
    seen = original_differences(run).query("metric == 'requests_per_s'")["relative"]
    if not len(seen) or not any(case.cpus is None and case.nodes > 1 for case in cases):
        return []
    saw = " and ".join(map(digits.change, seen))
    said = f"{saw} for two replicas with shared CPU, in one run each. Its replicas had more connections."
    return [Next(question="What did the report of 2023 see?", answer=said, command="labkit run read-scaling")]
