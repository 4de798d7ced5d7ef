"""A load over time: every metric, with the arms or two runs next to each other on one scale."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit.analysis import frames
from labkit.analysis.charts.markup import TONES, Chart, Tone, arm_tones
from labkit.analysis.charts.metrics import METRICS, OVERVIEW, Metric
from labkit.analysis.charts.panels import Overview, Panels, Views
from labkit.analysis.charts.plot import Plot, Series, Shape
from labkit.analysis.charts.scales import Axis
from labkit.analysis.frames import recorded, searches, service
from labkit.analysis.frames.per_run_cache import once_a_run
from labkit.analysis.statistics import compare
from labkit.analysis.words import arm_words
from labkit.errors import BadInput
from labkit.results.schema import IMPORTED, LoadBlock
from labkit.results.store import Run

Values = npt.NDArray[np.float64]
Place = tuple[str, str]  # of a plot: its row and its column
Lines = dict[Place, dict[str, tuple[Values, Values]]]

MOST_POINTS = 300
"""Of one line."""
_MOST_DIVIDERS = 30
_GAP = 3.5  # usual steps without a value, from which on a line is broken
_TIME, _LATENCY = Axis("measured time, the rounds end to end", "s"), Axis("latency (logarithmic)", "ms", log=True)
_CONTINUOUS_TIME = Axis("time under load", "s")
_SHAPES: tuple[Shape, ...] = ("line", "dashed", "dotted")
_NO_SERVERS: dict[str, tuple[Tone, Shape]] = {
    "host": ("blue", "line"),
    "service": ("yellow", "line"),
    "generator": ("purple", "line"),
    "lab": ("grey", "dotted"),
    "kernel": ("grey", "dashed"),
    "docker-proxy": ("sky", "dotted"),
}
per_second = once_a_run(frames.per_second)


def over_time(
    run: Run | Sequence[Run],
    other: Run | Sequence[Run] = (),
    *,
    arms: Collection[str] = (),
    metrics: Collection[str] = (),
) -> Views:
    """Every metric of a load over time, with a button for each: a row per workload, the arms next to each other.

    With `other`, two runs (or two lists of runs) stand next to each other, with a row per workload and arm. `arms`
    leaves out all other arms. `metrics` shows only these, without buttons: ("throughput", "latency"). A metric that
    was not measured, or is zero throughout, is one line of text. Raises BadInput for an unknown metric.
    """
    known = [metric.name for metric in METRICS]
    if unknown := [name for name in metrics if name not in known]:
        raise BadInput(f"unknown metric {unknown[0]!r}; there are: {', '.join(known)}")
    a, b = ([side] if isinstance(side, Run) else list(side) for side in (run, other))
    load = _Load(a, b, arms)
    if not load.columns:
        return Views("Over time", {}, ["No load was measured over time."])
    views: dict[str, Panels] = {}
    nothing: dict[str, list[str]] = {}
    for metric in (each for each in METRICS if not metrics or each.name in metrics):
        lines, lacking = load.lines(metric), load.lacking(metric)
        values = np.concatenate([[], *(y for plot in lines.values() for _, y in plot.values())])
        if np.nan_to_num(values).any():
            views[metric.name] = _panels(load, metric, lines, _gaps(lacking, lines))
        elif np.isfinite(values).any():
            said = "; ".join(filter(None, ("0 throughout", _gaps(lacking, lines))))
            nothing.setdefault(said, []).append(metric.title)
        elif load.driven and (lacking or not metric.optional):
            reasons = "; ".join(lacking) or "the run holds no values"
            nothing.setdefault(f"not measured ({reasons})", []).append(metric.title)
    below = [f"{' · '.join(titles)}: {said}." for said, titles in nothing.items()]
    return Views("Over time", views, below, choose=not metrics)


def overview(run: Run) -> Chart:
    """Draw the main metrics of a load: a figure per workload, with a row per metric and a column per arm.

    Resources are drawn per server, also where they are zero throughout. A missing metric is named, with the reason.
    """
    load = _Load([run], [], ())
    roles = {node.name: f"{node.name} ({node.role})" if node.role else node.name for node in run.record.nodes}
    rows: dict[str, list[Panels]] = {workload: [] for workload in load.rows}
    missing: dict[str, list[str]] = {}
    for metric in OVERVIEW:
        lines, lacking = load.lines(metric), load.lacking(metric)
        if metric.frame == "resources" and metric.nodes == "servers":
            lines = {place: {n: line for n, line in plot.items() if n in roles} for place, plot in lines.items()}
            lacking = {why: [n for n in nodes if n in roles] for why, nodes in lacking.items() if roles.keys() & nodes}
        if any(lines.values()):
            panels = _panels(load, metric, lines, _gaps(lacking, lines), roles)
            for workload, plots in panels.rows.items():
                rows[workload].append(replace(panels, rows={workload: plots}))
        elif load.driven and (run.record.provider == "docker" or not metric.optional):
            missing.setdefault("; ".join(lacking) or "the run holds no values", []).append(metric.title)
    below = [f"{' · '.join(titles)}: not measured ({why})." for why, titles in missing.items()]
    figures = {workload: Overview(searches.label(run, workload), panels) for workload, panels in rows.items() if panels}
    return Views("Over time", figures, below, choose=False)


def has_time(run: Run) -> bool:
    """Whether a run has a load whose single requests were recorded."""
    return any(block.reported is None for block in _loads(run))


def _loads(run: Run) -> list[LoadBlock]:
    return recorded.counted(run) if any(isinstance(block, LoadBlock) for block in run.blocks) else []


class _Load:
    """The frames of one run or of two sides, each read when it is first needed, with the place of every row."""

    def __init__(self, a: Sequence[Run], b: Sequence[Run], arms: Collection[str]) -> None:
        self._a, self._b = a, b
        self.driven = any(each.experiment != IMPORTED for each in (*a, *b))
        if len(a) > 1 and not b:
            raise BadInput("over_time takes one run, or two sides to compare")
        sides = [("A", a), ("B", b)]
        blocks = [(side, block) for side, runs in sides for run in runs for block in _loads(run)]
        self._places = {
            (block.workload, block.arm, side): (f"{block.workload}, {arm_words(block.arm)}", side)
            if b
            else (block.workload, block.arm)
            for side, block in blocks
            if not arms or block.arm in arms
        }
        self.rows = list(dict.fromkeys(row for row, _ in self._places.values()))
        self.columns = list(dict.fromkeys(column for _, column in self._places.values()))
        self.measured = set(self._places.values())
        self.dividers: dict[Place, list[float]] = {place: [] for place in self.measured}
        for side, block in blocks:
            if place := self._places.get((block.workload, block.arm, side)):
                ends = self.dividers[place]
                ends.append((ends[-1] if ends else 0.0) + block.measured_s)

    def _frame(self, frame_of: Callable[[Run], pd.DataFrame]) -> pd.DataFrame:
        return compare.together(frame_of, self._a, self._b) if self._b else frame_of(self._a[0]).assign(run="A")

    @cached_property
    def _seconds(self) -> pd.DataFrame:
        return self._frame(per_second)

    @cached_property
    def _usage(self) -> pd.DataFrame:
        return self._frame(_resources)

    @cached_property
    def _missing(self) -> pd.DataFrame:
        return pd.concat([frames.not_measured(run) for run in (*self._a, *self._b)])

    def lacking(self, metric: Metric) -> dict[str, list[str]]:
        """Why a metric was not measured, with the nodes of each reason."""
        if metric.frame != "resources":
            return {}
        rows = _of(self._missing, metric)
        return {str(why): list(dict.fromkeys(mine["node"])) for why, mine in rows.groupby("reason", sort=False)}

    def lines(self, metric: Metric) -> Lines:
        """The x and y of every line of a metric, by its plot and its name."""
        found: Lines = {}
        frame, x = self._long(metric), "latency_ms" if metric.frame == "ecdf" else "second"
        xs, ys = frame[x].to_numpy(float), frame["value"].to_numpy(float) / metric.per
        groups: Any = frame.groupby(["workload", "arm", "run", "line"], sort=False).indices
        for (workload, arm, side, line), rows in groups.items():
            if place := self._places.get((workload, arm, side)):
                ordered = rows[np.argsort(xs[rows], kind="stable")]
                found.setdefault(place, {})[line] = xs[ordered], ys[ordered]
        return found

    def _long(self, metric: Metric) -> pd.DataFrame:
        """With a row for each point: the name of its line, and its value."""
        named = dict(zip(metric.columns, metric.lines or itertools.repeat(""), strict=False))
        if metric.frame == "ecdf":
            frame = self._latencies()
            # A few very fast requests would squeeze all others into a corner.
            return frame.assign(line="", value=100 * frame["share"])[frame["share"] >= 0.002]
        if metric.frame == "per_second":
            return pd.concat([self._seconds.assign(line=line, value=self._seconds[c]) for c, line in named.items()])
        rows = _of(self._usage, metric)
        rows = rows.assign(line=rows["metric"].map(named) if metric.lines else rows["node"])
        # The gauges of one sample have the same time.
        keys = ["workload", "arm", "run", "line", "second"]
        return rows.groupby(keys, sort=False)["value"].sum().reset_index() if len(named) > 1 else rows

    def _latencies(self) -> pd.DataFrame:
        answered = any(block.right for run in (*self._a, *self._b) for block in recorded.measured(run))
        return compare.latencies(self._a, self._b) if self._b and answered else frames.ecdf(self._a[0]).assign(run="A")


def _resources(run: Run) -> pd.DataFrame:
    usage = frames.resources(run)
    pooled = (usage["metric"] == "pool_acquires_per_s").any()
    return pd.concat([usage, service.acquire_times(usage)], ignore_index=True) if pooled else usage


def _of(frame: pd.DataFrame, metric: Metric) -> pd.DataFrame:
    return frame[frame["metric"].isin(metric.columns) & ((frame["node"] == "host") == (metric.nodes == "host"))]


def _gaps(lacking: dict[str, list[str]], lines: Lines) -> str:
    """Which nodes have no line, and why."""
    drawn = {name for plot in lines.values() for name in plot}
    absent = {why: [node for node in nodes if node not in drawn] for why, nodes in lacking.items()}
    return "; ".join(f"{', '.join(nodes)} not measured ({why})" for why, nodes in absent.items() if nodes)


def _panels(load: _Load, metric: Metric, lines: Lines, note: str, labels: Mapping[str, str] | None = None) -> Panels:
    named = {name for plot in lines.values() for name in plot}
    order = list(metric.lines) or sorted(named, key=lambda name: (name in _NO_SERVERS, len(name), name))
    tones = arm_tones(load.columns)
    timed = metric.frame != "ecdf"

    def series(name: str, column: str, x: Values, y: Values) -> Series:
        place = order.index(name)
        tone, shape = _NO_SERVERS.get(name) or (
            TONES[place % len(TONES)] if name else tones[column],
            _SHAPES[place % 3],
        )
        x, y = thinned(*_broken(x, y)) if timed else (x, y)
        return Series(
            (labels or {}).get(name, name), x.tolist(), y.tolist(), tone, "dots" if np.isfinite(y).sum() == 1 else shape
        )

    def plot(row: str, column: str) -> Plot:
        mine, ends = lines.get((row, column), {}), load.dividers[row, column][:-1]
        has_rounds = any(len(each) > 1 for each in load.dividers.values())
        return Plot(
            arm_words(column),
            [series(name, column, *mine[name]) for name in order if name in mine],
            (_TIME if has_rounds else _CONTINUOUS_TIME) if timed else _LATENCY,
            Axis(unit=metric.unit),
            height=6,
            dividers=ends if timed and len(ends) <= _MOST_DIVIDERS else (),
        )

    rows = {row: [plot(row, column) for column in load.columns if (row, column) in load.measured] for row in load.rows}
    hint = f"{metric.hint} {metric.of_servers * load.driven}".rstrip()
    return Panels(", ".join(filter(None, (metric.title, metric.unit))), rows, hint, note)


def _broken(x: Values, y: Values) -> tuple[Values, Values]:
    """With NaN where values are missing, so that no line is drawn there."""
    steps = np.diff(x)
    gaps = np.flatnonzero(steps > _GAP * np.median(steps)) + 1 if len(steps) else np.empty(0, int)
    return np.insert(x, gaps, x[gaps]), np.insert(y, gaps, np.nan)


def thinned(x: Values, y: Values) -> tuple[Values, Values]:
    """About `MOST_POINTS` at most: of each span the lowest and the highest, so that peaks, dips and gaps stay."""
    if len(x) <= MOST_POINTS:
        return x, y
    kept: set[int] = set()
    for span in np.array_split(np.arange(len(x)), MOST_POINTS // 2):
        known = span[np.isfinite(y[span])]
        kept.update(span[np.isnan(y[span])][:1])
        kept.update(known[[y[known].argmin(), y[known].argmax()]] if len(known) else ())
    return x[sorted(kept)], y[sorted(kept)]
