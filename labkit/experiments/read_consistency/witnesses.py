"""One example of an anomaly, told by its operations: which commits there were, and who saw which of them."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from labkit._internal.names import Anomaly, ReadPolicy
from labkit.experiments.read_consistency.rates import blocks
from labkit.results.schema import ConsistencyBlock, Moment
from labkit.results.store import Run


@dataclass(frozen=True)
class Witness:
    """An anomaly of one block, by its operations in order of time: commits as they began, reads as they were answered.
    So a read comes after all that it saw, also where they overlap."""

    anomaly: Anomaly
    policy: ReadPolicy
    roles: Mapping[str, str]
    """Node -> what it was then, as "primary"."""
    moments: tuple[Moment, ...]

    @property
    def overlaps(self) -> bool:
        """Whether an operation began before one ahead of it had ended."""
        return any(later.start_ns < one.end_ns for one, later in itertools.combinations(self.moments, 2))

    @property
    def commits(self) -> dict[int, tuple[str, int]]:
        """Register -> what its commit is called, A or B, and the version that it wrote: the newest that anyone saw."""
        newest: dict[int, int] = {}
        for moment in self.moments:
            for register, version in moment.versions.items():
                newest[register] = max(version, newest.get(register, 0))
        return {register: (chr(ord("A") + place), newest[register]) for place, register in enumerate(newest)}

    def seen(self, moment: Moment) -> dict[str, bool]:
        """Commit -> whether a read saw it, of the registers that it read."""
        commits = self.commits
        return dict(sorted((commits[r][0], version >= commits[r][1]) for r, version in moment.versions.items()))


def witness(run: Run, anomaly: Anomaly, policy: ReadPolicy | None = None) -> Witness | None:
    """The worst example of an anomaly, under any policy or this one; None if it was never seen.

    That is the read for which something missed had been there the longest, of the steady scenario if there is one.
    """
    examples = [
        (block, found)
        for block in blocks(run)
        if policy in (None, block.policy)
        for found in block.found
        if found.anomaly == anomaly and found.witness
    ]
    if not examples:
        return None
    block, worst = max(examples, key=lambda example: (example[0].scenario == "steady", example[1].worst_ms or 0))
    moments = sorted(worst.witness, key=lambda moment: moment.start_ns if moment.did == "wrote" else moment.end_ns)
    return Witness(anomaly, block.policy, _roles(block, moments), tuple(moments))


def _roles(block: ConsistencyBlock, moments: Sequence[Moment]) -> dict[str, str]:
    """What each node was when these operations ended on it; "replica, then primary" if it was promoted in between."""
    promoted_ns = math.inf if block.promoted_ns is None else block.promoted_ns
    is_over = any(moment.end_ns >= promoted_ns for moment in moments)
    roles: dict[str, dict[str, None]] = {}
    for moment in sorted(moments, key=lambda moment: moment.end_ns):
        role = "replica"
        if moment.node == block.primary:
            role = "old primary" if is_over else "primary"
        elif moment.node == block.promoted and moment.end_ns >= promoted_ns:
            role = "primary"
        roles.setdefault(moment.node, {})[role] = None
    return {node: ", then ".join(had) for node, had in roles.items()}
