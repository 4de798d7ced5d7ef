"""A callable module: `labkit.compare(before, after)` compares runs, and the old `labkit.compare.NAME` resolves too."""

from __future__ import annotations

import importlib
import sys
from typing import Any

from labkit._internal import deprecation, frozen_time

_STATISTICS = "labkit.analysis.statistics.compare"  # a string, so that `import labkit` does not load pandas


def __dir__() -> list[str]:
    """List this module's public names, or return an empty list if listing them would import pandas.

    freezegun calls `dir` on every loaded module, and must not trigger that import.
    """
    is_harmless = _STATISTICS in sys.modules or ("pandas" in sys.modules and not frozen_time.is_time_frozen())
    return _public() if is_harmless else []


def _public() -> list[str]:
    public = {name: value for name, value in vars(importlib.import_module(_STATISTICS)).items() if name[0] != "_"}
    globals().update(public)  # `inspect.getattr_static` must find every name that `dir` lists
    return list(public)


def __getattr__(name: str) -> Any:
    if name == "__all__":
        return _public()
    if name.startswith("_"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_STATISTICS), name)


sys.modules["labkit.compare"] = sys.modules[__name__]
deprecation.make_module_callable(__name__, "labkit.experiments.run_comparison")
