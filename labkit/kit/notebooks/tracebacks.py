"""One-line IPython messages, instead of tracebacks, for an interrupt inside labkit and for a cell run out of order.

`labkit lab` loads this module into its kernels as an extension. In other kernels, the handler is installed when a
notebook's parameters are validated.
"""

import json
import re
import sys
import traceback
from pathlib import Path
from types import TracebackType
from typing import Any

from labkit._internal import paths
from labkit.errors import format_caller_line
from labkit.kit.notebooks.error_scrolling import scroll_to_error


def install_exception_handler() -> None:
    """Install the exception handler. Do nothing outside IPython, or if another custom handler is installed."""
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    if shell is not None and not shell.custom_exceptions:
        shell.set_custom_exc((KeyboardInterrupt, NameError), _show_exception)


def load_ipython_extension(shell: Any) -> None:
    """Install the handler, and scroll to each cell that fails. IPython calls this for `--ext`."""
    shell.events.register("post_run_cell", scroll_to_error)
    install_exception_handler()


def _show_exception(
    shell: Any, kind: type[BaseException], error: Any, trace: TracebackType, tb_offset: Any = None
) -> None:
    if message := _format_short_message(error):
        error._render_traceback_ = lambda: [*format_caller_line(error), f"{kind.__name__}: {message}"]
    shell.showtraceback((kind, error, trace), tb_offset=tb_offset)


def _format_short_message(error: BaseException) -> str:
    """Return the one-line message for an error; "" if it is unrelated to labkit, or is a bug in labkit."""
    frames = traceback.extract_tb(error.__traceback__)
    in_labkit = any(Path(frame.filename).is_relative_to(paths.PACKAGE) for frame in frames)
    if isinstance(error, NameError):
        if in_labkit or error.name not in _find_names_defined_by_lessons():
            return ""
        return f"`{error.name}` is not set yet. Run the cells above this one first: Run > Run All Above Selected Cell."
    return "any results measured so far are kept; `labkit runs` lists them." if in_labkit else ""


def read_lesson_code_cells() -> list[list[str]]:
    """Return the source of the code cells of each lesson notebook that ships with labkit."""
    notebooks = (json.loads(path.read_text(encoding="utf-8")) for path in paths.notebooks_folder().glob("[0-9]*.ipynb"))
    return [
        ["".join(cell["source"]) for cell in notebook["cells"] if cell["cell_type"] == "code"] for notebook in notebooks
    ]


def _find_names_defined_by_lessons() -> set[str]:
    """Return the names that the shipped lesson notebooks assign or import."""
    code = [cell for cells in read_lesson_code_cells() for cell in cells]
    matches = re.findall(r"^([\w, ]+) = |\bimport (.+)$", "\n".join(code), re.MULTILINE)
    return {name for assigned, imported in matches for name in (assigned or imported).split(", ")}
