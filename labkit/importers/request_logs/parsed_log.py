"""The common format that all log readers produce: the requests of one continuous test."""

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import pandas as pd

from labkit._internal.error_text import escape_control_characters
from labkit.errors import BadInput

SECOND_NS = 1_000_000_000
UNKNOWN_NS = -1
MAX_REQUESTS = 10_000_000
MIN_PAUSE_GAPS = 50
"""A gap between requests is a pause if it is this many times the mean gap. Random arrivals never leave such a gap."""
DEFAULT_WORKLOAD = "all"
"""The workload name for requests that are not grouped by workload."""
DEFAULT_VARIANT_NAME = "measured"
_MAX_NAME_LENGTH = 60
_MAX_WORKLOAD_LENGTH = 100


@dataclass(frozen=True)
class RequestRecording:
    """The requests of one variant in one round. Most fields other than `rows` are copied to `ImportedBlock`.

    Columns of `rows`:
        end_ns: int, when the request ended.
        latency_ns: int, `UNKNOWN_NS` if the tool did not record it.
        wait_ns: int, the part of the latency before the request was sent (pgbench's schedule lag), or `UNKNOWN_NS`.
        workload: category.
        state: category, a SQLSTATE or a substitute error code; empty on success.
        error: category, the error message.
    """

    rows: pd.DataFrame
    files: tuple[str, ...] = ()
    tick_ns: int = 0
    """The resolution of the log's timestamps if it is 1 s or coarser, else 0.

    With such timestamps, every request is assumed to end in the middle of its clock tick.
    """
    sampling_factor: float = 1.0  # For example, 100 if the tool logged only one in 100 requests.
    is_fixed_rate: bool = False  # Whether the tool sent its requests at a fixed rate.
    errors_recorded: bool = True
    warnings: tuple[str, ...] = ()
    remarks: tuple[str, ...] = ()
    from_ns: int | None = None  # The end of the warm-up, if there was one.
    unreliable_metrics: Mapping[str, str] = field(default_factory=dict)
    clients: pd.DataFrame | None = None  # pgbench only: each client's last transaction, to detect aborted clients.

    def with_warning(self, warning: str, unreliable_metrics: Sequence[str] = ()) -> RequestRecording:
        """Return a copy with a warning.

        `unreliable_metrics` names the metrics that the warning makes unreliable: "errors", "latency" or "requests/s". A
        threshold on such a metric cannot pass.
        """
        return replace(
            self,
            warnings=(*self.warnings, warning),
            unreliable_metrics=dict.fromkeys(unreliable_metrics, warning) | {**self.unreliable_metrics},
        )

    @property
    def span_ns(self) -> tuple[int, int]:
        """The start and end of the period over which throughput is computed.

        If the timestamps are whole seconds or coarser, the first and last clock ticks are excluded, because the test
        ran for only part of each.
        """
        ends = self.rows["end_ns"]
        if self.tick_ns:
            first, end = int(ends.min()) + self.tick_ns // 2, int(ends.max()) - self.tick_ns // 2
        else:
            first, end = int((ends - self.rows["latency_ns"].clip(lower=0)).min()), int(ends.max()) + 1
        return first if self.from_ns is None else self.from_ns, end

    def with_short_workload_names(self) -> RequestRecording:
        """Return a copy in which very long workload names are shortened, with a remark that gives each original."""
        workloads = self.rows["workload"]
        short = {name: shorten_workload_name(name) for name in workloads.unique() if len(name) > _MAX_WORKLOAD_LENGTH}
        if not short:
            return self
        remarks = [f"The label that ends in {new.split()[-1]} is short for: {old:.1000}" for old, new in short.items()]
        rows = self.rows.assign(workload=workloads.map(shorten_workload_name).astype("category"))
        return replace(self, rows=rows, remarks=(*self.remarks, *remarks))

    def without_warmup(self, warmup_s: float) -> RequestRecording:
        """Return a copy without the requests that ended in the first `warmup_s` seconds."""
        if not warmup_s:
            return self
        tick_ns = self.tick_ns or 1
        # Round the warm-up up to a whole number of clock ticks: -(-a // b) is a ceiling division.
        from_ns = self.span_ns[0] - round(-warmup_s * SECOND_NS) // tick_ns * tick_ns
        return replace(self, rows=self.rows[self.rows["end_ns"] >= from_ns], from_ns=from_ns)


