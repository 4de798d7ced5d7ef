"""`labkit.from_requests`: import of a DataFrame with one row per request."""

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
from labkit.importers.request_logs import parsed_log, run_writer
from labkit.importers.request_logs.parsed_log import (
    DEFAULT_VARIANT_NAME,
    DEFAULT_WORKLOAD,
    SECOND_NS,
    UNKNOWN_NS,
    RequestRecording,
    sanitize_name,
)
from labkit.results import run_labels
from labkit.results.schema import SQLSTATE_UNEXPLAINED
from labkit.results.store import Run

Unit = Literal["s", "ms", "us", "ns"]
Nanoseconds = npt.NDArray[np.int64]
_NS_PER_UNIT = {"s": SECOND_NS, "ms": 1_000_000, "us": 1000, "ns": 1}
_DEFAULT_COLUMN_NAMES = {
    "time": (
        "time",
        "timestamp",
        "start",
        "second",
        *(f"{name}_{unit}" for name in ("time", "start") for unit in _NS_PER_UNIT),
    ),
    "latency": ("latency", *(f"latency_{unit}" for unit in _NS_PER_UNIT)),
    "side": ("side", "arm"),
    "round": ("round",),
    "workload": ("workload",),
    "ok": ("ok", "success", "outcome"),
}
_OUTCOMES = dict.fromkeys(("true", "1", "1.0", "ok", "ok-with-warning", "yes", "success"), True)
_OUTCOMES |= dict.fromkeys(("false", "0", "0.0", "fail", "failed", "unknown", "no", "error"), False)
_MIN_REQUESTS_PER_TURN = 10
_MAX_TIME_NS = 2**62
_UNIX_TIME_RANGE_S = (1e9, 2.5e9)  # Times in this range, the years 2001 to 2049, are read as Unix times.
_MAX_LATENCY_NS = 20 * 86_400 * SECOND_NS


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
    """Create a run from a DataFrame with one row per request, measured by any tool. It is stored with your other runs.

        run = labkit.from_requests(frame, time="sent", latency="took", unit="ms", side="version")

    The arguments from `time` to `ok` name columns of `frame`. Omit an argument if its column has the same name.

    Args:
        time: when a request began, or when it ended if `time_is="end"`. Dates, timedeltas, Unix times, or other
            numbers. The unit of other numbers is `time_unit`, or the column's suffix, as in `time_ms`. It defaults to
            seconds, but must be given if `unit` is not seconds.
        latency: timedeltas, or numbers in `unit` or in the unit of the column's suffix, as in `latency_ms`. It may be
            missing for a failed request.
        side: the variants to compare, called sides. Each is compared with `baseline`. The default baseline is the
            first category of an ordered column, else the side that ran first if the sides alternated, else the side
            of the first row.
        round: the independent repetition that a request belongs to. Without this column, sides that ran in the order
            A, B, A, B form one round per pair A, B. A side with fewer than three rounds is split into time windows.
            Time windows are correlated, so that side's confidence intervals are widened.
        workload: kinds of requests, each with its own results.
        ok: whether the request succeeded. Without it, errors are unknown.
        warmup_s: the seconds to discard at the beginning of each round.
        label, note: a name for the run, and a comment that is stored with it.

    Raises BadInput listing every problem.
    """
    if not isinstance(frame, pd.DataFrame):
        raise BadInput(f"from_requests takes a pandas DataFrame, not a {type(frame).__name__}")
    if frame.empty:
        raise BadInput("the table has no requests")
    parsed_log.check_request_limit(len(frame), "the table")
    reader = _RequestColumnReader(frame, time=time, latency=latency, side=side, round=round, workload=workload, ok=ok)
    reader.problems += run_labels.validate_label_and_note(label, note)
    if time_is not in ("start", "end"):
        reader.problems.append(f"time_is: {time_is!r} is neither 'start' nor 'end'")
    succeeded = reader.read_success_flags()
    time_ns, latency_ns = reader.read_times_ns(time_unit, unit), reader.read_latencies_ns(unit, succeeded)
    sides = reader.read_names("side", DEFAULT_VARIANT_NAME)
    workloads = reader.read_names("workload", DEFAULT_WORKLOAD)
    rounds = reader.read_round_numbers()
    tick_ns = parsed_log.detect_coarse_clock_resolution_ns(time_ns)
    inferred_rounds = _infer_rounds_from_interleaving(sides, time_ns, tick_ns)
    order = reader.list_variants_in_order(
        sides if inferred_rounds is None else sides.take(np.argsort(time_ns, kind="stable"))
    )
    if baseline is not None and sanitize_name(baseline) not in order:
        reader.problems.append(f"baseline: there is no side {baseline!r}; there are: {_abbreviate_list(order)}")
    if reader.problems:
        raise BadInput(reader.problems, subject="table")
    run_writer.check_import_limits(len(order), len(workloads.categories), 1)
    if rounds is None:
        rounds = np.zeros(len(frame), np.int64) if inferred_rounds is None else inferred_rounds
    # Each variant may come from another tool, with a clock of another resolution.
    ticks_ns = {name: parsed_log.detect_coarse_clock_resolution_ns(time_ns[sides == name]) for name in sides.categories}
    half_tick_ns = np.array(list(ticks_ns.values()), np.int64)[sides.codes] // 2
    # If the timestamps are whole seconds or coarser, assume that a request ended in the middle of its clock tick.
    # Do not add the latency, even to a start time: with such coarse timestamps, doing so would make the request rate
    # less accurate.
    end_ns = time_ns + np.where(half_tick_ns, half_tick_ns, latency_ns.clip(min=0) if time_is == "start" else 0)
    state = pd.Categorical.from_codes((~succeeded).astype(int), pd.Index(["", SQLSTATE_UNEXPLAINED]))
    groups = parsed_log.build_request_rows(end_ns, latency_ns, workload=workloads, state=state).groupby(
        [sides, rounds], observed=True
    )
    run_writer.check_import_limits(len(order), len(workloads.categories), groups.ngroups)
    recordings: dict[str, dict[int, RequestRecording]] = {
        name: {} for name in sorted(order, key=lambda n: n != sanitize_name(baseline))
    }
    key: Any
    for key, rows in groups:
        recordings[key[0]][int(key[1])] = RequestRecording(
            rows, tick_ns=ticks_ns[key[0]], errors_recorded="ok" in reader.by_role
        )
    with run_labels.label_new_runs(label, note):
        return run_writer.store_run(recordings, "table", warmup_s)


