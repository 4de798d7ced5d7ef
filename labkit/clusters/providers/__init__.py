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
else:  # lazy: code that only reads runs imports the declarations from this package, and may have no psycopg
    _OFFERED = {
        "attach.provider": ["AttachProvider"],
        "embedded.provider": ["EmbeddedProvider"],
        "interface": ["Provider"],
    }
    __getattr__, _, _ = lazy_loader.attach(__name__, submod_attrs=_OFFERED)


def _embedded() -> Provider:
    from labkit.clusters.providers.embedded.provider import EmbeddedProvider

    return EmbeddedProvider()


def _docker() -> Provider:
    from labkit.clusters.providers.docker.provider import ComposeProvider

    return ComposeProvider()


def _attach() -> Provider:
    from labkit.clusters.providers.attach.provider import AttachProvider

    return AttachProvider()


PROVIDERS: dict[str, Callable[[], Provider]] = {
    "embedded": _embedded,
    "docker": _docker,
    "attach": _attach,
}


def get_provider(name: str) -> Provider:
    """Return the provider called `name`. Raises BadInput, which lists the valid names."""
    try:
        return PROVIDERS[name]()
    except KeyError:
        raise BadInput(f"there is no provider {name!r}; there are: {', '.join(PROVIDERS)}") from None
