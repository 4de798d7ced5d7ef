"""Callbacks that let low-level modules use higher-level code without importing it directly.

`Run` needs the analysis code for methods such as `plot`, and `_internal/deprecation.py` needs the deprecated aliases.
The callbacks import that code on first use.
"""

from __future__ import annotations

from types import ModuleType

from labkit._internal import deprecation
from labkit.results import analysis_hook


def register_layer_hooks() -> None:
    """Register the functions that import Run's analysis methods and the deprecated aliases. Called once, on import."""
    analysis_hook.register_loader(_load_run_api)
    deprecation.register_alias_loader(_load_aliases)


def _load_run_api() -> analysis_hook.RunAnalysisApi:
    from labkit.experiments import run_analysis_methods

    return run_analysis_methods


def _load_aliases() -> ModuleType:
    from labkit._compat import aliases

    return aliases
