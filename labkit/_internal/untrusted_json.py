"""Parsing of the JSON in users' files and in their servers' responses."""

import json
from typing import Any

MAX_DEPTH = 200
"""The deepest nesting that labkit accepts. Recursive code, such as nbformat's, fails at some hundred levels more."""


class NestedTooDeeply(ValueError):
    """A JSON value has more than MAX_DEPTH levels."""

    def __str__(self) -> str:
        return f"the JSON is nested more than {MAX_DEPTH} levels deep"


def parse_json(text: str | bytes) -> Any:
    """Parse JSON that is safe to process recursively. Raises ValueError, of which NestedTooDeeply is one."""
    try:
        document = json.loads(text)
    except RecursionError:
        raise NestedTooDeeply from None
    level = [document]
    for _ in range(MAX_DEPTH + 1):
        containers: list[Any] = [value.values() for value in level if isinstance(value, dict)]
        containers += [value for value in level if isinstance(value, list)]
        level = [item for container in containers for item in container]
        if not level:
            return document
    raise NestedTooDeeply
