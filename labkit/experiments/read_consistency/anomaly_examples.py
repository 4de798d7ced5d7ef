"""Examples of anomalies: the commits involved, and the reads that saw or missed them."""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from labkit._internal.names import Anomaly, ReadPolicy
from labkit.experiments.read_consistency.policy_stats import list_completed_blocks
from labkit.results.schema import AnomalyExampleOperation, ConsistencyBlock
from labkit.results.store import Run


@dataclass(frozen=True)
class AnomalyExample:
    """The commits and reads that demonstrate one anomaly, in time order.

    A commit is placed at the time when it started, and a read at the time when it ended. So a read comes after every
    commit that it saw, even if the two overlapped.
    """

    anomaly: Anomaly
    policy: ReadPolicy
    roles: Mapping[str, str]
    """Each node's role at the time, such as "primary"."""
    operations: tuple[AnomalyExampleOperation, ...]

    @property
    def has_overlapping_operations(self) -> bool:
        """Whether any operation began before an earlier one had ended."""
        return any(later.start_ns < earlier.end_ns for earlier, later in itertools.combinations(self.operations, 2))

    @property
    def commits(self) -> dict[int, tuple[str, int]]:
        """The commits involved, as row number -> (letter that names the commit, version written): {3: ("A", 17)}."""
        newest: dict[int, int] = {}
        for operation in self.operations:
            for register, version in operation.versions.items():
                newest[register] = max(version, newest.get(register, 0))
        return {register: (chr(ord("A") + index), newest[register]) for index, register in enumerate(newest)}

    def get_visibility_by_commit(self, operation: AnomalyExampleOperation) -> dict[str, bool]:
        """Return whether the operation saw each commit to the rows that it accessed: {"A": True, "B": False}."""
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


def _determine_node_roles(block: ConsistencyBlock, operations: Sequence[AnomalyExampleOperation]) -> dict[str, str]:
    """Return the role of each node in the example: "primary", "old primary", "replica", or "replica, then primary"."""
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
