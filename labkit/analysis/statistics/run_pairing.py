"""Which results of baseline runs and candidate runs are compared with each other.

`labkit.compare`, the command `labkit compare` and thresholds all pair their rows here. Each of them reads its own data
for a row, and computes its own confidence interval.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from labkit._internal.names import shorten_arm_name
from labkit.analysis.formatting import arm_label
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.statistics.load_conditions import (
    Conditions,
    describe_conditions,
    read_conditions,
    select_applicable,
    split_into_repetitions,
)
from labkit.results.store import Run


class RowKey(NamedTuple):
    """The identity of a result row within its run."""

    workload: str
    arm: str
    step: float = 0.0  # the number of users in a concurrency sweep, else 0

    def without_policy(self) -> RowKey:
        """Return the key by which rows are paired. `replicas-round-robin` and `replicas` are the same arm."""
        return self._replace(arm=shorten_arm_name(self.arm))


@dataclass(frozen=True)
class RunRow[T]:
    """One result row of one run, with the caller's data for it."""

    run: Run
    key: RowKey
    data: T


@dataclass(frozen=True)
class RowPair[T]:
    """The repetitions of one measurement in the baseline and in the candidate. One of the two lists may be empty."""

    key: RowKey  # the baseline's key; the candidate's if the baseline lacks the workload or arm
    before: list[RunRow[T]]
    after: list[RunRow[T]]
    split_by: Conditions = field(default_factory=dict)  # set if runs with other conditions have pairs of their own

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
        """The baseline's arm, and the candidate's if it is another. An arm with two names gets the shorter one."""
        names_by_arm = group_by((row.key.arm for row in self.rows), shorten_arm_name)
        return [min(names, key=len) for names in names_by_arm.values()]

    @property
    def workload(self) -> str:
        """The baseline's workload, followed by the candidate's if it is another."""
        return " → ".join(dict.fromkeys(row.key.workload for row in self.rows))

    @property
    def conditions(self) -> Conditions:
        """The conditions that distinguish this pair from others of the same workload and arm."""
        step = {"vus": float(self.key.step)} if self.key.step else {}
        return select_applicable({**self.split_by, **step})

    def to_columns(self) -> dict[str, str | float]:
        """Return the columns that identify this pair in a DataFrame: workload, arm and its `conditions`."""
        return {"workload": self.workload, "arm": " → ".join(self.arms), **self.conditions}

    def format_arm_and_conditions(self) -> str:
        """Return a label such as `replicas`, or `primary alone → replicas, 4 users`."""
        return ", ".join([" → ".join(map(arm_label, self.arms)), *describe_conditions(self.conditions)])

    def format_label(self) -> str:
        """Return a label such as `get-user, replicas, 4 users`."""
        return f"{self.workload}, {self.format_arm_and_conditions()}"


def pair_rows[T](
    baseline: Sequence[Run],
    candidate: Sequence[Run],
    read_rows: Callable[[Run], Mapping[RowKey, T]],
    *,
    across_workloads: bool = False,
) -> list[RowPair[T]]:
    """Pair the rows of baseline and candidate by workload, arm and conditions, in the baseline's order.

    - If baseline and candidate have one arm each, the two arms are paired even if they differ.
    - The same holds for two single rows of different scripts, and with `across_workloads` of any workloads.
    - Runs are kept apart by a condition, such as their users, only if the baseline or the candidate mixes its values.

    Every row is in a pair. A row without a counterpart is in a pair that is not `is_matched`.
    """
    before, after = _collect_rows(baseline, read_rows), _collect_rows(candidate, read_rows)
    are_scripts = all(run.record.scripts for run in (*baseline, *candidate))
    counterparts = _choose_counterparts(before, after, across_workloads or are_scripts)
    pairs = [RowPair(rows[0].key, rows, after.get(counterparts[key], [])) for key, rows in before.items()]
    pairs += [RowPair(rows[0].key, [], rows) for key, rows in after.items() if key not in counterparts.values()]
    return [part for pair in pairs for part in _split_by_conditions(pair)]


def _collect_rows[T](
    runs: Sequence[Run], read_rows: Callable[[Run], Mapping[RowKey, T]]
) -> dict[RowKey, list[RunRow[T]]]:
    rows = [RunRow(run, key, data) for run in runs for key, data in read_rows(run).items()]
    return group_by(rows, lambda row: row.key.without_policy())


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


def _split_by_conditions[T](pair: RowPair[T]) -> list[RowPair[T]]:
    parts = split_into_repetitions([pair.before, pair.after], _read_row_conditions)
    return [RowPair(pair.key, before, after, conditions) for conditions, (before, after) in parts]


def _read_row_conditions[T](row: RunRow[T]) -> Conditions:
    return read_conditions(row.run, row.key.workload, row.key.arm)


def explain_nothing_in_common(runs: Sequence[Run]) -> str:
    """Return the error message for a baseline and a candidate without a matched pair."""
    ids = ", ".join(run.id for run in runs)
    return f"{ids} have no load in common; they are paired by workload, arm, script text, users and other options"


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
