"""Requests that were recorded without a pause, in the one form that every reader gives."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import pandas as pd

from labkit._internal.wording import printable
from labkit.errors import BadInput

SECOND_NS = 1_000_000_000
UNKNOWN_NS = -1
MOST_REQUESTS = 10_000_000
WHOLE = "all"
"""The workload of requests that are not told apart."""
ONLY_SIDE = "measured"
_LONGEST_NAME = 60


@dataclass(frozen=True)
class Recording:
    """One round of one side. The other fields are those of ImportedBlock.

    rows: end_ns, latency_ns, wait_ns: int, the last two `UNKNOWN_NS` where not recorded. workload: category. state:
    category, "" or what stands for a SQLSTATE. error: category, the same in words.
    """

    rows: pd.DataFrame
    files: tuple[str, ...] = ()
    tick_ns: int = 0  # of a clock with whole seconds or longer steps; end_ns is then the middle of the step
    one_in: float = 1.0
    paced: bool = False
    errors_recorded: bool = True
    doubts: tuple[str, ...] = ()
    remarks: tuple[str, ...] = ()
    from_ns: int | None = None  # where a warm-up ended
    undecided: Mapping[str, str] = field(default_factory=dict)
    clients: pd.DataFrame | None = None  # of pgbench: how each client ended

    def with_doubt(self, doubt: str, undecided: Sequence[str] = ()) -> Recording:
        """Add a warning. Thresholds on the `undecided` figures, `errors`, `latency` or `requests/s`, cannot pass."""
        return replace(
            self, doubts=(*self.doubts, doubt), undecided=dict.fromkeys(undecided, doubt) | {**self.undecided}
        )

    @property
    def span_ns(self) -> tuple[int, int]:
        """The time that its throughput is of. The first and the last step of a coarse clock are only partly filled."""
        ends = self.rows["end_ns"]
        if self.tick_ns:
            first, end = int(ends.min()) + self.tick_ns // 2, int(ends.max()) - self.tick_ns // 2
        else:
            first, end = int((ends - self.rows["latency_ns"].clip(lower=0)).min()), int(ends.max()) + 1
        return first if self.from_ns is None else self.from_ns, end

    def after(self, warmup_s: float) -> Recording:
        """Without the requests that ended in its first seconds."""
        if not warmup_s:
            return self
        tick_ns = self.tick_ns or 1
        from_ns = self.span_ns[0] - round(-warmup_s * SECOND_NS) // tick_ns * tick_ns  # rounded up to whole steps
        return replace(self, rows=self.rows[self.rows["end_ns"] >= from_ns], from_ns=from_ns)


@dataclass(frozen=True)
class Log:
    """What one file holds: a recording for each test, and the number of rows that were left out for each reason."""

    tests: list[Recording]
    left_out: Counter[str] = field(default_factory=Counter)
    remarks: tuple[str, ...] = ()

    def with_doubt(self, doubt: str, undecided: Sequence[str] = ()) -> Log:
        """Add a warning to every test."""
        return replace(self, tests=[test.with_doubt(doubt, undecided) for test in self.tests])


def requests(
    end_ns: object,
    latency_ns: object,
    *,
    wait_ns: object = UNKNOWN_NS,
    workload: object = WHOLE,
    state: object = "",
    error: object = "",
) -> pd.DataFrame:
    """The rows of a Recording, from columns or from one value for all."""
    numbers = {"end_ns": end_ns, "latency_ns": latency_ns, "wait_ns": wait_ns}
    rows = pd.DataFrame({name: np.asarray(column, dtype=np.int64) for name, column in numbers.items()})
    for name, given in {"workload": workload, "state": state, "error": error}.items():
        codes, words = (np.zeros(len(rows), int), [given]) if isinstance(given, str) else pd.factorize(pd.Series(given))
        rows[name] = pd.Categorical([as_name(word) for word in words]).take(codes)
    return rows


def as_name(word: object) -> str:
    """Somebody's text on one line, as a run may hold it."""
    return printable(" ".join(str(word).split()), keep="")


def too_long(names: Sequence[str]) -> list[str]:
    """The problems of names that no table has room for."""
    long = [name for name in names if len(name) > _LONGEST_NAME]
    return [f"the name {long[0][:30]!r}… has more than {_LONGEST_NAME} characters; shorten it"] if long else []


def coarse_tick_ns(time_ns: np.typing.NDArray[np.int64]) -> int:
    """The step of a clock that knows only seconds, minutes or the like; else 0. One request a step is no sign of it."""
    if (time_ns % SECOND_NS).any() or len(times := np.unique(time_ns)) == len(time_ns):
        return 0
    return int(np.gcd.reduce(np.diff(times))) or SECOND_NS


def check_size(count: int, what: object) -> None:
    """Raises BadInput."""
    if count > MOST_REQUESTS:
        raise BadInput(f"{what}: more than {MOST_REQUESTS:,} requests, the limit for an import; take a part of them")


def joined(recordings: Sequence[Recording]) -> Recording:
    """Those that were made at the same time, by several threads or machines, as one."""
    if len(recordings) == 1:
        return recordings[0]
    rows = pd.concat([each.rows for each in recordings], ignore_index=True)
    clients = [each.clients for each in recordings if each.clients is not None]
    return Recording(
        rows.astype(dict.fromkeys(("workload", "state", "error"), "category")),
        files=tuple(name for each in recordings for name in each.files),
        tick_ns=max(each.tick_ns for each in recordings),
        one_in=sum(each.one_in * len(each.rows) for each in recordings) / len(rows),
        paced=any(each.paced for each in recordings),
        errors_recorded=all(each.errors_recorded for each in recordings),
        doubts=tuple(dict.fromkeys(said for each in recordings for said in each.doubts)),
        remarks=tuple(dict.fromkeys(said for each in recordings for said in each.remarks)),
        undecided={figure: why for each in recordings for figure, why in each.undecided.items()},
        clients=pd.concat(clients) if clients else None,
    )
