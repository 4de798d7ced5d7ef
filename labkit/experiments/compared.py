"""Two runs of any experiment, or two sets of runs, as one frame of changes."""

from __future__ import annotations

import inspect
import itertools
import traceback
import warnings
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd

from labkit.analysis.frames import any_blocks, disturbed_blocks
from labkit.analysis.frames.recorded import groups
from labkit.analysis.frames.requests import figures
from labkit.analysis.frames.rows import grouped
from labkit.analysis.statistics import intervals
from labkit.analysis.statistics.compare import METRICS, one_run
from labkit.errors import BadInput
from labkit.experiments.asked import losses
from labkit.results.checkers import evidence
from labkit.results.finding import Given, as_runs
from labkit.results.schema import LoadBlock
from labkit.results.store import Run

if TYPE_CHECKING:

    class ByMetric(pd.DataFrame):
        """pandas' stubs take `.loc[metric, column]` for one value; here it has one for each workload and arm."""

        @property
        def loc(self) -> Any: ...

else:
    ByMetric = pd.DataFrame

Key = tuple[str, str, float]
"""A workload, an arm, and the users of a sweep's step, else 0."""
_METRICS = (*METRICS, "rto_ms", "lost", "losing", "crashes")
_SAME = (("p50_ms", "read_p50_ms"), ("p50_ms", "commit_p50_ms"), ("rto_ms", "rto_p50_ms"))
"""A metric, and what some experiments call it; the first that a table has counts."""


def compare(before: Given | Sequence[Given], after: Given | Sequence[Given]) -> ByMetric:
    """How the figures of `run.table()` changed. A side is a run, its name, several runs, or their label.

        assert labkit.compare(before, after).loc["p99_ms", "relative_high"].max() < 0.1

    One row per metric, workload and arm that both sides have; the index is the metric: requests_per_s, p99_ms, rto_ms,
    lost and others. Sides with one arm each, as failovers have, are compared even if the arms differ. Otherwise a
    warning names the arms that a run lacks. A sweep has a row for each step, and the column vus.

    workload, arm: str. before, after: float, in the metric's unit; of several runs their geometric mean, or their mean
    if one is 0. difference: after − before. relative: float, after ÷ before − 1. relative_low, relative_high: its
    limits. unit: str, what they rest on; n: int, how many of these the smaller side has.

    With three runs a side the unit is "run", and the limits are a 95 % interval. With fewer it is "round", which is a
    round or a trial, and a warning says that the limits leave out the noise between runs. The limits are -1 and inf, so
    that an assertion on them fails, where a side has fewer than three units, the units are rounds and a run was
    disturbed, or a figure is 0.

    Raises BadInput if the runs are of different experiments, have nothing in common, are incomplete or are not valid. A
    run that lost rows is compared even if it is not valid; the limits are then -1 and inf.
    """
    sides = [as_runs(before), as_runs(after)]
    _check(*sides)
    every = [run for side in sides for run in side]
    of_runs = [[_table(run) for run in side] for side in sides]
    tables = [pd.concat(side) for side in of_runs]
    pairs = _pairs(sides, tables)
    by_run = min(map(len, sides)) >= intervals.FEWEST
    units = tables if by_run else [pd.concat([_rounds(run) for run in side]) for side in sides]
    unfit = _unfit(every, by_run)
    for doubt in (*_left_out(sides, of_runs, pairs), *_doubt(unfit, by_run)):
        warnings.warn(doubt, stacklevel=_caller())
    metrics = [name for name in _METRICS if all(name in table and table[name].notna().any() for table in tables)]
    loads = [block for run in every for block in run.blocks if isinstance(block, LoadBlock) and not by_run]
    factor = max((block.widening for block in loads), default=1.0)
    rows = [
        {"metric": metric, "workload": keys[0][0], "arm": " → ".join(dict.fromkeys(key[1] for key in keys))}
        | ({"vus": keys[0][2]} if any_blocks.is_sweep(every[0]) else {})
        | _change(_values(tables, keys, metric), _values(units, keys, metric), factor, trusted=not unfit)
        | {"unit": "run" if by_run else "round"}
        for metric, keys in itertools.product(metrics, pairs)
    ]
    return ByMetric(rows).set_index("metric")


def _caller() -> int:
    """The `stacklevel` of whoever called `compare`: `labkit.compare` is a module that passes the call on."""
    names = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return next((level for level, name in enumerate(names) if not name.startswith("labkit.")), 1)


def _check(before: Sequence[Run], after: Sequence[Run]) -> None:
    every = [*before, *after]
    problems = [f"{name} names no run" for name, side in (("before", before), ("after", after)) if not side]
    if len(kinds := dict.fromkeys(run.experiment for run in every)) > 1:
        problems.append(f"these are runs of {' and '.join(kinds)}; only runs of the same experiment compare")
    problems += dict.fromkeys(why for run in every if (why := _refused(run)))
    if len(every) > 2:  # a run that counts twice would narrow the interval
        problems += [twice for pair in itertools.combinations(every, 2) if (twice := one_run(*pair))]
    if problems:
        raise BadInput(problems, subject="comparison")