def _infer_rounds_from_interleaving(
    sides: pd.Categorical[str], time_ns: Nanoseconds, tick_ns: int
) -> npt.NDArray[np.int64] | None:
    """Return each request's round number, or None if the variants did not alternate.

    If the variants ran in the order A, B, A, B, then the first A and B form round 0, and the next two round 1.
    """
    is_new_in_tick = np.zeros(len(time_ns), bool)
    # With whole-second timestamps, the last requests of variant A and the first of B can have the same time. Break such
    # ties in favour of the variant that was already running, so that its round is not split in two.
    if tick_ns:
        now, before = (pd.MultiIndex.from_arrays([sides.codes, time_ns - ago]) for ago in (0, tick_ns))
        is_new_in_tick = ~before.isin(now.unique())
    order = np.lexsort((is_new_in_tick, time_ns))
    codes = sides.codes[order]
    stretch_starts = np.flatnonzero(np.r_[True, codes[1:] != codes[:-1]])
    lengths = np.diff(np.r_[stretch_starts, len(codes)])
    has_zero_duration = time_ns[order[stretch_starts]] == time_ns[order[stretch_starts + lengths - 1]]
    has_too_many = len(stretch_starts) > run_writer.MAX_BLOCKS // 10
    if lengths.min() < _MIN_REQUESTS_PER_TURN or has_zero_duration.any() or has_too_many:
        return None
    rounds = np.zeros(len(codes), np.int64)
    rounds[order] = np.repeat(
        pd.Series(codes[stretch_starts]).groupby(codes[stretch_starts]).cumcount().to_numpy(), lengths
    )
    return rounds


def _abbreviate_list(names: Sequence[object]) -> str:
    return ", ".join(sanitize_name(name)[:40] for name in names[:12]) + (", …" if len(names) > 12 else "")


