"""`labkit runs`, which lists the recorded runs with their results, and `labkit clean`, which deletes old runs."""

import contextlib
import datetime as dt
import hashlib
import json
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, Self

import click

import labkit
from labkit._internal import files, paths
from labkit._internal.error_text import escape_control_characters
from labkit._internal.number_formatting import UNKNOWN, format_quantity
from labkit._internal.progress import Progress
from labkit._internal.remedies import Remedy
from labkit.analysis.summaries.line_wrapping import TERMINAL_WIDTH, truncate
from labkit.cli import error_text, sample_rows, short_run_names
from labkit.cli.options import as_json_option, make_older_than_option, print_result
from labkit.clusters.system import private_folders
from labkit.results import cleanup, layout, run_names

_SHORT_EXPERIMENT_WIDTH = 17  # experiment names are cut to this width if the table is too wide
_MAX_NAME_WIDTH = 22  # a longer run name overflows its column, so that users can still copy all of it
RunListRow = dict[str, Any]
"""A run's entry in the list, as JSON values. Always includes `state`."""


class _RunListCache:
    """Cache of the rows of finished runs. Analysing a run that has no stored summary can take seconds.

    As a context manager, it loads and saves cache/answers.json in the data folder; the file may be deleted at any time.
    A row is computed again when a file of the run or labkit's source code has changed. Nothing is written into a run's
    directory.
    """

    def __init__(self) -> None:
        self._file = paths.data_folder() / "cache" / "answers.json"
        self._source_hash = _hash_labkit_source()
        self._rows: dict[tuple[str, str], tuple[str, RunListRow]] = {}
        self._changed = False

    def __enter__(self) -> Self:
        with contextlib.suppress(OSError, ValueError, TypeError):
            entries = json.loads(self._file.read_text(encoding="utf-8"))
            self._rows = {(form, path): (fingerprint, row) for form, path, fingerprint, row in entries}
        return self

    def get(self, form: str, path: Path) -> RunListRow:
        """Return the row of the run in `path`, from the cache if possible.

        `form` is "json" for a row of --json, or "words" for a row of the text table.
        """
        key, fingerprint = (form, str(path)), f"{self._source_hash} {_compute_folder_fingerprint(path)}"
        if key in self._rows and self._rows[key][0] == fingerprint:
            return self._rows[key][1]
        from labkit.cli import run_list_rows  # imported late: cached rows need no pydantic, numpy or pyarrow

        row = run_list_rows.build_json_row(path) if form == "json" else run_list_rows.build_table_row(path)
        # Cache only finished runs. If a running one is killed, its state changes but its files do not, so its cached
        # row would be stale.
        if row["state"] in ("complete", "failed"):
            self._rows[key], self._changed = (fingerprint, row), True
        return row

    def __exit__(self, *_: object) -> None:
        if not self._changed:
            return
        entries = [(form, path, *cached) for (form, path), cached in self._rows.items() if Path(path).is_dir()]
        with contextlib.suppress(OSError):  # the cache is optional, and the data folder may be read-only
            private_folders.create_private_folder(self._file.parent)
            (self._file.parent / ".gitignore").write_text("*\n", encoding="utf-8")
            files.write_atomically(self._file, json.dumps(entries), durable=False)


def _hash_labkit_source() -> str:
    """Hash the contents of labkit's source files. Modification times would change with every checkout or reinstall."""
    sources = sorted(Path(labkit.__file__).parent.rglob("*.py"))
    return hashlib.sha256(b"\0".join(file.read_bytes() for file in sources)).hexdigest()


def _compute_folder_fingerprint(folder: Path) -> str:
    """Return a fingerprint that changes when anything below `folder` is changed, added or removed."""
    times = []
    for parent, subfolders, names in os.walk(folder):
        for name in (*subfolders, *names):
            with contextlib.suppress(OSError):  # a running experiment may delete its own files
                times.append(os.lstat(f"{parent}/{name}").st_ctime_ns)
    return f"{len(times)}:{sum(times)}"


class _RunTableLine(NamedTuple):
    name: str
    experiment: str
    when: dt.datetime | None
    result: str
    note: str
    label: str


