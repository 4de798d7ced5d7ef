"""A run from anybody's DataFrame of requests."""

from __future__ import annotations

import contextlib
from collections.abc import Hashable, Sequence
from datetime import timedelta
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import pandas as pd
from pandas.api import types

from labkit.errors import BadInput
from labkit.experiments.imported import keeping, recording
from labkit.experiments.imported.recording import ONLY_SIDE, SECOND_NS, UNKNOWN_NS, WHOLE, Recording, as_name
from labkit.results import labels
from labkit.results.schema import UNEXPLAINED
from labkit.results.store import Run

Unit = Literal["s", "ms", "us", "ns"]
Nanoseconds = npt.NDArray[np.int64]
_NS = {"s": SECOND_NS, "ms": 1_000_000, "us": 1000, "ns": 1}
_USUAL = {
    "time": ("time", "timestamp", "start", "second", *(f"{name}_{unit}" for name in ("time", "start") for unit in _NS)),
    "latency": ("latency", *(f"latency_{unit}" for unit in _NS)),
    "side": ("side", "arm"),
    "round": ("round",),
    "workload": ("workload",),
    "ok": ("ok", "success", "outcome"),
}
_OUTCOMES = dict.fromkeys(("true", "1", "1.0", "ok", "ok-with-warning", "yes", "success"), True)
_OUTCOMES |= dict.fromkeys(("false", "0", "0.0", "fail", "failed", "unknown", "no", "error"), False)
_FEWEST_IN_A_TURN = 10
_MOST_NS = 2**62
_UNIX_S = (1e9, 2.5e9)  # 2001 to 2049
_LONGEST_NS = 20 * 86_400 * SECOND_NS


