"""An engine for papermill that starts no kernel. papermill sets the parameters, and notes how long each cell took."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import nbformat
import papermill
from papermill.engines import Engine, NotebookExecutionManager, papermill_engines

from labkit import interrupts
from labkit.analysis.report.cells import Cells


class _InProcess(Engine):  # type: ignore[misc]
    @classmethod
    def execute_managed_notebook(cls, nb_man: NotebookExecutionManager, *_: Any, cells: Cells, **__: Any) -> None:
        cells.document = nb_man.nb
        for cell in nb_man.nb.cells:
            nb_man.cell_start(cell)
            try:
                cells.execute(cell)
            except BaseException:
                nb_man.cell_exception(cell)
                raise
            finally:
                nb_man.cell_complete(cell)
            # papermill reads the outputs by attribute.
            cell.update(nbformat.from_dict(cell))  # type: ignore[no-untyped-call]


papermill_engines.register("labkit", _InProcess)


def drive(notebook: Path, parameters: Mapping[str, Any], cells: Cells) -> None:
    """Have `cells` execute a notebook. Raises what a cell raises, once what earlier cells left open is closed."""
    template = str(notebook).replace("{", "{{").replace("}", "}}")  # papermill puts parameters into a path
    with interrupts.sigterm(then_end=False):
        try:
            papermill.execute_notebook(template, None, dict(parameters), "labkit", progress_bar=False, cells=cells)
        except BaseException as error:
            interrupts.put_in_order(f"a cell ended with {type(error).__name__}")
            raise
