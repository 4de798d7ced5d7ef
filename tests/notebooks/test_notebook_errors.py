"""Errors in executed notebooks: a LabkitError is brief in the saved notebook, and reaches the CLI with all fields."""

import os
from pathlib import Path
from typing import Any

import nbformat
import pytest

from labkit._internal import interrupts
from labkit._internal.remedies import Remedy
from labkit.analysis.report import report
from labkit.cli import error_text
from labkit.errors import LabkitError, RunError

RAISES = """
from labkit.errors import ClusterError
from labkit._internal.remedies import Remedy
error = ClusterError("it hangs", node="pg1", remedy=Remedy("rejoin", "helps", node="pg1", name="own"), log_tail="FATAL")
error.add_note("What was measured is kept.")
raise error
"""
INTERRUPTED = """
import os, signal
from labkit.loadgen.generator.generator_pool import LoadInterrupted
try:
    os.kill(os.getpid(), signal.SIGTERM)
except KeyboardInterrupt as interrupt:
    os.kill(os.getpid(), signal.SIGTERM)  # a second one changes nothing
    raise LoadInterrupted([]) from interrupt
"""


def notebook(source: str) -> dict[str, Any]:
    return dict(nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(source)]))


def test_labkit_error_from_a_cell_keeps_its_fields_and_formats_its_remedy_for_the_shell(tmp_path: Path) -> None:
    copy = tmp_path / "copy.ipynb"
    with pytest.raises(LabkitError) as caught:
        report.execute_notebook(notebook(RAISES), {}, output=copy)
    error = caught.value
    assert (error.reason, error.node, error.log_tail) == ("it hangs", "pg1", "FATAL")
    assert error.remedy == Remedy("rejoin", "helps", node="pg1", name="own")
    assert error_text.format_error(error).splitlines() == [
        f"pg1: it hangs; `labkit rejoin pg1 --name own` helps, or see the executed notebook, {copy}",
        "  last lines of the log of pg1:",
        "    FATAL",
        "What was measured is kept.",
    ]
    (shown,) = [
        output
        for cell in nbformat.read(copy, as_version=4).cells
        for output in cell.get("outputs", [])
        if output.output_type == "error"
    ]
    assert shown.traceback == ["line 5: raise error", *shown.traceback[1:]]
    assert shown.traceback[1].startswith('ClusterError: pg1: it hangs; `labkit.command("rejoin pg1 --name own")` helps')


def test_unexpected_exception_keeps_its_traceback_in_the_saved_notebook(tmp_path: Path) -> None:
    copy = tmp_path / "copy.ipynb"
    with pytest.raises(RunError, match=r"cell \d of the report: ZeroDivisionError: .*executed notebook, ") as bug:
        report.execute_notebook(notebook("1 / 0"), {}, output=copy)
    assert str(copy) in str(bug.value)
    assert "Traceback" in copy.read_text(encoding="utf-8")


def test_sigterm_interrupts_a_notebook_with_exit_code_143(tmp_path: Path) -> None:
    with pytest.raises(KeyboardInterrupt) as caught, interrupts.raise_on_sigterm(then_end=False):
        report.execute_notebook(notebook(INTERRUPTED), {}, output=tmp_path / "copy.ipynb")
    assert interrupts.interrupt_exit_code(caught.value) == 143


def test_cells_run_in_process_and_the_saved_notebook_is_private(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Without a kernel, there is no port on which other users could read the cells."""
    copy = tmp_path / "drawn" / "copy.ipynb"
    report.execute_notebook(notebook("import os; print('said'); os.getpid(), vus"), {"vus": 3}, copy)
    made = nbformat.read(copy, as_version=4)
    nbformat.validate(made)
    said, value = made.cells[-1].outputs
    assert (said.text, value.data["text/plain"]) == ("said\n", f"({os.getpid()}, 3)")
    assert capsys.readouterr() == ("", "")
    assert [each.stat().st_mode & 0o777 for each in (copy.parent, copy)] == [0o700, 0o600]
