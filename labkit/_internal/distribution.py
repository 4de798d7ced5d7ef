"""labkit's version, and the names under which it is installed. `labkit` on PyPI is somebody else's package."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from importlib.metadata import Distribution

__version__ = "0.3.0"
WHOLE = "postgres-labkit"
SLIM = "postgres-labkit-slim"
"""The same code, with the packages that analysing needs."""
_EARLIER = "labkit"  # in a checkout that was pulled and not installed again


def installed() -> Distribution | None:
    """The distribution that has brought labkit; None if it is merely on Python's path."""
    from importlib.metadata import distributions

    return next((found for name in (WHOLE, SLIM, _EARLIER) for found in distributions(name=name)), None)