def from_requests(
    frame: pd.DataFrame,
    *,
    time: Hashable = None,
    latency: Hashable = None,
    side: Hashable = None,
    round: Hashable = None,
    workload: Hashable = None,
    ok: Hashable = None,
    unit: Unit | None = None,
    time_unit: Unit | None = None,
    time_is: Literal["start", "end"] = "start",
    baseline: object = None,
    warmup_s: float = 0.0,
    label: str = "",
    note: str = "",
) -> Run:
    """Make a run of a table with one row per request, whoever measured them. It is kept among your other runs.

        run = labkit.from_requests(frame, time="sent", latency="took", unit="ms", side="version")

    The first six arguments name columns. A column that has the name of its argument need not be given.

    Args:
        time: when a request began, or ended if `time_is` says so: dates, timedeltas, Unix times, or numbers whose
            unit is `time_unit` or ends the name: `time_ms`. Other numbers are seconds, unless `unit` is another.
        latency: timedeltas, or numbers whose unit is `unit` or ends the name: `latency_ms`. A failure needs none.
        side: what is compared. Each side is held against `baseline`, by default the first of ordered categories,
            else the side that had the first turn, else that of the first row.
        round: separate repetitions. Without it, sides that took turns have a round for each turn. A side with fewer
            than three rounds is cut into pieces, and its ranges are widened, as pieces are not independent.
        workload: kinds of requests, each with its own figures.
        ok: whether it succeeded. Without it, errors are unknown.
        warmup_s: so many seconds at the beginning of each round are left out.
        label, note: what the run is called, and what you want to remember of it.

    Raises BadInput with all that is wrong.
    """
    if not isinstance(frame, pd.DataFrame):
        raise BadInput(f"from_requests takes a pandas DataFrame, not a {type(frame).__name__}")
    if frame.empty:
        raise BadInput("the table has no requests")
    recording.check_size(len(frame), "the table")
    table = _Columns(frame, time=time, latency=latency, side=side, round=round, workload=workload, ok=ok)
    table.problems += labels.problems(label, note)
    if time_is not in ("start", "end"):
        table.problems.append(f"time_is: {time_is!r} is neither 'start' nor 'end'")
    right = table.outcomes()
    time_ns, latency_ns = table.times(time_unit, unit), table.latencies(unit, right)
    sides, workloads, rounds = table.names("side", ONLY_SIDE), table.names("workload", WHOLE), table.rounds()
    tick_ns = recording.coarse_tick_ns(time_ns)
    turns = _turns(sides, time_ns, tick_ns)
    order = table.order(sides if turns is None else sides.take(np.argsort(time_ns, kind="stable")))
    if baseline is not None and as_name(baseline) not in order:
        table.problems.append(f"baseline: there is no side {baseline!r}; there are: {_some(order)}")
    if table.problems:
        raise BadInput(table.problems, subject="table")
    keeping.check_counts(len(order), len(workloads.categories), 1)
    if rounds is None:
        rounds = np.zeros(len(frame), np.int64) if turns is None else turns
    # Of a start that is known to a second, that second tells more about the rate than an end computed from it.
    end_ns = time_ns + (tick_ns // 2 if tick_ns else latency_ns.clip(min=0) * (time_is == "start"))
    state = pd.Categorical.from_codes((~right).astype(int), pd.Index(["", UNEXPLAINED]))
    groups = recording.requests(end_ns, latency_ns, workload=workloads, state=state).groupby(
        [sides, rounds], observed=True
    )
    keeping.check_counts(len(order), len(workloads.categories), groups.ngroups)
    found: dict[str, dict[int, Recording]] = {name: {} for name in sorted(order, key=lambda n: n != as_name(baseline))}
    key: Any
    for key, rows in groups:
        found[key[0]][int(key[1])] = Recording(rows, tick_ns=tick_ns, errors_recorded="ok" in table.found)
    with labels.given(label, note):
        return keeping.keep(found, "table", warmup_s)


def _turns(sides: pd.Categorical[str], time_ns: Nanoseconds, tick_ns: int) -> npt.NDArray[np.int64] | None:
    """The round of each request: which turn of its side it was. None if the sides did not take turns."""
    arrives = np.zeros(len(time_ns), bool)
    if tick_ns:  # within a step of the clock, the side that was there in the step before comes first
        now, before = (pd.MultiIndex.from_arrays([sides.codes, time_ns - ago]) for ago in (0, tick_ns))
        arrives = ~before.isin(now.unique())
    order = np.lexsort((arrives, time_ns))
    codes = sides.codes[order]
    begins = np.flatnonzero(np.r_[True, codes[1:] != codes[:-1]])
    lengths = np.diff(np.r_[begins, len(codes)])
    at_once = time_ns[order[begins]] == time_ns[order[begins + lengths - 1]]
    if lengths.min() < _FEWEST_IN_A_TURN or at_once.any() or len(begins) > keeping.MOST_BLOCKS // 10:
        return None
    rounds = np.zeros(len(codes), np.int64)
    rounds[order] = np.repeat(pd.Series(codes[begins]).groupby(codes[begins]).cumcount().to_numpy(), lengths)
    return rounds


def _some(names: Sequence[object]) -> str:
    return ", ".join(as_name(name)[:40] for name in names[:12]) + ", …" * (len(names) > 12)


class _Columns:
    """The columns of a frame by their roles. What cannot be read is noted in `problems`, and zeros stand for it."""

    def __init__(self, frame: pd.DataFrame, **named: Hashable) -> None:
        self.problems: list[str] = []
        self.found: dict[str, pd.Series[Any]] = {}
        self._index, self._zeros = frame.index, np.zeros(len(frame), np.int64)
        columns = [frame.iloc[:, place] for place in range(frame.shape[1])]
        for level in map(frame.index.get_level_values, range(frame.index.nlevels)):
            if level.name is not None or isinstance(level, pd.DatetimeIndex | pd.TimedeltaIndex):
                index = level.to_series(name=level.name or "time")
                columns += [index] * (index.name not in frame)
        there = _some([column.name for column in columns])
        for role, name in named.items():
            if not isinstance(name, Hashable):
                self.problems.append(f"{role}: give the name of a column, not a {type(name).__name__}")
                continue
            free = [
                each for each in columns if not any(each.name == n for n in named.values() if isinstance(n, Hashable))
            ]
            usual = [each for each in free if str(each.name).strip().lower() in _USUAL[role]]
            fits = usual if name is None else [each for each in columns if each.name == name]
            if len(fits) == 1:
                self.found[role] = fits[0]
            elif fits:
                self.problems.append(
                    f"{role}: several columns fit ({_some([f.name for f in fits])}); name one by {role}="
                )
            elif name is not None:
                self.problems.append(f"{role}: there is no column {name!r}; there are: {there}")
            elif role in ("time", "latency"):
                self.problems.append(f"{role}: name its column by {role}=; there are: {there}")

    def _refuse(self, role: str, wrong: Any, what: str) -> bool:
        """Note the rows that are wrong, if any is."""
        if not (places := np.flatnonzero(wrong)).size:
            return False
        column, more = self.found[role], f" (and {len(places) - 1:,} more rows)" * (len(places) > 1)
        value = as_name(column.iloc[places[0]])[:40]
        self.problems.append(f"{role}: {column.name!r} is {value!r} in row {self._index[places[0]]}{more}, {what}")
        return True

    def outcomes(self) -> npt.NDArray[np.bool_]:
        if "ok" not in self.found:
            return np.ones(len(self._zeros), bool)
        codes, words = pd.factorize(self.found["ok"], use_na_sentinel=False)
        meant = [_OUTCOMES.get(str(word).strip().lower()) for word in words]
        self._refuse("ok", np.array([each is None for each in meant])[codes], "which is neither true nor false")
        return np.array([each is not False for each in meant])[codes]

    def times(self, unit: str | None, of_latency: str | None) -> Nanoseconds:
        if (column := self.found.get("time")) is None:
            return self._zeros
        if not types.is_numeric_dtype(column) and column.dtype.kind not in "mM":
            numbers = pd.to_numeric(column.astype(str), errors="coerce")
            if _as_timedeltas(column):
                column = pd.to_timedelta(column, errors="coerce")
            elif numbers.isna().all():
                column = pd.to_datetime(column, errors="coerce", utc=True, format="ISO8601")
            else:
                column = numbers
        if self._refuse("time", column.isna(), "which is neither a number nor a date such as 2026-01-31 12:00:00.5"):
            return self._zeros
        if column.dtype.kind in "mM":
            with contextlib.suppress(OverflowError, ValueError):
                return np.asarray(column.dt.as_unit("ns").astype("int64"), np.int64)
            self.problems.append(f"time: {column.name!r} has dates that are centuries away")
            return self._zeros
        values = column.to_numpy(np.float64)
        typical = float(np.median(values))
        if _UNIX_S[0] < typical * (usual := unix_unit_ns(typical)) / SECOND_NS < _UNIX_S[1]:
            each_ns = self._unit_ns("time", "time_unit", unit, usual)
        else:  # A stopwatch may count in the latency's unit, and large numbers are no seconds.
            seconds = column.name == "second" or (of_latency in (None, "s") and abs(typical) < _UNIX_S[0])
            each_ns = self._unit_ns("time", "time_unit", unit, SECOND_NS if seconds else None)
        if self._refuse("time", ~(np.abs(values) * each_ns < _MOST_NS), "which is no time"):
            return self._zeros
        return column.to_numpy(np.int64) * each_ns if types.is_integer_dtype(column) else to_ns(values, each_ns)

    def latencies(self, unit: str | None, right: npt.NDArray[np.bool_]) -> Nanoseconds:
        if (column := self.found.get("latency")) is None:
            return self._zeros
        given = column.notna().to_numpy()
        if _as_timedeltas(column):
            column = pd.to_timedelta(column, errors="coerce")
        if column.dtype.kind == "m":
            values = column.dt.total_seconds().to_numpy(np.float64, na_value=np.nan) * SECOND_NS
        else:
            numbers = pd.to_numeric(column if types.is_numeric_dtype(column) else column.astype(str), errors="coerce")
            values = numbers.to_numpy(np.float64, na_value=np.nan) * self._unit_ns("latency", "unit", unit)
        known = (values >= 0) & (values < _LONGEST_NS)
        self._refuse("latency", ~known & given, "which is no latency")
        self._refuse("latency", right & ~given, "which only a failed request may be: give ok=, or drop the rows")
        return np.where(known, values, UNKNOWN_NS).round().astype(np.int64)

    def _unit_ns(self, role: str, argument: str, unit: str | None, usual: int | None = None) -> int:
        """What 1 stands for in a column of numbers: by the argument, else by its name, else `usual`."""
        name, ending = self.found[role].name, _ending(self.found[role])
        if unit is not None and unit not in _NS:
            self.problems.append(f"{argument}: {unit!r} is not among {', '.join(_NS)}")
        elif unit is not None and ending in _NS and ending != unit:
            self.problems.append(f"{argument}: {unit!r} contradicts the name {name!r}")
        elif each_ns := _NS.get(unit or ending, usual):
            return each_ns
        else:
            self.problems.append(f'{role}: the unit of {name!r} is unknown; give {argument}="s", "ms", "us" or "ns"')
        return 1

    def order(self, sides: pd.Categorical[str]) -> list[str]:
        """The sides as they first occur, unless their column is one of ordered categories."""
        found = [str(name) for name in pd.unique(sides)]
        if isinstance(kind := getattr(self.found.get("side"), "dtype", None), pd.CategoricalDtype) and kind.ordered:
            places = {as_name(name): place for place, name in enumerate(kind.categories)}
            found.sort(key=lambda name: places.get(name, 0))
        return found

    def names(self, role: str, usual: str) -> pd.Categorical[str]:
        if role not in self.found or self._refuse(role, self.found[role].isna(), "which is no name"):
            return pd.Categorical([usual]).take(self._zeros)
        codes, words = pd.factorize(self.found[role])
        names = pd.Categorical([as_name(word) for word in words]).take(codes)
        self._refuse(role, names == "", "which is no name")
        return names

    def rounds(self) -> npt.NDArray[np.int64] | None:
        """Numbered from 0. Sides that have no round's name in common are compared in the order of their rounds."""
        if "round" not in self.found or self._refuse("round", self.found["round"].isna(), "which is no round"):
            return None
        numbers = pd.Series(pd.factorize(self.found["round"], sort=types.is_numeric_dtype(self.found["round"]))[0])
        sides = pd.Series(pd.factorize(self.found["side"])[0] if "side" in self.found else self._zeros)
        if sides.groupby(numbers).nunique().max() == 1:
            numbers = numbers.groupby(sides).rank(method="dense").astype(int) - 1
        return numbers.to_numpy(np.int64)


def _as_timedeltas(column: pd.Series[Any]) -> bool:
    """Whether it holds timedeltas as objects, or as the text that `to_csv` makes of them."""
    first = next(iter(column.dropna().head(1)), None)
    return column.dtype.kind != "m" and (isinstance(first, timedelta) or " days " in str(first))


def _ending(column: pd.Series[Any]) -> str:
    _, bar, ending = str(column.name).strip().lower().rpartition("_")
    return ending if bar else ""


def unix_unit_ns(typical: float) -> int:
    """The unit of a time: seconds, unless it is so large that it must count smaller ones since 1970."""
    return next((each for each in _NS.values() if abs(typical) * each < 1e11 * SECOND_NS), 1)


def to_ns(values: npt.NDArray[np.float64], each_ns: int) -> Nanoseconds:
    """Whole and fraction apart: a float has too few digits for nanoseconds since 1970."""
    whole = np.floor(values)
    return np.asarray(whole.astype(np.int64) * each_ns + ((values - whole) * each_ns).round().astype(np.int64))
