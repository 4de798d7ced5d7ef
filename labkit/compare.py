"""`labkit.compare(before, after)`, with the functions of the module that had this name in earlier releases."""

from __future__ import annotations

import importlib
from typing import Any

from labkit import renamed

_STATISTICS = "labkit.analysis.statistics.compare"  # by its name: `import labkit` loads no pandas


def __dir__() -> list[str]:
    public = {name: value for name, value in vars(importlib.import_module(_STATISTICS)).items() if name[0] != "_"}
    globals().update(public)  # `inspect.getattr_static` finds what is listed
    return list(public)


def __getattr__(name: str) -> Any:
    if name == "__all__":
        return __dir__()
    if name.startswith("_"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_STATISTICS), name)


renamed.also_a_function(__name__, "labkit.experiments.compared")
