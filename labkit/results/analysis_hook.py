"""The protocol of the analysis functions that the methods of `Run` call.

This package must not import experiment code, which the functions need. So `labkit/_layer_hooks.py` registers them from
outside. `import labkit` loads this module: keep its imports light.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from pathlib import Path

    import pandas as pd

    from labkit.results.schema.answer import Answer


class RunAnalysisApi(Protocol):
    """The functions that implement a `Run`'s analysis methods. See `AnalysisMixin` for what they return."""

    def build_answer(self, run: Any) -> Answer: ...
    def explain_failure(self, run: Any) -> str | None: ...
    def list_warnings(self, run: Any) -> list[str]: ...
    def format_as_text(self, run: Any) -> str: ...
    def write_report(self, run: Any, path: str | Path | None) -> Path: ...
    def tabulate_main_results(self, run: Any) -> pd.DataFrame: ...
    def tabulate_requests(self, run: Any) -> pd.DataFrame: ...
    def tabulate_per_second(self, run: Any) -> pd.DataFrame: ...
    def tabulate_resources(self, run: Any) -> pd.DataFrame: ...
    def plot(self, run: Any, metrics: str | Sequence[str] | None, options: Mapping[str, Any]) -> Any: ...
    def build_mime_bundle(self, run: Any) -> dict[str, Any]: ...
    def display(self, run: Any, bundle: Mapping[str, Any]) -> None: ...


_load: Callable[[], RunAnalysisApi]


def register_loader(loader: Callable[[], RunAnalysisApi]) -> None:
    """Register the function that imports and returns the `RunAnalysisApi`. The loader is called on demand."""
    global _load
    _load = loader


def load_analysis_api() -> RunAnalysisApi:
    return _load()
