"""Which nodes claim to be primary, and when: every node is asked all the time, over connections of its own."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence

import psycopg

from labkit.errors import ClusterError
from labkit.lab.cluster import sql
from labkit.lab.cluster.node import Node
from labkit.lab.managers.per_node import PerNode
from labkit.run.schema import Claim

_QUESTION = b"SELECT pg_is_in_recovery()"
_PATIENCE_S = 1.0
_CONNECT_S = 2  # no part of any outage: a server that wakes up lets in who is waiting


class Claims(PerNode):
    """Asks from the beginning of a with-block to its end. `epoch_ns`: the run's, on the monotonic clock.

    A node claims to be primary from an answer that says so until the last one before it answers otherwise, or not.
    """

    def __init__(self, nodes: Sequence[Node], epoch_ns: int, interval_s: float = 0.1) -> None:
        self._epoch_ns, self._interval_s = epoch_ns, interval_s
        self._found: dict[str, list[list[int]]] = {node.name: [] for node in nodes}
        self._now: dict[str, bool | None] = dict.fromkeys(self._found)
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
        with contextlib.ExitStack() as opened:
            connection: sql.Connection | None = None
            while not self._ending.wait(self._interval_s):
                try:
                    if connection is None:
                        connection = opened.enter_context(contextlib.closing(node.connect(connect_timeout=_CONNECT_S)))
                    claims = sql.answer(connection, _QUESTION, _PATIENCE_S) == "f"
                except (ClusterError, psycopg.Error):
                    opened.close()
                    connection, claims = None, None
                self._note(node.name, claims, time.monotonic_ns() - self._epoch_ns)

    def _note(self, name: str, claims: bool | None, at_ns: int) -> None:
        spans = self._found[name]
        if claims and self._now[name]:
            spans[-1][1] = at_ns
        elif claims:
            spans.append([at_ns, at_ns])
        self._now[name] = claims
