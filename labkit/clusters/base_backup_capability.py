"""The capability of a node to take a base backup without PostgreSQL's client tools.

The protocol takes a psycopg connection, so it cannot be in capabilities.py, which must not import psycopg.
"""

from collections.abc import Mapping
from typing import Protocol, runtime_checkable

from labkit.clusters.sql import Connection


@runtime_checkable
class SupportsBaseBackup(Protocol):
    """A node that can be rebuilt as a replica even if its PostgreSQL build has no pg_basebackup or pg_rewind."""

    def has_program(self, program: str) -> bool: ...

    def check_base_backup(self, primary: Connection) -> None:
        """Raise ClusterError if this node cannot use a base backup of `primary`, such as one with tablespaces."""
        ...

    def take_base_backup(self, primary: Connection, settings: Mapping[str, str]) -> None:
        """Take a base backup into a node without data, over a superuser connection. Raises ClusterError."""
        ...