def _refused(run: Run) -> str | None:
    if nothing := evidence.nothing_finished(run):
        return nothing.reason
    if missing := evidence.problems(run):
        return f"{run.id} is not complete: {'; '.join(missing)}"
    if run.answer.problems and not losses(run):
        return f"{run.id} is not valid: {'; '.join(run.answer.problems)}"
    return None


def _unfit(runs: Sequence[Run], by_run: bool) -> list[str]:
    """Why these runs give no limits; empty if they can."""
    found = [f"{run.id} is not valid" for run in runs if run.answer.problems]
    found += [f"other programs disturbed {run.id}" for run in runs if not by_run and disturbed_blocks(run)]
    return list(dict.fromkeys(found))


def _doubt(unfit: Sequence[str], by_run: bool) -> list[str]:
    if unfit:
        helps = "" if by_run else "; a 95 % interval takes three valid runs a side"
        return [f"No change is ruled out, as {' and '.join(unfit)}{helps}."]
    few = "With fewer than three runs a side the limits leave out the noise between runs, and are no 95 % interval."
    return [] if by_run else [few]


def _left_out(
    sides: Sequence[Sequence[Run]], tables: Sequence[Sequence[pd.DataFrame]], pairs: Sequence[tuple[Key, Key]]
) -> Iterator[str]:
    """For each run that lacks what another one has, a sentence."""
    every = dict.fromkeys(key for side in tables for table in side for key in _keys(table))
    if len(every) == 2 and pairs[0][0] != pairs[0][1]:
        return
    for run, table in zip(itertools.chain(*sides), itertools.chain(*tables), strict=True):
        if lacks := [key for key in every if key not in _keys(table)]:
            named = [f"{workload}, {arm}" + (f", vus {vus:g}" if vus else "") for workload, arm, vus in lacks]
            yield f"{run.id} is not compared in what it lacks: {'; '.join(named)}."


def _keys(table: pd.DataFrame) -> list[Key]:
    return list(dict.fromkeys(zip(table["workload"], table["arm"], table["step"], strict=True)))


def _table(run: Run) -> pd.DataFrame:
    table = run.table()
    table["step"] = table["vus"] if any_blocks.is_sweep(run) else 0.0
    return table.assign(**{metric: table[column] for metric, column in reversed(_SAME) if column in table})


def _rounds(run: Run) -> pd.DataFrame:
    """What `run.table()` sums up, a row for each repetition."""
    if not isinstance(run.blocks[0], LoadBlock):
        blocks = any_blocks.blocks(run).assign(step=0.0)
        return blocks[blocks["phase"].isin(blocks["phase"].head(1))]  # the table has the first scenario alone
    in_steps = any_blocks.is_sweep(run)
    rows = [
        {"workload": workload, "arm": arm, "step": step} | figures(mine)
        for workload, arm, blocks in groups(run)
        for (step, _), mine in grouped(blocks, lambda b: (b.facts.vus if in_steps else 0.0, b.facts.round)).items()
        if run.record.found_per_s is None  # the trials of a search are at different rates
    ]
    return pd.DataFrame(rows, columns=["workload", "arm", "step", *METRICS])


def _pairs(sides: Sequence[Sequence[Run]], tables: Sequence[pd.DataFrame]) -> list[tuple[Key, Key]]:
    """What is compared with what. Raises BadInput if there is nothing."""
    first, second = map(_keys, tables)
    if len(first) == len(second) == 1 and first[0][::2] == second[0][::2]:
        return [(first[0], second[0])]
    if common := [(key, key) for key in first if key in second]:
        return common
    raise BadInput(f"{', '.join(run.id for side in sides for run in side)} have no workload and arm in common")


def _values(frames: Sequence[pd.DataFrame], keys: tuple[Key, Key], metric: str) -> list[intervals.Vector]:
    """The values of a metric on each side; NaN for those that are not known."""
    found: list[intervals.Vector] = []
    for frame, (workload, arm, step) in zip(frames, keys, strict=True):
        mine = frame[(frame["workload"] == workload) & (frame["arm"] == arm) & (frame["step"] == step)]
        found.append(np.asarray(mine.reindex(columns=[metric])[metric].astype(float), np.float64))
    return found


def _change(
    values: Sequence[intervals.Vector], units: Sequence[intervals.Vector], factor: float, *, trusted: bool
) -> dict[str, Any]:
    before, after = map(_typical, values)
    with np.errstate(divide="ignore", invalid="ignore"):
        relative = 0.0 if before == after else float(np.divide(after, before)) - 1
    n = min(map(len, units))
    limits = intervals.widened(intervals.ratio(*units), factor) if n >= intervals.FEWEST else (np.nan,) * 3
    _, low, high = map(float, limits)
    # Not NaN, which `max` passes over: an arm without an interval would pass any assertion.
    known = trusted and not np.isnan([low, high, relative]).any()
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
