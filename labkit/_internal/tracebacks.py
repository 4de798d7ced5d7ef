"""What IPython shows of an interrupt in labkit and of a cell that was run too early: a sentence, not frames.

`labkit lab` loads it into its kernels as an extension; elsewhere a notebook's check of its parameters does.
"""

from __future__ import annotations

import json
import re
import sys
import traceback
from pathlib import Path
from types import TracebackType
from typing import Any

from labkit._internal import paths
from labkit.errors import called_at


def shorten() -> None:
    """Have IPython show these as a sentence from now on. Does nothing outside IPython, or if it has another handler."""
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    if shell is not None and not shell.custom_exceptions:
        shell.set_custom_exc((KeyboardInterrupt, NameError), _show)


def load_ipython_extension(_: Any) -> None:
    """What IPython calls for `--ext`."""
    shorten()


def _show(shell: Any, kind: type[BaseException], error: Any, trace: TracebackType, tb_offset: Any = None) -> None:
    if said := _said(error):
        error._render_traceback_ = lambda: [*called_at(error), f"{kind.__name__}: {said}"]
    shell.showtraceback((kind, error, trace), tb_offset=tb_offset)


def _said(error: BaseException) -> str:
    """The sentence for an error; empty if it has nothing to do with labkit, or is a bug of labkit's."""
    frames = traceback.extract_tb(error.__traceback__)
    within = any(Path(frame.filename).is_relative_to(Path(__file__).parents[1]) for frame in frames)
    if isinstance(error, NameError):
        if within or error.name not in _set_by_lessons():
            return ""
        return f"`{error.name}` is not set yet. Run the cells above this one first: Run > Run All Above Selected Cell."
    return "what was measured until then, if anything, is kept: `labkit runs` lists it." * within


def original_cells() -> list[list[str]]:
    """The code of each original notebook, cell by cell."""
    notebooks = (json.loads(path.read_text(encoding="utf-8")) for path in paths.notebooks().glob("[0-9]*.ipynb"))
    return [["".join(cell["source"]) for cell in each["cells"] if cell["cell_type"] == "code"] for each in notebooks]


def _set_by_lessons() -> set[str]:
    """The names that the cells of the original notebooks assign or import."""
    code = [cell for cells in original_cells() for cell in cells]
    lists = re.findall(r"^([\w, ]+) = |\bimport (.+)$", "\n".join(code), re.MULTILINE)
    return {name for assigned, imported in lists for name in (assigned or imported).split(", ")}
