"""Which nodes claim to be primary, and when: every node is asked all the time, over connections of its own."""

from __future__ import annotations

import time
from collections.abc import Sequence

from labkit.lab.cluster.node import Node
from labkit.lab.managers.per_node import PerNode
from labkit.lab.routing.asking import answers
from labkit.run.schema import Claim


class Claims(PerNode):
    """Asks from the beginning of a with-block to its end. `epoch_ns`: the run's, on the monotonic clock.

    A node claims to be primary from an answer that says so until the last one before it answers otherwise, or not.
    """

    def __init__(self, nodes: Sequence[Node], epoch_ns: int) -> None:
        self._epoch_ns = epoch_ns
        self._found: dict[str, list[list[int]]] = {node.name: [] for node in nodes}
        self._now: dict[str, bool] = dict.fromkeys(self._found, False)
        super().__init__(nodes, self._ask, "claims")

    def now(self) -> list[str]:
        """The nodes whose last answer says that they are primary."""
        return [name for name, claims in self._now.items() if claims]

    def since_ns(self, node: str) -> int | None:
        """When the claim began that a node makes now; None if it makes none."""
        return self._found[node][-1][0] if self._now[node] else None

    def found(self) -> list[Claim]:
        """All spans so far, in order of time."""
        spans = [(begin, end, name) for name, mine in self._found.items() for begin, end in mine]
        return [Claim(node=name, from_ns=begin, to_ns=end) for begin, end, name in sorted(spans)]

    def _ask(self, node: Node) -> None:
        spans = self._found[node.name]
        for in_recovery in answers(node.connect, b"SELECT pg_is_in_recovery()", self._ending):
            claims, at_ns = in_recovery == "f", time.monotonic_ns() - self._epoch_ns
            if claims and self._now[node.name]:
                spans[-1][1] = at_ns
            elif claims:
                spans.append([at_ns, at_ns])
            self._now[node.name] = claims