@click.command("runs")
@click.option(
    "-n", "--last", default=20, show_default=True, type=click.IntRange(min=0), help="How many to list; 0 lists all."
)
@as_json_option
def runs_command(last: int, as_json: bool) -> None:
    """List recorded runs, newest first, each with its result.

    Your own runs come first, then the samples that come with labkit. The first column is a name that `labkit report`
    accepts; a label works too. --json lists only your own runs, oldest first.
    """
    own_runs = layout.list_runs(paths.runs_folder())
    if as_json:
        with _RunListCache() as cache:
            rows = [cache.get("json", path) for path in own_runs[-last:]]
        click.echo(json.dumps(rows, ensure_ascii=False, indent=1))
        return
    samples = layout.list_runs(paths.sample_runs_folder())
    all_runs = [*reversed(own_runs), *reversed(samples)]
    find_short_name = short_run_names.make_run_name_shortener()
    run_paths, listed = all_runs[: last or None], []
    with _RunListCache() as cache, Progress("reading", len(run_paths), "runs") as bar:
        for path in run_paths:
            row = sample_rows.find_sample_row(path) if path in samples else None
            listed.append(_build_run_table_line(path, find_short_name(path), row or cache.get("words", path)))
            bar.update(len(listed))
    if listed:
        lines = _format_run_table(listed, max(TERMINAL_WIDTH, shutil.get_terminal_size().columns))
        if len(listed) > len(own_runs):
            lines[1 + len(own_runs) : 1 + len(own_runs)] = ([""] if own_runs else []) + [
                "Samples that come with labkit:"
            ]
        list_all_hint = f"   All: labkit runs -n {len(all_runs)}" if len(listed) < len(all_runs) else ""
        total = f"{len(listed)} of {format_quantity(len(all_runs), 'run')}, newest first.{list_all_hint}"
        click.echo("\n".join([*lines, "", f"{total}   One: labkit report {listed[0].name}"]))
    if not own_runs:
        remedy = Remedy("run", "makes one", experiment=run_names.SUGGESTED_EXPERIMENT)
        click.echo(f"You have no runs yet; {error_text.format_remedies([remedy])}.")


def _build_run_table_line(path: Path, name: str, row: RunListRow) -> _RunTableLine:
    when = None
    with contextlib.suppress(ValueError):
        when = dt.datetime.fromisoformat(row["when"]).astimezone()
    texts = (name, path.parent.name, row["result"], row["note"], row["label"])
    name, experiment, result, note, label = (escape_control_characters(text, keep="") for text in texts)
    return _RunTableLine(name, experiment, when, result, note, label)


def _format_run_table(lines: Sequence[_RunTableLine], width: int) -> list[str]:
    """Fit the table into `width` characters. Shorten times and experiment names first, then the results."""
    name_width = min(_MAX_NAME_WIDTH, max(len(line.name) for line in lines))
    experiment_width = max(len("EXPERIMENT"), *(len(line.experiment) for line in lines))
    label_width = max(len(line.label) for line in lines)
    # The label column is omitted if no run has a label.
    label_width = label_width and min(_MAX_NAME_WIDTH, max(len("LABEL"), label_width)) + 2
    result_width = max(len("RESULT  NOTE"), *(len(f"{line.result}  {line.note}".rstrip()) for line in lines))
    if brief := name_width + label_width + experiment_width + len("22 Dec 07:22") + 6 + result_width > width:
        experiment_width = min(experiment_width, _SHORT_EXPERIMENT_WIDTH)
    cells = [("RUN", "EXPERIMENT", "WHEN", "RESULT", "NOTE")]
    cells += [
        (line.name, line.experiment, _format_time(line.when, brief=brief), line.result, line.note) for line in lines
    ]
    time_width = max(len(row[2]) for row in cells)
    width = min(width, name_width + label_width + experiment_width + time_width + 6 + result_width)
    table = []
    labels = ["LABEL", *(line.label for line in lines)]
    for (name, experiment, when, result, note), label in zip(cells, labels, strict=True):
        label_cell = truncate(label, label_width - 2).ljust(label_width) if label_width else ""
        experiment_cell = truncate(experiment, experiment_width).ljust(experiment_width)
        left = f"{name:<{name_width}}  {label_cell}{experiment_cell}  {when:<{time_width}}  "
        room = max(min(result_width, 20), width - len(left)) - len(f"  {note}".rstrip())
        table.append(f"{left}{truncate(result, room):<{room}}  {note}".rstrip())
    return table


def _format_time(moment: dt.datetime | None, *, brief: bool) -> str:
    """Format a moment in local time. With `brief`, give only the time for today, and only the date otherwise."""
    if moment is None:
        return UNKNOWN
    now = dt.datetime.now().astimezone()
    if (now - moment).days > 300:
        return f"{moment:%Y}" if brief else f"{moment:%d %b %Y}"
    if brief:
        return f"{moment:%H:%M}" if moment.date() == now.date() else f"{moment:%d %b}"
    return f"{moment:%d %b %H:%M}"


@click.command("clean")
@make_older_than_option("Age in minutes, hours, days or weeks: 90m, 12h, 30d, 8w.", required=True)
@click.option("--dry-run", is_flag=True, help="Only list what would be deleted.")
@as_json_option
def clean_command(age: dt.timedelta, dry_run: bool, as_json: bool) -> None:
    """Delete your runs that began more than AGE ago, with their reports.

    Runs in progress and the sample runs are never deleted. To keep a run, rename its directory.
    """
    rows, total_bytes = [], 0
    for path in cleanup.find_runs_older_than(age):
        run_id, size = escape_control_characters(f"{path.parent.name}/{path.name}"), cleanup.measure_run_bytes(path)
        if not dry_run:
            cleanup.delete_run(path)
        rows.append({"id": run_id, "bytes": size, "deleted": not dry_run})
        total_bytes += size
        if not as_json:
            click.echo(run_id)
    total = f"{format_quantity(len(rows), 'run')}, {total_bytes / 1e6:,.1f} MB"
    print_result(as_json, rows, f"Would delete {total}." if dry_run else f"Deleted {total}.")
