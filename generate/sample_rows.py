"""Generates the rows that `labkit runs` shows for the sample runs."""

import json

from labkit._internal import paths
from labkit.cli.sample_rows import compute_row_key, find_sample_row
from labkit.results import layout
from labkit.results.store import Run, read_run


def render_sample_rows(*, reuse_rows: bool) -> str:
    """Return the rows of all samples as JSON. With `reuse_rows`, analyse only the samples that are new or edited."""
    rows = {}
    for path in layout.list_runs(paths.sample_runs_folder()):
        row = find_sample_row(path) if reuse_rows else None
        rows[compute_row_key(path)] = row or build_sample_row(read_run(path))
    return json.dumps(rows, ensure_ascii=False, indent=1, sort_keys=True) + "\n"


def build_sample_row(run: Run) -> dict[str, str]:
    """Analyse a sample. Unlike `build_table_row`, ignore any summary that an earlier report stored in this checkout."""
    answer = run.answer
    return {
        "state": run.state,
        "when": run.record.epoch.utc,
        "result": answer.short,
        "note": answer.short_warning,
        "label": run.label,
    }
