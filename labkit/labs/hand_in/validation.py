"""The checks of an export's notebooks and output."""

import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import nbformat

from labkit._internal.untrusted_json import NestedTooDeeply, parse_json
from labkit.analysis.report import pdf
from labkit.errors import BadInput, LabkitError
from labkit.labs.hand_in.execution import find_incomplete_cells
from labkit.labs.hand_in.newer_runs import SAVE_FIRST
from labkit.labs.hand_in.stamp import is_pdf, read_existing_output


def read_checked_notebooks(files: Sequence[Path], output: Path | None, allow_errors: bool) -> dict[Path, Any]:
    """Read the notebooks. Raises BadInput with all problems of the notebooks and of the output."""
    notebooks: dict[Path, Any] = {}
    problems = []
    for file in files:
        try:
            notebook = _read_executed_notebook(file, allow_errors)
        except BadInput as error:
            problems += error.problems
            continue
        if any(map(file.samefile, notebooks)):
            problems.append(f"{file} is given twice; to hand in two runs of a lab, save a copy after each run")
        notebooks[file] = notebook
    if output is None:
        problems.append("several notebooks need a name for their document, as in -o report/README.md")
    else:
        problems += _find_output_problems(output)
    if problems:
        raise BadInput(list(dict.fromkeys(problems)), subject="arguments")
    return notebooks


def describe_edited_file(file: Path) -> str:
    return (
        f"you wrote or edited {file}, so nothing was overwritten; rename it, or choose another output with "
        "-o. To have your text in every hand-in, put it into a new Markdown cell of the notebook"
    )


def _find_existing_parent(file: Path) -> Path:
    return next(parent for parent in file.parents if parent.exists())


def _find_output_problems(output: Path) -> Iterator[str]:
    if output.suffix.lower() not in (".md", ".html", ".pdf"):
        yield f"{output}: the output's name must end in .md, .html or .pdf, as in report/README.md"
    elif not (parent := _find_existing_parent(output)).is_dir():
        yield f"{parent} is not a folder; choose another output with -o"
    elif not read_existing_output(output).is_replaceable:
        yield describe_edited_file(output)
    if is_pdf(output):
        try:
            pdf.find_browser()
        except LabkitError as error:
            page = shlex.quote(str(output.with_suffix(".html")))
            yield f"{error.reason}. Export with -o {page}, open that file in a browser, and choose Print, Save as PDF"


def _read_executed_notebook(file: Path, allow_errors: bool) -> Any:
    try:
        text = file.read_text(encoding="utf-8-sig")
        parse_json(text)  # nbformat has no limit on the depth
        notebook = nbformat.reads(text, as_version=4)  # type: ignore[no-untyped-call]
        incomplete = find_incomplete_cells(notebook.cells)
    except FileNotFoundError:
        raise BadInput(f"{file} does not exist") from None
    except OSError as error:
        raise BadInput(f"{file} cannot be read: {error.strerror}") from None
    except NestedTooDeeply as error:
        raise BadInput(f"{file} cannot be read: {error}") from None
    except ValueError, AttributeError, TypeError, nbformat.ValidationError:
        raise BadInput(f"{file} is not a Jupyter notebook") from None
    if allow_errors or not (problems := incomplete.describe_each()):
        return notebook
    number, problem = next(iter(problems.items()))
    advice = "run all cells and save the notebook, or pass papermill's output notebook"
    if incomplete.failed:
        advice = f"fix the error, then {advice}. If the error is expected, tag the cell `raises-exception`"
        advice += f". {SAVE_FIRST}"
    raise BadInput(f"{file}: cell {number} {problem}; {advice}. To export the rest anyway, pass --allow-errors")
