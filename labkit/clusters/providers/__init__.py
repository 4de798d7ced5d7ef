"""Where servers come from. `provider` gives one by name; declared.py says what each can do."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import lazy_loader

from labkit.errors import BadInput

if TYPE_CHECKING:
    from labkit.clusters.providers.provisioning import Provider
else:  # on first use: those who only read runs import the declarations from here, and may have no psycopg
    _OFFERED = {
        "attach.provider": ["AttachProvider"],
        "embedded.provider": ["EmbeddedProvider"],
        "provisioning": ["Provider"],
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


def provider(name: str) -> Provider:
    """The provider of that name. Raises BadInput naming those that exist."""
    try:
        return PROVIDERS[name]()
    except KeyError:
        raise BadInput(f"there is no provider {name!r}; there are: {', '.join(PROVIDERS)}") from None
