"""Examples of anomalies: the commits involved, and the reads that saw or missed them."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from labkit._internal.names import Anomaly, ReadPolicy
from labkit.experiments.read_consistency.policy_stats import list_completed_blocks
from labkit.results.schema import ConsistencyBlock, ExampleOperation
from labkit.results.store import Run


@dataclass(frozen=True)
class AnomalyExample:
    """The operations that demonstrate one anomaly in one block, in time order.

    Commits are ordered by their start and reads by their end, so a read follows every commit that it saw, even if they
    overlap.
    """

    anomaly: Anomaly
    policy: ReadPolicy
    roles: Mapping[str, str]
    """Each node's role at the time, such as "primary"."""
    operations: tuple[ExampleOperation, ...]

    @property
    def overlaps(self) -> bool:
        """Whether any operation began before an earlier one had ended."""
        return any(later.start_ns < earlier.end_ns for earlier, later in itertools.combinations(self.operations, 2))

    @property
    def commits(self) -> dict[int, tuple[str, int]]:
        """Map each row in this example to a letter for its commit (A, B) and the newest version that was seen."""
        newest: dict[int, int] = {}
        for operation in self.operations:
            for register, version in operation.versions.items():
                newest[register] = max(version, newest.get(register, 0))
        return {register: (chr(ord("A") + place), newest[register]) for place, register in enumerate(newest)}

    def commit_visibility(self, operation: ExampleOperation) -> dict[str, bool]:
        """Return, by commit letter, whether the operation saw that commit. Only rows that it accessed are included."""
        commits = self.commits
        return dict(sorted((commits[r][0], version >= commits[r][1]) for r, version in operation.versions.items()))


def find_worst_example(run: Run, anomaly: Anomaly, policy: ReadPolicy | None = None) -> AnomalyExample | None:
    """Return the worst example of an anomaly, optionally under one policy; None if the anomaly never occurred.

    The worst example is the read that missed the oldest commit. Examples from the steady scenario are preferred.
    """
    examples = [
        (block, summary)
        for block in list_completed_blocks(run)
        if policy in (None, block.policy)
        for summary in block.found
        if summary.anomaly == anomaly and summary.witness
    ]
    if not examples:
        return None
    block, worst = max(examples, key=lambda example: (example[0].scenario == "steady", example[1].worst_ms or 0))
    operations = sorted(
        worst.witness, key=lambda operation: operation.start_ns if operation.did == "wrote" else operation.end_ns
    )
    return AnomalyExample(anomaly, block.policy, _determine_node_roles(block, operations), tuple(operations))


def _determine_node_roles(block: ConsistencyBlock, operations: Sequence[ExampleOperation]) -> dict[str, str]:
    """Return each node's role when its operations ended; "replica, then primary" if it was promoted between them."""
    promoted_ns = math.inf if block.promoted_ns is None else block.promoted_ns
    after_promotion = any(operation.end_ns >= promoted_ns for operation in operations)
    roles: dict[str, dict[str, None]] = {}
    for operation in sorted(operations, key=lambda operation: operation.end_ns):
        role = "replica"
        if operation.node == block.primary:
            role = "old primary" if after_promotion else "primary"
        elif operation.node == block.promoted and operation.end_ns >= promoted_ns:
            role = "primary"
        roles.setdefault(operation.node, {})[role] = None
    return {node: ", then ".join(node_roles) for node, node_roles in roles.items()}
