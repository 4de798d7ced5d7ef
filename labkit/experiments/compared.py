"""Two runs of any experiment, or two sets of runs, as one frame of changes."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd

from labkit.analysis.frames import any_blocks
from labkit.analysis.frames.recorded import groups
from labkit.analysis.frames.requests import figures
from labkit.analysis.statistics import intervals
from labkit.analysis.statistics.compare import METRICS, one_run
from labkit.checkers import evidence
from labkit.errors import BadInput
from labkit.run.finding import open_run
from labkit.run.schema import LoadBlock
from labkit.run.store import Run

if TYPE_CHECKING:

    class ByMetric(pd.DataFrame):
        """pandas' stubs take `.loc[metric, column]` for one value; here it has one for each workload and arm."""

        @property
        def loc(self) -> Any: ...

else:
    ByMetric = pd.DataFrame

Given = Run | str | Path
Key = tuple[str, str]
"""A workload and an arm."""
_METRICS = (*METRICS, "rto_ms", "lost", "losing", "crashes")
_SAME = (("p50_ms", "read_p50_ms"), ("p50_ms", "commit_p50_ms"), ("rto_ms", "rto_p50_ms"))
"""A metric, and what some experiments call it; the first that a table has counts."""


def compare(before: Given | Sequence[Given], after: Given | Sequence[Given]) -> ByMetric:
    """How the figures of `run.table()` changed. Each side is a run or its name, or several runs of one set-up.

        assert labkit.compare(before, after).loc["p99_ms", "relative_high"].max() < 0.1

    One row per metric, workload and arm that both sides have; the index is the metric: requests_per_s, p99_ms, rto_ms,
    lost and others. Sides with one arm each, as failovers have, are compared even if the arms differ.

    workload, arm: str. before, after: float, in the metric's unit; of several runs their geometric mean, or their mean
    if one is 0. difference: after less before. relative: float, after ÷ before − 1. relative_low, relative_high: its
    95 % interval. unit: str, what the interval rests on; n: int, how many of these the smaller side has.

    With three runs a side the unit is "run". With fewer it is "round", which is a round or a trial: the interval then
    leaves out the noise between runs, and is too narrow on a busy machine. With fewer than three of those, or a figure
    that is 0, no change is ruled out: the interval is -1 to inf, and an assertion on it fails.

    Raises BadInput for runs of different experiments, with nothing in common or with nothing measured.
    """
    sides = [_runs(before), _runs(after)]
    _check(*sides)
    tables = [pd.concat([_table(run) for run in side]) for side in sides]
    by_run = min(map(len, sides)) >= intervals.FEWEST
    units = tables if by_run else [pd.concat([_rounds(run) for run in side]) for side in sides]
    metrics = [name for name in _METRICS if all(name in table and table[name].notna().any() for table in tables)]
    rows = [
        {"metric": metric, "workload": keys[0][0], "arm": " → ".join(dict.fromkeys(arm for _, arm in keys))}
        | _change(_values(tables, keys, metric), _values(units, keys, metric))
        | {"unit": "run" if by_run else "round"}
        for metric, keys in itertools.product(metrics, _pairs(sides, tables))
    ]
    return ByMetric(rows).set_index("metric")


def _runs(given: Given | Sequence[Given]) -> list[Run]:
    several = [given] if isinstance(given, Given) else given
    return [each if isinstance(each, Run) else open_run(each) for each in several]


def _check(before: Sequence[Run], after: Sequence[Run]) -> None:
    every = [*before, *after]
    problems = [f"{name} names no run" for name, side in (("before", before), ("after", after)) if not side]
    if len(kinds := dict.fromkeys(run.experiment for run in every)) > 1:
        problems.append(f"these are runs of {' and '.join(kinds)}; only runs of the same experiment compare")
    problems += [nothing.reason for run in every if (nothing := evidence.nothing_finished(run))]
    if len(every) > 2:  # a run that counts twice would narrow the interval
        problems += [twice for pair in itertools.combinations(every, 2) if (twice := one_run(*pair))]
    if problems:
        raise BadInput(problems, subject="comparison")


def _table(run: Run) -> pd.DataFrame:
    table = run.table()
    return table.assign(**{metric: table[column] for metric, column in reversed(_SAME) if column in table})


def _rounds(run: Run) -> pd.DataFrame:
    """What `run.table()` sums up, a row for each repetition."""
    if not isinstance(run.blocks[0], LoadBlock):
        blocks = any_blocks.blocks(run)
        return blocks[blocks["phase"].isin(blocks["phase"].head(1))]  # the table has the first scenario alone
    rows = [
        {"workload": workload, "arm": arm} | figures([block for block in blocks if block.facts.round == number])
        for workload, arm, blocks in groups(run)
        for number in {block.facts.round for block in blocks}
        if run.record.found_per_s is None  # the trials of a search are at different rates
    ]
    return pd.DataFrame(rows, columns=["workload", "arm", *METRICS])


def _pairs(sides: Sequence[Sequence[Run]], tables: Sequence[pd.DataFrame]) -> list[tuple[Key, Key]]:
    """What is compared with what. Raises BadInput if there is nothing."""
    first, second = (list(dict.fromkeys(zip(table["workload"], table["arm"], strict=True))) for table in tables)
    if len(first) == len(second) == 1 and first[0][0] == second[0][0]:
        return [(first[0], second[0])]
    if common := [(key, key) for key in first if key in second]:
        return common
    raise BadInput(f"{', '.join(run.id for side in sides for run in side)} have no workload and arm in common")


def _values(frames: Sequence[pd.DataFrame], keys: tuple[Key, Key], metric: str) -> list[intervals.Vector]:
    """The values of a metric on each side; NaN for those that are not known."""
    found: list[intervals.Vector] = []
    for frame, (workload, arm) in zip(frames, keys, strict=True):
        mine = frame[(frame["workload"] == workload) & (frame["arm"] == arm)]
        found.append(np.asarray(mine.reindex(columns=[metric])[metric].astype(float), np.float64))
    return found


def _change(values: Sequence[intervals.Vector], units: Sequence[intervals.Vector]) -> dict[str, Any]:
    before, after = map(_typical, values)
    with np.errstate(divide="ignore", invalid="ignore"):
        relative = 0.0 if before == after else float(np.divide(after, before)) - 1
    n = min(map(len, units))
    _, low, high = map(float, intervals.ratio(*units)) if n >= intervals.FEWEST else (np.nan,) * 3
    # Not NaN, which `max` passes over: an arm without an interval would pass any assertion.
    known = not np.isnan([low, high, relative]).any()
    return {
        "before": before,
        "after": after,
        "difference": after - before,
        "relative": relative,
        # A pooled percentile may lie outside the interval of the typical round.
        "relative_low": min(low - 1, relative) if known else -1.0,
        "relative_high": max(high - 1, relative) if known else np.inf,
        "n": n,
    }


def _typical(values: intervals.Vector) -> float:
    return float(np.exp(np.log(values).mean()) if len(values) > 1 and (values > 0).all() else values.mean())
