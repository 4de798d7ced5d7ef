"""Rounds that end when the change is known well enough, or when time is up."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from labkit._internal.progress import aside
from labkit._internal.units import count
from labkit.analysis.answers import changes, digits
from labkit.analysis.statistics import intervals, stopping
from labkit.experiments.read_load import ReadLoad
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.loadgen.generator.blocks import Planned, Serves
from labkit.results.checkers import offered
from labkit.results.checkers.comparisons import NODES, comparisons
from labkit.results.schema import Comparison, LoadBlock
from labkit.results.schema.events import RoundsEnded, WhyEnded
from labkit.results.store import Run

Rates = tuple[list[float], list[float]]
"""Requests per second in each round: of the arm that is compared with, and of the other."""


def until_enough(
    reads: ReadLoad, plan: Sequence[Planned[Serves]], p: ReadScaling
) -> Iterator[Sequence[Planned[Serves]]]:
    """The plan round by round, as far as it is needed; each is driven before the next is asked for.

    Progress shows only the width of the confidence interval. An early verdict could be overturned, and a user who saw
    every interval could stop at one that pleases.
    """
    run, began_s = reads.run, _now_s(reads.run)
    rates: dict[str, Rates] = {name: ([], []) for name in reads.loads}
    for done in range(1, p.rounds + 1):
        yield [planned for planned in plan if planned.cell.round == done - 1]
        pair = _look(run, done - 1, rates)
        next_ends_s = _now_s(run) + (_now_s(run) - began_s) / done
        why = _why_end(p, done, rates, next_ends_s)
        rows = [changes.paired(name, "requests/s", "more", *both, widening(p)) for name, both in rates.items()]
        widths = [(row.high - row.low) / 2 for row in rows if row.low is not None and row.high is not None]
        said = f"{count(done, 'round')} after {_now_s(run):.0f} s"
        if pair is None or len(widths) < len(rows) or p.rate:
            aside(f"{said}.")
        else:
            aside(f"{said}: the change is known to about ± {digits.points(max(widths))} %.")
        if why:
            run.note(RoundsEnded(why=why, rounds=done))
            reads.bar.more(reads.bar.done + p.interventions_s - reads.bar.total)
            return
        if p.time_limit_s:  # the bar counts seconds of load, which are fewer than those of the clock
            left_s = (p.time_limit_s - _now_s(run)) * reads.bar.done / (_now_s(run) - began_s)
            reads.bar.more(min(0.0, reads.bar.done + max(left_s, 0.0) - reads.bar.total))


def _why_end(p: ReadScaling, done: int, rates: dict[str, Rates], next_ends_s: float) -> WhyEnded | None:
    if p.within_percent and all(stopping.is_known(*both, p.within_percent / 100) for both in rates.values()):
        return "within_percent"
    if done == p.rounds:
        return "rounds"
    is_late = 0 < p.time_limit_s < next_ends_s + p.interventions_s
    return "time_limit_s" if is_late and done >= intervals.FEWEST else None


def _look(run: Run, number: int, rates: dict[str, Rates]) -> Comparison | None:
    """Add a round to the rates of the two arms that the answer is about; None if there are none."""
    pairs = comparisons(run.experiment, run.blocks)
    pair = min(pairs, key=lambda pair: NODES not in [what.thing for what in pair.differs], default=None)
    for block in run.blocks_of(LoadBlock):
        if pair and block.round == number and block.arm in (pair.against, pair.arm):
            rates[block.workload][block.arm == pair.arm].append(_per_s(run, block))
    return pair


def _per_s(run: Run, block: LoadBlock) -> float:
    """Right answers a second, as the report counts them; 0, which gives no range, where too many requests failed."""
    if offered.failing([block]) or not block.measured_s:
        return 0.0
    answers = 0.0
    for batch in run.batches("ops", ["start_ns", "latency_ns", "outcome"], block.block):
        shares = block.shares(batch["start_ns"].to_numpy(), batch["latency_ns"].to_numpy())
        answers += float(shares[(batch["outcome"] == "ok").to_numpy()].sum())
    return answers / block.measured_s


def widening(p: ReadScaling) -> float:
    """How many times as wide the run's ranges are. A time limit does not depend on the results, and widens none."""
    return stopping.WIDER if p.within_percent else 1.0


def _now_s(run: Run) -> float:
    return run.now_ns() / 1e9
