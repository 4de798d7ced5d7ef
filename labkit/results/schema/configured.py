"""How a server was set up when a read load began."""

from __future__ import annotations

from labkit.results.schema.base import Record


class Tuned(Record):
    """A setting that has not PostgreSQL's built-in default."""

    value: str
    default: str


class Configured(Record):
    """What somebody may change on a server between two runs."""

    version: str
    tls: bool  # whether labkit's connections are encrypted
    settings: dict[str, Tuned]  # numbers, switches and choices, and a few texts that hold no secret
    indexes: dict[str, str] | None = None  # schema.name -> table and columns; None: of a replica, or too many