@dataclass(frozen=True)
class ParsedLog:
    """The contents of one log file: a recording per test, and the number of skipped rows by reason."""

    tests: list[RequestRecording]
    left_out: Counter[str] = field(default_factory=Counter)
    remarks: tuple[str, ...] = ()

    def with_warning(self, warning: str, unreliable_metrics: Sequence[str] = ()) -> ParsedLog:
        return replace(self, tests=[test.with_warning(warning, unreliable_metrics) for test in self.tests])


def build_request_rows(
    end_ns: object,
    latency_ns: object,
    *,
    wait_ns: object = UNKNOWN_NS,
    workload: object = DEFAULT_WORKLOAD,
    state: object = "",
    error: object = "",
) -> pd.DataFrame:
    """Build the `rows` of a `RequestRecording`. An optional argument may be a column, or one value for all rows."""
    numbers = {"end_ns": end_ns, "latency_ns": latency_ns, "wait_ns": wait_ns}
    rows = pd.DataFrame({name: np.asarray(column, dtype=np.int64) for name, column in numbers.items()})
    for name, values in {"workload": workload, "state": state, "error": error}.items():
        codes, names = (
            (np.zeros(len(rows), int), [values]) if isinstance(values, str) else pd.factorize(pd.Series(values))
        )
        rows[name] = pd.Categorical([sanitize_name(text) for text in names]).take(codes)
    return rows


def sanitize_name(value: object) -> str:
    """Reduce untrusted text to one line of printable characters, which is safe to store in a run."""
    return escape_control_characters(" ".join(str(value).split()), keep="")


def shorten_workload_name(name: str) -> str:
    """Shorten a name that is too long for tables. A checksum keeps it distinct, and the same in every run."""
    if len(name) <= _MAX_WORKLOAD_LENGTH:
        return name
    return f"{name[:30]}…{name[-19:]} #{hashlib.sha256(name.encode(errors='replace')).hexdigest()[:8]}"


def find_overlong_names(names: Sequence[str]) -> list[str]:
    """Return a problem for the first name that is too long for the report's tables, if any."""
    long = [name for name in names if len(name) > _MAX_NAME_LENGTH]
    return [f"the name {long[0][:30]!r}… has more than {_MAX_NAME_LENGTH} characters; shorten it"] if long else []


def detect_coarse_clock_resolution_ns(time_ns: np.typing.NDArray[np.int64]) -> int:
    """Return the clock's resolution if the times are whole seconds or coarser and some repeat; otherwise 0."""
    if (time_ns % SECOND_NS).any() or len(times := np.unique(time_ns)) == len(time_ns):
        return 0
    return int(np.gcd.reduce(np.diff(times))) or SECOND_NS


def check_request_limit(count: int, source: object) -> None:
    """Raise BadInput if `count` exceeds the maximum number of requests in an import."""
    if count > MAX_REQUESTS:
        raise BadInput(f"{source}: more than {MAX_REQUESTS:,} requests, the limit for an import; import a subset")


def merge_concurrent_recordings(recordings: Sequence[RequestRecording]) -> RequestRecording:
    """Merge recordings that several threads or machines made at the same time."""
    if len(recordings) == 1:
        return recordings[0]
    rows = pd.concat([recording.rows for recording in recordings], ignore_index=True)
    clients = [recording.clients for recording in recordings if recording.clients is not None]
    return RequestRecording(
        rows.astype(dict.fromkeys(("workload", "state", "error"), "category")),
        files=tuple(name for recording in recordings for name in recording.files),
        tick_ns=max(recording.tick_ns for recording in recordings),
        sampling_factor=sum(recording.sampling_factor * len(recording.rows) for recording in recordings) / len(rows),
        is_fixed_rate=any(recording.is_fixed_rate for recording in recordings),
        errors_recorded=all(recording.errors_recorded for recording in recordings),
        warnings=tuple(dict.fromkeys(text for recording in recordings for text in recording.warnings)),
        remarks=tuple(dict.fromkeys(text for recording in recordings for text in recording.remarks)),
        unreliable_metrics={
            metric: reason for recording in recordings for metric, reason in recording.unreliable_metrics.items()
        },
        clients=pd.concat(clients) if clients else None,
    )
