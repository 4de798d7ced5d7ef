"""The display of a run in a notebook: its summary and main chart, with the figures that `labkit.collect` reads."""

from collections.abc import Mapping
from typing import Any

from labkit._internal.notice_records import FIGURES_MIME
from labkit.analysis.html_charts.markup import tag
from labkit.analysis.html_charts.notebook_output import CellOutput, build_html_output, display_outputs
from labkit.analysis.notebook_figures import build_run_metadata
from labkit.analysis.run_answers import build_answer, build_answer_chart
from labkit.analysis.summaries import html, plain_text
from labkit.errors import LabkitError
from labkit.results.store import Run


def build_mime_bundle(run: Run) -> dict[str, Any]:
    """Return a run's notebook representations by MIME type: its summary if there is one, else a status line."""
    state = _format_status_line(run)
    if run.state == "running":
        return {"text/plain": state}
    try:
        run_answer, figure = build_answer(run), build_answer_chart(run)
    except LabkitError:  # a later notebook cell that reads the run's results will raise this error
        return {"text/plain": state}
    metadata = build_run_metadata(run, run_answer)
    return {
        "text/plain": f"{plain_text.render_summary(run_answer, spare=5)}\n\n{state}",
        "text/html": html.render_for_notebook(run_answer, figure, state),
        FIGURES_MIME: metadata,
    }


def display_run(run: Run, bundle: Mapping[str, Any]) -> None:
    """Show a run's summary in a notebook as text and images, instead of the styled HTML in its MIME `bundle`."""
    if "text/html" not in bundle:  # the run has no summary
        display_outputs([CellOutput(bundle)])
        return
    run_answer, figure = build_answer(run), build_answer_chart(run)
    question = CellOutput({**bundle, **build_html_output(tag("em", run_answer.question)).data})
    images = figure.to_cell_outputs() if figure else []
    summary = html.build_summary_output(run_answer)
    follow_ups = html.build_follow_up_questions_output(run_answer, _format_status_line(run))
    display_outputs([question, summary, *images, follow_ups])


def _format_status_line(run: Run) -> str:
    return f"{run._caption}: {run.state}"
