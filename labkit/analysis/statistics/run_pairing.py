"""Which results of baseline runs and candidate runs are compared with each other.

`labkit.compare`, the command `labkit compare` and thresholds all pair their rows here. Each of them reads its own data
for a row, and computes its own confidence interval.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, NamedTuple, TypeVar

from labkit._internal.number_formatting import format_quantity
from labkit.analysis.formatting import arm_label
from labkit.analysis.frames.row_helpers import group_by
from labkit.results.store import Run

T = TypeVar("T")


class RowKey(NamedTuple):
    """The identity of a result row within its run."""

    workload: str
    arm: str
    step: float = 0.0  # the number of users in a concurrency sweep, else 0


@dataclass(frozen=True)
class RunRow(Generic[T]):
    """One result row of one run, with the caller's data for it."""

    run: Run
    key: RowKey
    data: T

    @property
    def vus(self) -> float:
        """The configured number of virtual users; 0 if the load has none, as at a fixed rate."""
        return float(self.key.step) or get_configured_users(self.run)


def get_configured_users(run: Run) -> float:
    """Return a run's parameter `vus`; 0 if it has no single number of users."""
    users = run.parameters.get("vus")
    return float(users) if isinstance(users, int | float) else 0.0


@dataclass(frozen=True)
class RowPair(Generic[T]):
    """The repetitions of one measurement in the baseline and in the candidate. One of the two lists may be empty."""

    key: RowKey  # the baseline's key; the candidate's if the baseline lacks the workload or arm
    before: list[RunRow[T]]
    after: list[RunRow[T]]
    is_split: bool = False  # whether runs with other numbers of users were moved to pairs of their own

    @property
    def rows(self) -> list[RunRow[T]]:
        return [*self.before, *self.after]

    @property
    def runs(self) -> tuple[list[Run], list[Run]]:
        """The baseline runs and the candidate runs."""
        return [row.run for row in self.before], [row.run for row in self.after]

    @property
    def data(self) -> tuple[list[T], list[T]]:
        """The data of each baseline run and of each candidate run."""
        return [row.data for row in self.before], [row.data for row in self.after]

    @property
    def repetitions(self) -> int:
        """The number of runs in the baseline or the candidate, whichever has fewer."""
        return min(len(self.before), len(self.after))

    @property
    def is_matched(self) -> bool:
        return self.repetitions > 0

    @property
    def arms(self) -> list[str]:
        """The baseline's arm, and the candidate's if it is another."""
        return list(dict.fromkeys(row.key.arm for row in self.rows))

    @property
    def is_per_user_count(self) -> bool:
        """Whether the number of users distinguishes this pair from others of the same workload and arm."""
        return self.is_split or self.key.step > 0

    @property
    def vus(self) -> float | None:
        """The number of users, if the pair `is_per_user_count` and its load has users."""
        return (self.rows[0].vus or None) if self.is_per_user_count else None

    def to_columns(self) -> dict[str, str | float]:
        """Return the columns that identify this pair in a DataFrame: workload, arm and, where needed, vus."""
        columns: dict[str, str | float] = {"workload": self.key.workload, "arm": " → ".join(self.arms)}
        if self.vus:
            columns["vus"] = self.vus
        return columns

    def format_arm_and_users(self) -> str:
        """Return a label such as `replicas`, or `primary alone → replicas, 4 users`."""
        label = " → ".join(map(arm_label, self.arms))
        return f"{label}, {format_quantity(round(self.vus), 'user')}" if self.vus else label


def pair_rows(
    baseline: Sequence[Run],
    candidate: Sequence[Run],
    read_rows: Callable[[Run], Mapping[RowKey, T]],
    *,
    across_workloads: bool = False,
) -> list[RowPair[T]]:
    """Pair the rows of baseline and candidate by workload, arm and number of users, in the baseline's order.

    - If baseline and candidate have one arm each, the two arms are paired even if they differ.
    - With `across_workloads`, the same holds for two single rows of different workloads.
    - Runs are kept apart by their number of users only if the baseline or the candidate mixes several numbers.

    Every row is in exactly one pair. A row without a counterpart is in a pair that is not `is_matched`.
    """
    before, after = _collect_rows(baseline, read_rows), _collect_rows(candidate, read_rows)
    counterparts = _choose_counterparts(before, after, across_workloads)
    pairs = [RowPair(key, rows, after.get(counterparts[key], [])) for key, rows in before.items()]
    pairs += [RowPair(key, [], rows) for key, rows in after.items() if key not in counterparts.values()]
    return [part for pair in pairs for part in _split_by_users(pair)]


def _collect_rows(runs: Sequence[Run], read_rows: Callable[[Run], Mapping[RowKey, T]]) -> dict[RowKey, list[RunRow[T]]]:
    rows = [RunRow(run, key, data) for run in runs for key, data in read_rows(run).items()]
    return group_by(rows, lambda row: row.key)


def _choose_counterparts(
    before: Collection[RowKey], after: Collection[RowKey], across_workloads: bool
) -> dict[RowKey, RowKey]:
    """Map each key of the baseline to the key to look for in the candidate."""
    if across_workloads and len(before) == len(after) == 1:
        return dict(zip(before, after, strict=True))
    baseline_arms, candidate_arms = {key.arm for key in before}, {key.arm for key in after}
    if len(baseline_arms) == len(candidate_arms) == 1:
        (candidate_arm,) = candidate_arms
        return {key: key._replace(arm=candidate_arm) for key in before}
    return {key: key for key in before}


def _split_by_users(pair: RowPair[T]) -> list[RowPair[T]]:
    """Return one pair for each number of users, if the baseline or the candidate mixes several.

    If the two share no number of users, nothing would be left to compare. The pair then stays as it is, and
    `compare.find_non_repetitions` reports its runs.
    """
    before = group_by(pair.before, lambda row: row.vus)
    after = group_by(pair.after, lambda row: row.vus)
    mixes_users = len(before) > 1 or len(after) > 1
    would_lose_match = pair.is_matched and before.keys().isdisjoint(after)
    if not mixes_users or would_lose_match:
        return [pair]
    return [RowPair(pair.key, before.get(vus, []), after.get(vus, []), is_split=True) for vus in sorted(before | after)]


def explain_duplicate_run(one: Run, other: Run) -> str | None:
    """Return an error message if both arguments are the same run, else None.

    A copy in another directory counts as the same run. It is recognised by its start time or its table digests.
    """
    if one.path == other.path:
        return f"{one.id} is named twice; a run cannot differ from itself"
    same = one.record.epoch == other.record.epoch or (one.record.digests and one.record.digests == other.record.digests)
    if not same:
        return None
    return f"{one.path} and {other.path} are copies of one run, begun at {one.record.epoch.utc}; name one of them"