class _RequestColumnReader:
    """Reads a DataFrame's request columns. An invalid column is reported in `problems` and reads as zeros."""

    def __init__(self, frame: pd.DataFrame, **column_by_role: Hashable) -> None:
        self.problems: list[str] = []
        self.by_role: dict[str, pd.Series[Any]] = {}
        self._index, self._zeros = frame.index, np.zeros(len(frame), np.int64)
        columns = [frame.iloc[:, position] for position in range(frame.shape[1])]
        for level in map(frame.index.get_level_values, range(frame.index.nlevels)):
            if level.name is not None or isinstance(level, pd.DatetimeIndex | pd.TimedeltaIndex):
                index = level.to_series(name=level.name or "time")
                columns += [index] if index.name not in frame else []
        available = _abbreviate_list([column.name for column in columns])
        claimed = [name for name in column_by_role.values() if isinstance(name, Hashable)]
        unclaimed = [column for column in columns if not any(column.name == name for name in claimed)]
        for role, name in column_by_role.items():
            if not isinstance(name, Hashable):
                self.problems.append(f"{role}: pass the name of a column, not a {type(name).__name__}")
                continue
            if name is None:
                matches = [c for c in unclaimed if str(c.name).strip().lower() in _DEFAULT_COLUMN_NAMES[role]]
            else:
                matches = [column for column in columns if column.name == name]
            if len(matches) == 1:
                self.by_role[role] = matches[0]
            elif matches:
                self.problems.append(
                    f"{role}: several columns match ({_abbreviate_list([f.name for f in matches])}); pass {role}="
                )
            elif name is not None:
                self.problems.append(f"{role}: there is no column {name!r}; there are: {available}")
            elif role in ("time", "latency"):
                self.problems.append(f"{role}: pass the column's name as {role}=; there are: {available}")

    def _reject_rows(self, role: str, is_invalid: Any, explanation: str) -> bool:
        """Add a problem if any row is marked in the mask `is_invalid`, and return whether one was."""
        if not (positions := np.flatnonzero(is_invalid)).size:
            return False
        column, more = self.by_role[role], f" (and {len(positions) - 1:,} more rows)" if len(positions) > 1 else ""
        value = sanitize_name(column.iloc[positions[0]])[:40]
        self.problems.append(
            f"{role}: {column.name!r} is {value!r} in row {self._index[int(positions[0])]}{more}, {explanation}"
        )
        return True

    def read_success_flags(self) -> npt.NDArray[np.bool_]:
        if "ok" not in self.by_role:
            return np.ones(len(self._zeros), bool)
        codes, values = pd.factorize(self.by_role["ok"], use_na_sentinel=False)
        parsed = [_OUTCOMES.get(str(value).strip().lower()) for value in values]
        self._reject_rows("ok", np.array([flag is None for flag in parsed])[codes], "which is neither true nor false")
        return np.array([flag is not False for flag in parsed])[codes]

    def read_times_ns(self, unit: str | None, latency_unit: str | None) -> Nanoseconds:
        if (column := self.by_role.get("time")) is None:
            return self._zeros
        if not types.is_numeric_dtype(column) and column.dtype.kind not in "mM":
            numbers = pd.to_numeric(column.astype(str), errors="coerce")
            if _holds_timedelta_objects(column):
                column = pd.to_timedelta(column, errors="coerce")
            elif numbers.isna().all():
                column = pd.to_datetime(column, errors="coerce", utc=True, format="ISO8601")
            else:
                column = numbers
        if self._reject_rows(
            "time", column.isna(), "which is neither a number nor a date such as 2026-01-31 12:00:00.5"
        ):
            return self._zeros
        if column.dtype.kind in "mM":
            with contextlib.suppress(OverflowError, ValueError):
                return np.asarray(column.dt.as_unit("ns").astype("int64"), np.int64)
            self.problems.append(f"time: {column.name!r} has dates that are out of range")
            return self._zeros
        values = column.to_numpy(np.float64)
        typical = float(np.median(values))
        guessed_ns = guess_unix_time_unit_ns(typical)
        if _UNIX_TIME_RANGE_S[0] < typical * guessed_ns / SECOND_NS < _UNIX_TIME_RANGE_S[1]:
            unit_ns = self._resolve_ns_per_unit("time", "time_unit", unit, guessed_ns)
        else:
            # The numbers are not Unix times, so their size does not reveal their unit. Assume seconds. But require an
            # explicit unit if the latency is not in seconds, or the numbers are too large to be seconds.
            is_seconds = column.name == "second" or (
                latency_unit in (None, "s") and abs(typical) < _UNIX_TIME_RANGE_S[0]
            )
            unit_ns = self._resolve_ns_per_unit("time", "time_unit", unit, SECOND_NS if is_seconds else None)
        if self._reject_rows("time", ~(np.abs(values) * unit_ns < _MAX_TIME_NS), "which is not a time"):
            return self._zeros
        return column.to_numpy(np.int64) * unit_ns if types.is_integer_dtype(column) else convert_to_ns(values, unit_ns)

    def read_latencies_ns(self, unit: str | None, succeeded: npt.NDArray[np.bool_]) -> Nanoseconds:
        if (column := self.by_role.get("latency")) is None:
            return self._zeros
        is_present = column.notna().to_numpy()
        if _holds_timedelta_objects(column):
            column = pd.to_timedelta(column, errors="coerce")
        if column.dtype.kind == "m":
            values = column.dt.total_seconds().to_numpy(np.float64, na_value=np.nan) * SECOND_NS
        else:
            numbers = pd.to_numeric(column if types.is_numeric_dtype(column) else column.astype(str), errors="coerce")
            values = numbers.to_numpy(np.float64, na_value=np.nan) * self._resolve_ns_per_unit("latency", "unit", unit)
        is_valid = (values >= 0) & (values < _MAX_LATENCY_NS)
        self._reject_rows("latency", ~is_valid & is_present, "which is not a latency")
        self._reject_rows(
            "latency", succeeded & ~is_present, "which is allowed only for a failed request: pass ok=, or drop the rows"
        )
        return np.where(is_valid, values, UNKNOWN_NS).round().astype(np.int64)

    def _resolve_ns_per_unit(self, role: str, argument: str, unit: str | None, default: int | None = None) -> int:
        """Return the nanoseconds per unit of a numeric column: from `unit`, else the name's suffix, else `default`."""
        name, suffix = self.by_role[role].name, _get_column_name_suffix(self.by_role[role])
        if unit is not None and unit not in _NS_PER_UNIT:
            self.problems.append(f"{argument}: {unit!r} is not among {', '.join(_NS_PER_UNIT)}")
        elif unit is not None and suffix in _NS_PER_UNIT and suffix != unit:
            self.problems.append(f"{argument}: {unit!r} contradicts the name {name!r}")
        elif unit_ns := _NS_PER_UNIT.get(unit or suffix, default):
            return unit_ns
        else:
            self.problems.append(f'{role}: the unit of {name!r} is unknown; pass {argument}="s", "ms", "us" or "ns"')
        return 1

    def list_variants_in_order(self, sides: pd.Categorical[str]) -> list[str]:
        """Return the variant names in order of first occurrence, or in category order if their column is ordered."""
        names = [str(name) for name in pd.unique(sides)]
        if isinstance(kind := getattr(self.by_role.get("side"), "dtype", None), pd.CategoricalDtype) and kind.ordered:
            places = {sanitize_name(name): place for place, name in enumerate(kind.categories)}
            names.sort(key=lambda name: places.get(name, 0))
        return names

    def read_names(self, role: str, default: str) -> pd.Categorical[str]:
        if role not in self.by_role or self._reject_rows(role, self.by_role[role].isna(), "which is not a name"):
            return pd.Categorical([default]).take(self._zeros)
        codes, values = pd.factorize(self.by_role[role])
        names = pd.Categorical([sanitize_name(value) for value in values]).take(codes)
        self._reject_rows(role, names == "", "which is not a name")
        return names

    def read_round_numbers(self) -> npt.NDArray[np.int64] | None:
        """Return each row's round number, starting at 0, or None if there is no valid round column.

        If the variants have no round name in common, pair their rounds by position: first with first, and so on.
        """
        column = self.by_role.get("round")
        if column is None or self._reject_rows("round", column.isna(), "which is not a round"):
            return None
        numbers = pd.Series(pd.factorize(column, sort=types.is_numeric_dtype(column))[0])
        sides = pd.Series(pd.factorize(self.by_role["side"])[0] if "side" in self.by_role else self._zeros)
        if sides.groupby(numbers).nunique().max() == 1:
            numbers = numbers.groupby(sides).rank(method="dense").astype(int) - 1
        return numbers.to_numpy(np.int64)


