"""The report of any run: the report.md of its kind, executed and rendered as one HTML page."""

from __future__ import annotations

import html
import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from labkit.analysis.report import run_summary
from labkit.analysis.run_answers import build_answer_chart, build_summary
from labkit.analysis.run_kinds import get_run_kind
from labkit.errors import BadInput, LabkitError, RunDamaged
from labkit.results.checkers import completeness
from labkit.results.store import Run

if TYPE_CHECKING:
    from labkit.analysis.thresholds.results import ThresholdReport


class HtmlPagePath(Path):
    """The path of an HTML page, which a notebook displays as a link."""

    def _repr_html_(self) -> str | None:
        # Jupyter resolves a link relative to the notebook's folder, which is the kernel's working directory.
        link = f'<a href="{quote(os.path.relpath(self))}">Open the report</a>: <code>{html.escape(str(self))}</code>'
        return link if self.suffix == ".html" else None


def build_report_notebook(run: Run) -> dict[str, Any]:
    """Build the notebook of a run's report from the report.md of its kind, without executing it."""
    from labkit.analysis.report import template

    kind = get_run_kind(run)
    return template.build_run_notebook(kind.report_template, kind.question, kind.list_parameters())


def report(run: Run, judged: ThresholdReport | None = None) -> Path:
    """Render the report of a recorded run as one HTML page, and return the page's path.

    A notebook shows the path as a link. Threshold verdicts passed as `judged` appear at the top. The page is
    written to the run's `derived/` directory, next to the executed notebook.

    Raises RunUnreadable if no block finished, and passes on any LabkitError from the report's cells. If the run's data
    is damaged or incomplete, the error lists the damage. In that case any older HTML report is removed, and the saved
    summary marks all results as unknown.
    """
    # Import the report renderer only here, so that summarizing a run does not load it.
    from labkit.analysis.report import report as pages

    notebook = build_report_notebook(run)
    command = get_run_kind(run).build_rerun_command(run)
    try:
        if no_results := completeness.make_no_results_error(run):
            raise no_results
        executed = pages.execute_notebook(notebook, {"run_id": run}, run.notebook_path)
        return HtmlPagePath(
            pages.save_summary_and_report(executed, run, build_summary(run), build_answer_chart(run), command, judged)
        )
    except LabkitError as error:
        if problems := completeness.find_missing_or_damaged_data(run):
            error.exit_code = RunDamaged.exit_code
            for problem in problems:
                if problem != error.reason:
                    error.add_note(f"Not valid: {problem}.")
            run._save_summary(run_summary.build_damaged_run_summary(run, error.reason))
            run.report_path.unlink(missing_ok=True)  # it would show results that are no longer valid
        raise


def render_report_to(run: Run, path: Path) -> Path:
    """Render the same page as `report` to the file `path`, without writing to the run's directory.

    Raises the same errors as `report`, or BadInput if the file cannot be written.
    """
    from labkit.analysis.report import report as pages

    if no_results := completeness.make_no_results_error(run):
        raise no_results
    if path.is_dir():
        raise BadInput(f"path: {path} is a directory; specify a file, such as {path / 'report.html'}")
    command = get_run_kind(run).build_rerun_command(run)
    with tempfile.TemporaryDirectory() as folder:
        executed = pages.execute_notebook(build_report_notebook(run), {"run_id": run}, Path(folder) / "report.ipynb")
        try:
            page = pages.write_run_report(
                executed.path, path, run, build_summary(run), build_answer_chart(run), command
            )
        except OSError as error:
            raise BadInput(f"path: {path} cannot be written ({error.strerror}); specify another file") from error
    return HtmlPagePath(page)
