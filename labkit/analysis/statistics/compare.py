"""Differences with their uncertainty: the arms of one run in paired rounds, or runs of one experiment.

What is compared are figures of rounds (or of runs): how many times one arm's figure is the other's in the same round.
A difference is the geometric mean of these ratios, less one, and its 95 % interval is Student's t over their
logarithms; see the module intervals. It is not the difference of the two arms' pooled figures, which `frames.headline`
shows: a slow round weighs as much as any other here. No percentile is averaged: what is averaged are ratios of two
percentiles, measured one after the other.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, ParamSpec, TypeVar

import numpy as np
import pandas as pd

from labkit._internal import deprecation
from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit.analysis import frames
from labkit.analysis.frames import interleaved_turns
from labkit.analysis.frames.per_run_cache import once_a_run
from labkit.analysis.frames.recorded import MeasuredBlock, groups
from labkit.analysis.frames.requests import distribution, figures
from labkit.analysis.statistics import intervals, servers
from labkit.analysis.statistics.intervals import FEWEST as FEWEST
from labkit.errors import BadInput, RunUnreadable
from labkit.results.checkers.comparisons import comparisons as of_blocks
from labkit.results.finding import labelled
from labkit.results.labels import PREVIOUS
from labkit.results.schema import Comparison, LoadBlock
from labkit.results.schema.record import BLOCKS
from labkit.results.store import Run, open_run
from labkit.results.store import runs as recorded

ARMS = (PRIMARY_ONLY, REPLICAS)  # those of the original report, the baseline first
METRICS = ("requests_per_s", "mean_ms", "p50_ms", "p90_ms", "p95_ms", "p99_ms", "max_ms", "errors")
FIELDS = ["baseline", "other", "difference", "low", "high", "relative", "relative_low", "relative_high", "n"]
COMPARABLE = tuple(name for name, kind in BLOCKS.items() if issubclass(kind, LoadBlock))
"""The experiments whose runs can be compared: those that measure throughput and latency."""

Side = Sequence[Run]
P = ParamSpec("P")
R = TypeVar("R")

deprecation.names(__name__)


def of_sides(function: Callable[P, R]) -> Callable[P, R]:
    """A function that compares two sides, for which a run by itself is a side too."""

    def side(given: Any) -> Any:
        return [given] if isinstance(given, Run) else given

    @functools.wraps(function)
    def called(*args: P.args, **by_name: P.kwargs) -> R:
        return function(*map(side, args), **{name: side(value) for name, value in by_name.items()})

    return called


def _compared(
    before: Sequence[Sequence[MeasuredBlock]],
    after: Sequence[Sequence[MeasuredBlock]],
    metrics: Sequence[str],
    ratio: Callable[[Any, Any], intervals.Limits],
) -> list[dict[str, Any]]:
    """One row per metric: `after` against `before`, each a sequence of what counts as one value: a round, a run."""
    parts = [[figures(unit) for unit in side] for side in (before, after)]
    pooled = [figures([block for unit in side for block in unit]) for side in (before, after)]
    n = min(len(before), len(after))
    rows = []
    for metric in metrics:
        values = (np.array([unit[metric] for unit in part], np.float64) for part in parts)
        relative = [float(limit) - 1 for limit in ratio(*values)]
        if n < FEWEST:
            relative[0] = np.nan  # without an interval a difference says nothing
        baseline, other = (float(side[metric]) for side in pooled)
        found = [baseline, other, other - baseline, *(baseline * limit for limit in relative[1:]), *relative, n]
        rows.append({"metric": metric} | dict(zip(FIELDS, found, strict=True)))
    return rows


def paired(
    before: Sequence[MeasuredBlock], after: Sequence[MeasuredBlock], metrics: Sequence[str] = METRICS
) -> list[dict[str, Any]]:
    """`after` against `before`, blocks that are pairs: one dictionary a metric, with `FIELDS` (see `arms`)."""
    units_before, units_after = ([[block] for block in side] for side in (before, after))
    factor = max((block.facts.widening for block in (*before, *after)), default=1.0)
    return _compared(
        units_before, units_after, metrics, lambda a, b: intervals.widened(intervals.ratio_of_pairs(a, b), factor)
    )


def comparisons(run: Run) -> list[Comparison]:
    """Which arms the run compares, and what differs between them; derived from its blocks if it does not say so."""
    return list(run.record.comparisons) or of_blocks(run.experiment, run.blocks)


def arms(run: Run, metrics: Sequence[str] = METRICS) -> pd.DataFrame:
    """Every arm against the one that it is compared with, see `comparisons`, in paired rounds.

    One row per workload, arm and metric. workload, arm, against, metric: str; baseline, other: float, the pooled
    figures of the paired rounds, in the metric's unit; relative, relative_low, relative_high: float, shares: the
    geometric mean of the rounds' ratios less one, with its 95 % interval; NaN for fewer than three rounds, or where a
    round's figure is not above zero. difference: float, `other` less `baseline`; low, high: float, the limits above
    times the baseline. n: int, pairs. A round that an arm did not finish makes no pair and is left out.

    If the arms also took interleaved turns, the relative change of requests_per_s is theirs, `difference` is that
    change times the baseline, and n counts batches. A workload that has only turns has only that metric.
    """
    every = _all_arms(run)
    wanted = every[every["metric"].isin(list(metrics))]
    return wanted.reset_index(drop=True)


@once_a_run
def _all_arms(run: Run) -> pd.DataFrame:
    found = {(workload, arm): blocks for workload, arm, blocks in groups(run)}
    workloads = dict.fromkeys(workload for workload, _ in found)
    rows = []
    for workload, pair in itertools.product(workloads, comparisons(run)):
        before, after = _pairs(*(found.get((workload, arm), []) for arm in (pair.against, pair.arm)))
        if before:
            names = {"workload": workload, "arm": pair.arm, "against": pair.against}
            rates = interleaved_turns.paired_rates(run, workload, pair.arm, pair.against)
            rows += [names | (_with_turns(row, *rates) if rates else row) for row in paired(before, after)]
    for result, pair in itertools.product(run.record.interleaved, comparisons(run)):
        rates = interleaved_turns.paired_rates(run, result.workload, pair.arm, pair.against)
        if rates and result.workload not in workloads:
            names = {"workload": result.workload, "arm": pair.arm, "against": pair.against}
            means = {"metric": "requests_per_s", "baseline": np.mean(rates[0]), "other": np.mean(rates[1])}
            rows.append(names | _with_turns(means, *rates))
    return pd.DataFrame(rows, columns=["workload", "arm", "against", "metric", *FIELDS])


def _with_turns(row: dict[str, Any], before: list[float], after: list[float]) -> dict[str, Any]:
    """Replace the change of throughput in a row of `paired` with that of interleaved turns."""
    if row["metric"] != "requests_per_s" or len(before) < FEWEST:
        return row
    relative, low, high = (float(limit) - 1 for limit in intervals.ratio_of_pairs(before, after))
    absolute = {"difference": row["baseline"] * relative, "low": row["baseline"] * low, "high": row["baseline"] * high}
    return row | absolute | {"relative": relative, "relative_low": low, "relative_high": high, "n": len(before)}


def _pairs(
    before: Sequence[MeasuredBlock], after: Sequence[MeasuredBlock]
) -> tuple[list[MeasuredBlock], list[MeasuredBlock]]:
    by_round = [{block.facts.round: block for block in side} for side in (before, after)]
    both = [number for number in by_round[0] if number in by_round[1]]
    return [by_round[0][number] for number in both], [by_round[1][number] for number in both]


def sides(runs_a: str, runs_b: str) -> tuple[list[Run], list[Run]]:
    """The runs of both sides by their names, separated by commas. A label stands for all runs that have it.

    `previous` on side A is the newest run of the same experiment before those of B. Raises BadInput, RunNotFound,
    RunUnreadable.
    """
    a, b = named(runs_a, runs_b)
    comparable(a, b)
    return a, b


def named(runs_a: str, runs_b: str, opened: Callable[[str], Run] = open_run) -> tuple[list[Run], list[Run]]:
    """The same, whether they can be compared or not."""
    b = _by_names(runs_b, opened)
    return [_before(b)] if runs_a.strip() == PREVIOUS and b else _by_names(runs_a, opened), b


def _by_names(names: str, opened: Callable[[str], Run]) -> list[Run]:
    each = [name.strip() for name in names.split(",") if name.strip()]
    return labelled(names.strip()) or [run for name in each for run in labelled(name) or [opened(name)]]


def label_of(side: Side) -> str:
    """The label that all its runs have; else empty."""
    return side[0].label if len({run.label for run in side}) == 1 else ""


def side_names(a: Side, b: Side) -> tuple[str, str]:
    """What the sides are called: their labels, or A and B where these do not tell them apart."""
    names = label_of(a) or "A", label_of(b) or "B"
    return names if names[0] != names[1] else ("A", "B")


def called(a: Side, b: Side) -> tuple[tuple[str, Side], tuple[str, Side]]:
    """Each side after its name as sentences and tables have it: a label is in quotes."""
    first, second = (name if name in ("A", "B") else f"“{name}”" for name in side_names(a, b))
    return (first, a), (second, b)


def _before(side: Side) -> Run:
    first = min(run.path.name for run in side)
    earlier = [path for path in recorded() if path.parent.name == side[0].path.parent.name and path.name < first]
    if not earlier:
        raise BadInput(f"there is no run of {side[0].experiment} before {first}; name the runs to compare with")
    return open_run(earlier[-1])


@of_sides
def runs(a: Side, b: Side, metrics: Sequence[str] = METRICS) -> pd.DataFrame:
    """The runs b against the runs a, for each workload and arm that all have; columns as in `arms`.

    `against` is "run A". A run is one value, however many rounds it has: they share the noise of that run. n: int, the
    runs of the smaller side; with fewer than three a side no difference can be shown. The intervals are those of
    `intervals.ratio`.
    """
    blocks = [_by_arm(side) for side in (a, b)]
    rows = [
        {"workload": workload, "arm": arm, "against": "run A", **row}
        for workload, arm in _common([*a, *b])
        for row in _compared(blocks[0][workload, arm], blocks[1][workload, arm], metrics, intervals.ratio)
    ]
    return pd.DataFrame(rows, columns=["workload", "arm", "against", "metric", *FIELDS])


def _by_arm(side: Side) -> dict[tuple[str, str], list[list[MeasuredBlock]]]:
    found: dict[tuple[str, str], list[list[MeasuredBlock]]] = {}
    for run in side:
        for workload, arm, blocks in groups(run):
            found.setdefault((workload, arm), []).append(blocks)
    return found


def _common(every: Side) -> list[tuple[str, str]]:
    """The workloads and arms that all of these runs have, in the order of the first."""
    measured = [[(workload, arm) for workload, arm, _ in groups(run)] for run in every]
    return [key for key in measured[0] if all(key in other for other in measured[1:])]


def pooled(a: Side, b: Side) -> pd.DataFrame:
    """The figures of `headline` of each side, all its runs pooled: side ("A", "B"), workload, arm and the figures."""
    return pd.DataFrame(
        [
            {"side": name, "workload": key[0], "arm": key[1]} | figures([block for run in blocks for block in run])
            for name, side in (("A", a), ("B", b))
            for key, blocks in _by_arm(side).items()
            if key in _common([*a, *b])
        ]
    )


def disturbances(a: Side, b: Side) -> list[str]:
    """Which of the runs other programs disturbed, or of which that is not known: a sentence for each of them."""
    return [
        f"{name} ({run.id}): {said[0].lower()}{said[1:]}"
        for name, side in called(a, b)
        for run in side
        for said in (*frames.disturbances(run), *frames.unaccounted(run))
    ]


_NO_CONDITION = ("run_id", "cluster", "keep_cluster")
_BEFORE_THEY_WERE = {
    "within_percent": 0.0,
    "time_limit_s": 0.0,
    "comparison": "auto",
    "turns_s": 0.0,
    "quota_cpus": 0.0,
}
"""The values that parameters had in effect in runs from before they existed."""


def _asked(run: Run, name: str) -> object:
    return run.parameters.get(name, _BEFORE_THEY_WERE.get(name))


@of_sides
def parameters(a: Side, b: Side) -> pd.DataFrame:
    """What the runs were asked to do differently, and what differs on their servers: parameter, A, B.

    A and B are the value of a side, or a text that lists its values if its runs differ among themselves.
    """
    rows = []
    for name in dict.fromkeys(name for run in (*a, *b) for name in run.parameters):
        values = [list(dict.fromkeys(_asked(run, name) for run in side)) for side in (a, b)]
        if name not in _NO_CONDITION and len({*values[0], *values[1]}) > 1:
            shown = [found[0] if len(found) == 1 else " or ".join(map(str, found)) for found in values]
            rows.append({"parameter": name, "A": shown[0], "B": shown[1]})
    rows += [
        {"parameter": found.thing, "A": " or ".join(found.a), "B": " or ".join(found.b)}
        for found in servers.differences(a, b)
    ]
    return pd.DataFrame([*rows, *_opened(a, b)], columns=["parameter", "A", "B"], dtype=object)


def _opened(a: Side, b: Side) -> list[dict[str, Any]]:
    """Arms with other connections although the same were asked for: in older runs each node had as many."""
    if len({run.parameters.get("connections") for run in (*a, *b)}) > 1:
        return []
    first, second = (
        {
            block.arm: sum(block.connections.values())
            for run in side
            for block in run.blocks
            if isinstance(block, LoadBlock)
        }
        for side in (a, b)
    )
    return [
        {"parameter": f"connections of {arm}", "A": first[arm], "B": second[arm]}
        for arm in first
        if arm in second and first[arm] != second[arm]
    ]


def mixed(a: Side, b: Side) -> list[str]:
    """The parameters in which runs of one side differ among themselves: that side is not one thing measured often."""
    return [
        name
        for name in parameters(a, b)["parameter"]
        if name != "seed" and any(len({_asked(run, name) for run in side}) > 1 for side in (a, b))
    ] + [found.thing for found in servers.differences(a, b) if len(found.a) > 1 or len(found.b) > 1]


@of_sides
def together(frame_of: Callable[[Run], pd.DataFrame], a: Side, b: Side) -> pd.DataFrame:
    """The same frame over time of all runs, the runs of a side joined end to end, distinguished by the column run: A or
    B.

    `frame_of` gives workload, arm, round and second, as `per_second` and `resources` do; of one run a side it may give
    any frame.
    """
    frames = []
    for name, side in (("A", a), ("B", b)):
        ends: dict[tuple[str, str], float] = {}
        rounds = 0
        for run in side:
            frame = frame_of(run)
            if "second" not in frame and len(side) == 1:
                frames.append(frame.assign(run=name))
                continue
            begins = [ends.get(key, 0.0) for key in zip(frame["workload"], frame["arm"], strict=True)]
            frames.append(frame.assign(second=frame["second"] + begins, round=frame["round"] + rounds, run=name))
            for workload, arm, blocks in groups(run):
                ends[workload, arm] = ends.get((workload, arm), 0.0) + sum(block.measured_s for block in blocks)
            rounds += 1 + max(block.facts.round for _, _, blocks in groups(run) for block in blocks)
    return pd.concat(frames, ignore_index=True)


def latencies(a: Side, b: Side) -> pd.DataFrame:
    """`frames.ecdf` of each side, all its runs pooled, distinguished by the column run: "A" or "B"."""
    found = [
        distribution([block for run in blocks for block in run]).assign(workload=key[0], arm=key[1], run=name)
        for name, side in (("A", a), ("B", b))
        for key, blocks in _by_arm(side).items()
        if any(block.right for run in blocks for block in run)
    ]
    return pd.concat(found, ignore_index=True)


@of_sides
def comparable(a: Side, b: Side) -> None:
    """Refuse sides that cannot be compared: empty ones, one run twice among several, by its id or as a copy in another
    folder, runs of different experiments, or with nothing in common. Raises BadInput, and RunUnreadable if their
    experiment is not one of `COMPARABLE`."""
    every = [*a, *b]
    if not a or not b:
        raise BadInput("a comparison needs a run on each side: name at least one for A and one for B")
    problems = [problem for one, other in itertools.combinations(every, 2) if (problem := one_run(one, other))]
    if problems and len(every) > 2:  # a run beside itself shows nothing, and misleads nobody
        raise BadInput(problems, subject="comparison")
    for other in every[1:]:
        if other.experiment != every[0].experiment:
            raise BadInput(
                f"{every[0].id} and {other.id} are runs of different experiments; only runs of the same one compare"
            )
    if (kind := every[0].experiment) in BLOCKS and kind not in COMPARABLE:
        raise RunUnreadable(
            f"runs of {kind} cannot be compared. A comparison is of throughput and latency, which these experiments "
            f"measure: {', '.join(COMPARABLE)}"
        )
    if not _common(every):
        raise BadInput(f"{', '.join(run.id for run in every)} have no workload and arm in common")


def one_run(one: Run, other: Run) -> str | None:
    """Why the two are one run; None if they are two. A copy began at the same moment, and its tables are the same."""
    if one.path == other.path:
        return f"{one.id} is named twice; a run cannot differ from itself"
    same = one.record.epoch == other.record.epoch or (one.record.digests and one.record.digests == other.record.digests)
    if not same:
        return None
    return f"{one.path} and {other.path} are copies of one run, begun at {one.record.epoch.utc}; name one of them"
