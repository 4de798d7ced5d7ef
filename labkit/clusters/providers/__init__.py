"""Providers of servers: embedded processes, Docker containers, attached servers, and the user's Compose project.

`get_provider` returns one of the first three by name; `labkit.compose` opens a Compose project.
provider_metadata.py lists each provider's capabilities without loading it.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from labkit.errors import BadInput

if TYPE_CHECKING:
    from labkit.clusters.providers.interface import Provider


def _create_provider(module: str, class_name: str) -> Provider:
    # Import late: code that only reads runs also imports this package, and may not have psycopg.
    provider: Provider = getattr(importlib.import_module(f"{__name__}.{module}"), class_name)()
    return provider


PROVIDERS: dict[str, Callable[[], Provider]] = {
    "embedded": partial(_create_provider, "embedded.provider", "EmbeddedProvider"),
    "docker": partial(_create_provider, "docker.provider", "DockerProvider"),
    "attach": partial(_create_provider, "attach.provider", "AttachProvider"),
}


def get_provider(name: str) -> Provider:
    """Return the provider called `name`. Raises BadInput, which lists the valid names."""
    try:
        return PROVIDERS[name]()
    except KeyError:
        hint = "; `labkit.compose(project)` finds the cluster of a Compose project" if name == "compose" else ""
        raise BadInput(f"there is no provider {name!r}; there are: {', '.join(PROVIDERS)}{hint}") from None
