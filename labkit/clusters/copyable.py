"""One more power of a node. It is not in powers.py, which must do without psycopg: it takes a connection."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol, runtime_checkable

from labkit.clusters.sql import Connection


@runtime_checkable
class Copyable(Protocol):
    """A node whose PostgreSQL may have come without its tools, and that can be made a replica all the same."""

    def has(self, program: str) -> bool: ...

    def check_copy(self, primary: Connection) -> None:
        """Raises ClusterError if no base backup of it can be taken here, with or without pg_basebackup."""
        ...

    def copy_from(self, primary: Connection, settings: Mapping[str, str]) -> None:
        """Take a base backup, where there is no data, over an administrator's connection. Raises ClusterError."""
        ...
