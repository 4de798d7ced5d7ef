"""How values are written in PostgreSQL's configuration files."""

from __future__ import annotations

from collections.abc import Mapping


def quoted(settings: Mapping[str, str]) -> dict[str, str]:
    """Values as they are written between quotes in a configuration file."""
    return {name: str(value).replace("\\", "\\\\").replace("'", "''") for name, value in settings.items()}
