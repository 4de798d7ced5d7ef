"""labkit's version and the names under which pip installs it. The name `labkit` on PyPI belongs to another project."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from importlib.metadata import Distribution

__version__ = "0.15.0"
FULL_NAME = "postgres-labkit"
SLIM_NAME = "postgres-labkit-slim"
"""The distribution that has the same code as `FULL_NAME`, but only the dependencies for analysing runs."""


def find_installed_distribution() -> Distribution | None:
    """Return the distribution that installed labkit, or None if labkit is only on `sys.path`."""
    from importlib.metadata import distributions

    return next((dist for name in (FULL_NAME, SLIM_NAME) for dist in distributions(name=name)), None)
