"""The answer of concurrency-sweep: the highest throughput of each arm, and what more users did to it."""

from __future__ import annotations

import itertools
import math
from dataclasses import dataclass

import pandas as pd

from labkit._internal.units import count
from labkit.analysis.answers import digits, doubts, loads
from labkit.analysis.charts import Axis, Chart, Plot, Series
from labkit.analysis.charts.markup import TONES
from labkit.analysis.frames import searches
from labkit.analysis.frames.single_blocks import blocks
from labkit.analysis.statistics import intervals, usl
from labkit.analysis.words import arm_in_prose, arm_words
from labkit.experiments.concurrency_sweep import findings
from labkit.results.schema import LoadBlock
from labkit.results.schema.answer import Answer, Next, Row
from labkit.results.store import Run

NEARLY = 0.9
"""The share of the highest throughput from which a curve is taken to be flat."""
_LONGEST = 70  # characters of a first sentence that names every arm


@dataclass(frozen=True)
class _Curve:
    """An arm by its numbers of users: requests_per_s with low and high, p99_ms, rounds."""

    arm: str
    levels: pd.DataFrame

    @property
    def highest(self) -> float:
        return float(self.levels["requests_per_s"].max())

    @property
    def best(self) -> int:
        return int(self.levels.index[int(self.levels["requests_per_s"].argmax())])

    @property
    def enough(self) -> int:
        """The fewest users that got nearly the highest throughput."""
        return int(self.levels.index[self.levels["requests_per_s"] >= NEARLY * self.highest].min())

    @property
    def most(self) -> int:
        return int(self.levels.index.max())

    def at(self, users: int, column: str) -> float | None:
        return digits.known(self.levels[column].loc[users])


@loads.if_answered
def answer(run: Run) -> Answer:
    """What was measured comes first. A knee is named only where the law fits and the rounds show a fall."""
    curves = _curves(run)
    first = curves[0]
    named = [f"{digits.figure(curve.highest)}/s ({arm_words(curve.arm)})" for curve in curves]
    says = f"It reached {' and '.join(named)}."
    if len(curves) > 2 or len(says) > _LONGEST:
        says = f"It reached {digits.span(curve.highest for curve in curves)} requests/s, depending on the arm."
    rounds = min(int(curve.levels["rounds"].loc[curve.best]) for curve in curves)
    few = [doubts.no_range(rounds)] if rounds < intervals.FEWEST else []
    return Answer(
        question="How does throughput change as users are added?",
        says=says,
        adds=_shape(run, curves),
        short="at best " + ", ".join(named),
        setup=f"{searches.label(run, run.blocks_of(LoadBlock)[0].workload)}, {_users(first.levels.index.tolist())}",
        rows=tuple([*map(_highest, curves), *map(_slowest, curves)][:6]),
        doubts=(*doubts.confounded(run), *doubts.few_errors(run), *doubts.generator_busy(run), *few),
        next=(
            *_latency(first),
            loads.limit(run, first.arm, f"What limited {arm_in_prose(first.arm)} at {count(first.most, 'user')}?"),
            _more_nodes(run),
        ),
    )


def picture(run: Run) -> Chart | None:
    """Throughput against users, a line for each arm."""
    curves = _curves(run)
    series = [
        Series(
            arm_words(curve.arm),
            curve.levels.index.tolist(),
            curve.levels["requests_per_s"].tolist(),
            tone,
            "line and dots",
            curve.levels["low"].tolist(),
            curve.levels["high"].tolist(),
        )
        for curve, tone in zip(curves, itertools.cycle(TONES), strict=False)
    ]
    hint = "with 95 % range" if any(curve.levels["low"].notna().any() for curve in curves) else ""
    return Plot("Requests per second", series, Axis("users", log=True), Axis(unit="requests/s"), hint=hint)


def _curves(run: Run) -> list[_Curve]:
    return [_Curve(str(arm), mine.set_index("vus")) for arm, mine in findings.ranges(run).groupby("arm", sort=False)]


def _users(numbers: list[int]) -> str:
    return f"{digits.span(numbers)} {'user' if max(numbers) == 1 else 'users'}"


def _shape(run: Run, curves: list[_Curve]) -> str:
    """Whether throughput fell, became flat, or may still rise."""
    if any(curve.highest <= 0 for curve in curves):
        return "On one arm nothing was answered." if any(curve.highest for curve in curves) else "Nothing was answered."
    if any(len(curve.levels) < 2 for curve in curves):
        return "Too few numbers of users were measured to tell more."
    if dead := [curve for curve in curves if not curve.at(curve.most, "requests_per_s")]:
        return f"With {count(dead[0].most, 'user')}, {arm_in_prose(dead[0].arm)} answered nothing."
    laws = findings.laws(run)
    fell = [curve for curve in curves if _fell(run, curve)]
    if fell:
        it = "It" if len(fell) == len(curves) else f"On {arm_in_prose(fell[0].arm)} it"
        fell = fell if len(fell) == len(curves) else fell[:1]
        if all(curve.arm in laws and laws[curve.arm].knee <= curve.most for curve in fell):
            return f"{it} falls beyond about {_users([max(1, round(laws[curve.arm].knee)) for curve in fell])}."
        return f"{it} was lower again with {_users([curve.most for curve in fell])}."
    if rising := [curve for curve in curves if curve.enough == curve.most]:
        where = "" if len(rising) == len(curves) else f" on {arm_in_prose(rising[0].arm)}"
        return f"More than {count(rising[0].most, 'user')} may get more{where}."
    return f"It took {_users([curve.enough for curve in curves])} to get {digits.percent(NEARLY)} of that."


def _fell(run: Run, curve: _Curve) -> bool:
    """The rounds show a fall also where there are too few numbers of users to fit the law."""
    every = blocks(run)
    mine = every[every["arm"] == curve.arm]
    return usl.fell(mine["vus"].tolist(), mine["requests_per_s"].tolist())


def _highest(curve: _Curve) -> Row:
    return Row(
        label=f"{arm_words(curve.arm)}, at best",
        measure="requests/s",
        value=curve.highest,
        low=curve.at(curve.best, "low"),
        high=curve.at(curve.best, "high"),
        better="more",
        remark=f"with {count(curve.best, 'user')}",
    )


def _slowest(curve: _Curve) -> Row:
    label = f"{arm_words(curve.arm)}, {count(curve.most, 'user')}"
    return Row(label=label, measure="p99, ms", value=curve.at(curve.most, "p99_ms"), better="less")


def _latency(curve: _Curve) -> list[Next]:
    fewer = curve.enough if curve.enough < curve.most else int(curve.levels.index.min())
    p99 = {users: curve.at(users, "p99_ms") for users in (fewer, curve.most)}
    said = " and ".join(f"{digits.duration(ms)} with {count(users, 'user')}" for users, ms in p99.items() if ms)
    said = f"On {arm_in_prose(curve.arm)} the p99 was {said}." if said else ""
    asked = Next(question="What happens to latency?", answer=said, section="Where does throughput stop growing?")
    return [asked] if said else []


def _more_nodes(run: Run) -> Next:
    found = findings.more_nodes(run, run.parameter("up_to_nodes", int))
    if isinstance(found, str):
        said = f"Not estimated: {found}."
    else:
        limits = digits.figure(float(found.low[-1]), 2, math.floor), digits.figure(float(found.high[-1]), 2, math.ceil)
        said = (
            f"Not measured. Extrapolated, {found.nodes[-1]:.0f} nodes would give "
            f"{' to '.join(limits)} requests/s at best, if they share resources as these do."
        )
    return Next(question="What would more nodes give?", answer=said, section="What would more replicas give?")
