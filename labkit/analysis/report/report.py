"""Writes the report of a run or a comparison: one HTML file that begins with the summary and works offline."""

import contextlib
import datetime as dt
from collections.abc import Sequence
from pathlib import Path

from labkit._internal import files
from labkit._internal.number_formatting import format_quantity
from labkit.analysis.failover_playback import Replay, replay
from labkit.analysis.html_charts import Chart
from labkit.analysis.html_charts.over_time import build_overview_chart, has_request_time_series, over_time
from labkit.analysis.html_charts.wait_events import render_wait_events
from labkit.analysis.report import csv_downloads, page
from labkit.analysis.report.limits import render_limits
from labkit.analysis.report.notebook_json import ExecutedNotebook as ExecutedNotebook
from labkit.analysis.report.notebook_json import read_notebook
from labkit.analysis.report.page import ReportFrontMatter
from labkit.analysis.report.side_by_side_table import render_primary_rows
from labkit.analysis.report.template import build_comparison_notebook
from labkit.analysis.report.template import execute_notebook as execute_notebook
from labkit.analysis.statistics.compare import get_shared_label
from labkit.analysis.summaries import run_comparison
from labkit.analysis.thresholds.results import ThresholdReport
from labkit.errors import RunUnreadable
from labkit.results.schema import Summary
from labkit.results.schema.answer import Answer
from labkit.results.store import SAMPLE_PHRASE, Run

_MAIN_METRICS = ("throughput", "latency")


def export_notebook_as_html(executed: Path, html: Path, front: ReportFrontMatter | None = None) -> Path:
    """Write an executed notebook as one self-contained HTML file, with the content of `front` at the top."""
    html.parent.mkdir(parents=True, exist_ok=True)
    files.write_atomically(html, page.render_page(read_notebook(executed), front or ReportFrontMatter()), durable=False)
    return html


def save_summary_and_report(
    executed: ExecutedNotebook,
    run: Run,
    summary: Summary,
    picture: Chart | None,
    command: str = "",
    judged: ThresholdReport | None = None,
) -> Path:
    """Store a run's summary and write its report. Return the report's path. `command` reproduces the run."""
    run._save_summary(summary)
    return write_run_report(executed.path, run.report_path, run, summary, picture, command, judged=judged)


def write_run_report(
    executed: Path,
    html: Path,
    run: Run,
    summary: Summary,
    picture: Chart | None,
    command: str = "",
    home: str = "",
    judged: ThresholdReport | None = None,
) -> Path:
    """Write a run's report from its executed notebook to `html`. `home` is the URL of an index page of reports."""
    has_requests = has_request_time_series(run)
    front = ReportFrontMatter(
        answer=judged.waive_allowed_errors(summary.answer) if judged is not None and summary.answer else summary.answer,
        picture=picture,
        facts=[*filter(None, [run.label]), *_collect_header_facts([run]), *filter(None, [run.record.note])],
        command=command,
        over_time=build_overview_chart(run) if has_requests else None,
        build_all_metrics_chart=(lambda: over_time(run)) if has_requests else None,
        downloads=csv_downloads.build_run_downloads(run, summary),
        footer=f"Recorded with labkit as {run.id} ({run.state})",
        home=home,
        replay=_load_replay(run),
        thresholds=judged,
        waits=_render_waits(run),
        limits=render_limits(run) if has_requests else "",
        primary_table=render_primary_rows(run) if has_requests else "",
    )
    return export_notebook_as_html(executed, html, front)


def _load_replay(run: Run) -> Replay | None:
    with contextlib.suppress(RunUnreadable):  # the summary already names the damaged file
        return replay(run)
    return None


def _render_waits(run: Run) -> str:
    with contextlib.suppress(RunUnreadable):  # the summary already names the damaged file
        return render_wait_events(run)
    return ""


def write_comparison_report(
    a: Sequence[Run], b: Sequence[Run], answer: Answer, judged: ThresholdReport | None = None
) -> Path:
    """Write a report that compares the runs `b` with the runs `a`. Store it with `b`'s last run and return its path."""
    notebook, html = b[-1]._get_comparison_paths(a)
    ids = [",".join(run.id for run in runs) for runs in (a, b)]
    executed = execute_notebook(build_comparison_notebook(), {"runs_a": [*a], "runs_b": [*b]}, notebook)
    front = ReportFrontMatter(
        answer=answer,
        picture=run_comparison.build_comparison_chart(answer),
        facts=[
            *_collect_header_facts([*a, *b]),
            *(f"{name} is {_format_short_run_ids(runs)}" for name, runs in (("A", a), ("B", b))),
        ],
        command=f"labkit compare {ids[0]} {ids[1]}",
        over_time=over_time(a, b, metrics=_MAIN_METRICS) if all(map(has_request_time_series, (*a, *b))) else None,
        downloads=csv_downloads.build_comparison_downloads(a, b),
        footer=f"A {ids[0]}; B {ids[1]}".replace(",", ", "),
        thresholds=judged,
    )
    return export_notebook_as_html(executed.path, html, front)


def _format_short_run_ids(runs: Sequence[Run]) -> str:
    """Return the runs' short ids, as `labkit runs` lists them, with their label if they have one."""
    ids = ", ".join(run.path.name.rpartition("-")[2] for run in runs)
    return f"“{label}” ({ids})" if (label := get_shared_label(runs)) else ids


def _describe_samples(runs: Sequence[Run]) -> list[str]:
    if not (samples := [run for run in runs if run.is_sample]):
        return []
    return [SAMPLE_PHRASE if len(runs) == 1 else f"samples that come with labkit: {_format_short_run_ids(samples)}"]


def _collect_header_facts(runs: Sequence[Run]) -> list[str]:
    """Return the runs' experiment, date, PostgreSQL version and core count, and whether they are samples."""
    records = [run.record for run in runs]
    days = [dt.datetime.fromisoformat(record.epoch.utc) for record in records]
    facts = (
        [run.experiment for run in runs],
        _describe_samples(runs),
        [f"{day.day} {day:%b %Y}" for day in days],
        [f"PostgreSQL {record.postgresql.version.partition(' ')[0]}" for record in records if record.postgresql],
        [
            format_quantity(host.sampled_cores, "core") + (" in Docker's virtual machine" if host.engine_cores else "")
            for record in records
            if (host := record.host)
        ],
    )
    return [", ".join(dict.fromkeys(values)) for values in facts if values]
