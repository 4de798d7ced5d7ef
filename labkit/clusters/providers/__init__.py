"""Providers of servers: embedded processes, Docker containers, and attached servers that already exist.

`get_provider` returns a provider by name. provider_metadata.py lists each provider's capabilities without loading it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import lazy_loader

from labkit.errors import BadInput

if TYPE_CHECKING:
    from labkit.clusters.providers.interface import Provider
else:  # Import lazily: code that only reads runs also imports this package, and may not have psycopg.
    _LAZY_EXPORTS = {
        "attach.provider": ["AttachProvider"],
        "embedded.provider": ["EmbeddedProvider"],
        "interface": ["Provider"],
    }
    __getattr__, _, _ = lazy_loader.attach(__name__, submod_attrs=_LAZY_EXPORTS)


def _create_embedded_provider() -> Provider:
    from labkit.clusters.providers.embedded.provider import EmbeddedProvider

    return EmbeddedProvider()


def _create_docker_provider() -> Provider:
    from labkit.clusters.providers.docker.provider import ComposeProvider

    return ComposeProvider()


def _create_attach_provider() -> Provider:
    from labkit.clusters.providers.attach.provider import AttachProvider

    return AttachProvider()


PROVIDERS: dict[str, Callable[[], Provider]] = {
    "embedded": _create_embedded_provider,
    "docker": _create_docker_provider,
    "attach": _create_attach_provider,
}


def get_provider(name: str) -> Provider:
    """Return the provider called `name`. Raises BadInput, which lists the valid names."""
    try:
        return PROVIDERS[name]()
    except KeyError:
        raise BadInput(f"there is no provider {name!r}; there are: {', '.join(PROVIDERS)}") from None
