"""A notebook that drives servers. Its executed copy has papermill's notes: the parameters, and how each cell went.

papermill itself is not used: with its kernels and clouds it takes as long to import as a page takes to draw.
"""

from __future__ import annotations

import contextlib
import datetime as dt
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from labkit._internal import interrupts
from labkit.analysis.report.cells import Cells

_NOT_BEGUN = {"exception": None, "start_time": None, "end_time": None, "duration": None}


def drive(notebook: Path, parameters: Mapping[str, Any], cells: Cells) -> None:
    """Have `cells` execute their document. Raises what a cell raises, once what earlier cells left open is closed."""
    whole: dict[str, Any] = {
        "parameters": dict(parameters),
        "input_path": str(notebook),
        "output_path": None,
        **_NOT_BEGUN,
    }
    cells.document["metadata"]["papermill"] = whole
    for cell in cells.document["cells"]:
        cell["metadata"]["papermill"] = {**_NOT_BEGUN, "status": "pending"}
    with interrupts.sigterm(then_end=False), _timed(whole):
        try:
            for cell in cells.document["cells"]:
                with _timed(noted := cell["metadata"]["papermill"]):
                    noted.update(status="failed", exception=True)  # unless it comes to its end
                    cells.execute(cell)
                    noted.update(status="completed", exception=False)
        except BaseException as error:
            whole["exception"] = True
            interrupts.put_in_order(f"a cell ended with {type(error).__name__}")
            raise


@contextlib.contextmanager
def _timed(noted: dict[str, Any]) -> Iterator[None]:
    began = dt.datetime.now(dt.UTC)
    try:
        yield
    finally:
        ended = dt.datetime.now(dt.UTC)
        noted.update(start_time=began.isoformat(), end_time=ended.isoformat(), duration=(ended - began).total_seconds())
