"""Builds a run's row for `labkit runs`, for the text table or for --json."""

from pathlib import Path
from typing import Any

from labkit._internal.error_text import escape_control_characters
from labkit._internal.number_formatting import format_quantity
from labkit.cli import error_text
from labkit.errors import LabkitError
from labkit.results import layout
from labkit.results.checkers import completeness
from labkit.results.schema import Summary
from labkit.results.schema.answer import Answer
from labkit.results.store import Run, read_run

_MEASURED_STATUSES = ("measured", "complete")


def build_table_row(path: Path) -> dict[str, Any]:
    """Return a run's row for the text table. If the run has no result, the row gives the reason."""
    when = label = ""
    try:
        run = read_run(path)
        when, state, label = run.record.epoch.utc, run.state, run.label
        if state == "running":
            result, note = f"{format_quantity(len(run.blocks), 'block')} finished so far", "running"
        elif state != "complete":
            result, note = completeness.explain_incomplete(run), state
        elif answer := _load_or_compute_answer(run):
            result, note = answer.short, answer.short_warning
        else:
            result, note = "nothing was measured", "not valid"
    except LabkitError as error:
        reason = error.reason.replace(f"{path}/", "")
        return {"state": "unreadable", "when": when, "result": reason, "note": "unreadable", "label": label}
    return {"state": state, "when": when, "result": result, "note": note, "label": label}


def build_json_row(path: Path) -> dict[str, Any]:
    """Return a run's row for --json. An unreadable run is listed with the reason."""
    # Imported late, because they load pandas. The text table can usually be built without it.
    from labkit.analysis import run_kinds
    from labkit.analysis.report.run_summary import had_cpu_interference, to_json_records

    row: dict[str, Any] = {
        "id": escape_control_characters(f"{path.parent.name}/{path.name}"),
        "status": "unreadable",
        "state": "unreadable",
        "when": None,
        "sample": False,
    }
    row |= {"parameters": {}, "headline": [], "problem": None, "answer": None}
    row |= {"valid": False, "problems": [], "disturbed": None, "label": "", "note": ""}
    try:
        run = read_run(path)
        experiment = run_kinds.get_run_kind(run)
        row |= {"status": run.status, "state": run.state, "when": run.record.epoch.utc}
        row |= {"problem": completeness.explain_incomplete(run) if run.state in ("cut off", "failed") else None}
        row |= {"label": run.label, "note": run.record.note}
        row["parameters"] = {name: run.parameters.get(name) for name in experiment.key_parameters}
        if run.status in _MEASURED_STATUSES:
            stored = _read_stored_summary(run)
            row["headline"] = (
                stored.headline
                if stored is not None
                else to_json_records(experiment.findings.tabulate_main_metrics(run))
            )
            row["answer"] = answer.model_dump(mode="json") if (answer := _load_or_compute_answer(run)) else None
            row["problems"] = list(answer.problems) if answer else ["nothing was measured"]
            row["valid"] = run.state == "complete" and not row["problems"]
        row["disturbed"] = had_cpu_interference(run)
    except LabkitError as error:
        row |= {"problem": error_text.format_error(error), "valid": False}
    if not row["valid"] and not row["problems"]:
        row["problems"] = [row["problem"] or "the run is still running"]
    return row


def _read_stored_summary(run: Run) -> Summary | None:
    """Return the run's stored summary, or None if there is none or a new status or an audit may have outdated it."""
    stored = None if layout.list_audits(run.path) else run.summary()
    return stored if stored is not None and stored.status == run.status else None


def _load_or_compute_answer(run: Run) -> Answer | None:
    """Return the run's conclusions from its stored summary, or else compute them. Raises LabkitError.

    Return None if the run measured nothing.
    """
    if (stored := _read_stored_summary(run)) is not None and stored.answer is not None:
        return stored.answer
    # Imported late, because it loads pandas.
    from labkit.analysis import run_answers

    return None if completeness.make_no_results_error(run) else run_answers.build_answer(run)
