"""What sessions and observers remember: the tables `sessions` and `snapshots`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from labkit.loadgen.generator.packed_rows import PackedRows
from labkit.loadgen.generator.sessions.spec import SessionsSpec
from labkit.results.parts import PartWriter
from labkit.results.schema import OUTCOMES

WRITE, READ = range(2)
_OPERATION = {"session": "i4", "key": "i4", "version": "i8", "start_ns": "i8", "end_ns": "i8", "reply_to": "i8"}
_OPERATION |= {"op": "u1", "node": "u1", "outcome": "u1"}
_SNAPSHOT = {"start_ns": "i8", "end_ns": "i8", "observer": "i4", "node": "i4"}


@contextlib.contextmanager
def recording(spec: SessionsSpec) -> Iterator[tuple[PackedRows, PackedRows]]:
    """The rows of the operations and of the snapshots, whose parts are whole when this ends."""
    names = [node.name for node in spec.nodes]
    with (
        PartWriter(spec.sessions_part, "sessions") as of_sessions,
        PartWriter(spec.snapshots_part, "snapshots") as of_observers,
    ):
        operations = PackedRows(of_sessions, spec.block, _OPERATION, op=("write", "read"), node=names, outcome=OUTCOMES)
        snapshots = PackedRows(of_observers, spec.block, _SNAPSHOT | {"versions": f"({spec.registers},)i4"}, node=names)
        try:
            yield operations, snapshots
        finally:
            operations.flush()
            snapshots.flush()
