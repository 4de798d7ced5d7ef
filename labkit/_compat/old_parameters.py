"""What programs and notebooks of earlier releases expect of parameters."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Mapping, Set
from typing import Any

NOTEBOOK_DEFAULTS: Mapping[str, Mapping[str, object]] = {
    "failover": {"writers": 4, "before_s": 1.0, "after_s": 0.5},
    "read-scaling": {
        "workload": "select-only",
        "arms": "primary-only,replicas-round-robin",
        "vus": 50,
        "connections": 16,
        "duration_s": 6.0,
        "interventions_s": 10.0,
    },
}
"""Values that earlier releases shipped in each experiment's parameter cell. They do not count as edits by the user."""


def accept_old_notebook_defaults(cls: Any) -> None:
    """Keep `Parameters.warn_about_ignored_edits` from warning about the values in `NOTEBOOK_DEFAULTS`."""
    warn = cls.warn_about_ignored_edits

    @functools.wraps(warn)
    def warn_about_other_values(self: Any, names: Set[str], injected: Set[str]) -> None:
        shipped = NOTEBOOK_DEFAULTS.get(getattr(self, "experiment", ""), {}).items() & self.as_dict().items()
        warn(self, names - {name for name, _ in shipped}, injected)

    cls.warn_about_ignored_edits = warn_about_other_values


def add_text_behaviour(cls: Any) -> None:
    """Let a `CommaSeparatedTuple` be used as its text, because list parameters were strings in labkit 0.1.

    Its hash remains the tuple's, so a set or dict does not find it under its text. That is why `==` with text warns.
    """

    def equals(self: Any, other: object) -> bool:
        if not isinstance(other, str):
            return tuple.__eq__(self, other)
        warnings.warn("a list parameter is now a tuple: compare str(value) with text", DeprecationWarning, stacklevel=2)
        return str(self) == other

    def get_text_method(self: Any, name: str) -> Any:
        if name.startswith("_") or not hasattr(str, name):
            raise AttributeError(f"{cls.__name__!r} object has no attribute {name!r}", name=name, obj=self)
        return getattr(str(self), name)

    cls.__eq__, cls.__ne__, cls.__getattr__ = equals, object.__ne__, get_text_method
    cls.__add__ = lambda self, other: str(self) + other if isinstance(other, str) else tuple.__add__(self, other)
    cls.__radd__ = lambda self, other: other + str(self)