def _holds_timedelta_objects(column: pd.Series[Any]) -> bool:
    """Return whether a column holds timedeltas as Python objects, or as the text that `to_csv` writes for them."""
    first = next(iter(column.dropna().head(1)), None)
    return column.dtype.kind != "m" and (isinstance(first, timedelta) or " days " in str(first))


def _get_column_name_suffix(column: pd.Series[Any]) -> str:
    _, underscore, suffix = str(column.name).strip().lower().rpartition("_")
    return suffix if underscore else ""


def guess_unix_time_unit_ns(typical: float) -> int:
    """Guess a Unix time's unit from its magnitude, and return the nanoseconds per unit."""
    return next((unit_ns for unit_ns in _NS_PER_UNIT.values() if abs(typical) * unit_ns < 1e11 * SECOND_NS), 1)


def convert_to_ns(values: npt.NDArray[np.float64], unit_ns: int) -> Nanoseconds:
    """Convert `values` to integer nanoseconds, where one unit is `unit_ns` nanoseconds.

    The integer and fractional parts are scaled separately, because a float cannot hold a Unix time in ns exactly.
    """
    integer_part = np.floor(values)
    return np.asarray(
        integer_part.astype(np.int64) * unit_ns + ((values - integer_part) * unit_ns).round().astype(np.int64)
    )
