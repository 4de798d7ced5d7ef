"""labkit runs: one line for each recorded run, with its answer."""

from __future__ import annotations

import contextlib
import datetime as dt
import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import click

from labkit._internal import paths
from labkit._internal.progress import Progress
from labkit._internal.remedies import Remedy
from labkit._internal.units import UNKNOWN, count
from labkit._internal.wording import printable
from labkit.analysis.answers.lines import WIDTH, cut
from labkit.cli import ages, run_names, wording
from labkit.cli.known_answers import KnownAnswers, Row
from labkit.cli.options import as_json_option, tell
from labkit.results import cleaning, layout, unknown_run

_SHORT_KIND = 17  # of an experiment's name, where the answers need the room
_LONGEST_NAME = 22  # of a run; one that needs more to be found stands out of its column


class _Line(NamedTuple):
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
    """List recorded runs, newest first, each with its answer.

    Your own runs come first, then the samples that come with labkit. The first column is a name that `labkit report`
    accepts, as it does a label. --json lists only your own runs, oldest first.
    """
    own = layout.runs(paths.runs())
    if as_json:
        with KnownAnswers(_row) as known:
            rows = [known.of("json", path) for path in own[-last:]]
        click.echo(json.dumps(rows, ensure_ascii=False, indent=1))
        return
    every = [*reversed(own), *reversed(layout.runs(paths.sample_runs()))]
    name = run_names.namer()
    chosen, listed = every[: last or None], []
    with KnownAnswers(_row) as known, Progress("reading", len(chosen), "runs") as bar:
        for path in chosen:
            listed.append(_line(path, name(path), known.of("words", path)))
            bar.update(len(listed))
    if listed:
        lines = _set_out(listed, max(WIDTH, shutil.get_terminal_size().columns))
        if len(listed) > len(own):
            lines[1 + len(own) : 1 + len(own)] = [""] * bool(own) + ["Samples that come with labkit:"]
        rest = f"   All: labkit runs -n {len(every)}" * (len(listed) < len(every))
        total = f"{len(listed)} of {count(len(every), 'run')}, newest first.{rest}"
        click.echo("\n".join([*lines, "", f"{total}   One: labkit report {listed[0].name}"]))
    if not own:
        makes = Remedy("run", "makes one", experiment=unknown_run.FIRST)
        click.echo(f"You have no runs yet; {wording.suggest([makes])}.")


def _row(form: str, path: Path) -> Row:
    from labkit.cli import run_rows  # with pydantic, numpy and pyarrow, which a list of known runs does without

    return run_rows.for_scripts(path) if form == "json" else run_rows.in_words(path)


def _line(path: Path, name: str, row: Row) -> _Line:
    when = None
    with contextlib.suppress(ValueError):
        when = dt.datetime.fromisoformat(row["when"]).astimezone()
    texts = (name, path.parent.name, row["result"], row["note"], row["label"])
    name, kind, result, note, label = (printable(text, keep="") for text in texts)
    return _Line(name, kind, when, result, note, label)


def _set_out(lines: Sequence[_Line], width: int) -> list[str]:
    """Where the answers need the room, times and long names of experiments are shorter; only then is an answer cut."""
    names = min(_LONGEST_NAME, max(len(line.name) for line in lines))
    kinds = max(len("EXPERIMENT"), *(len(line.experiment) for line in lines))
    labels = max(len(line.label) for line in lines)
    labels = labels and min(_LONGEST_NAME, max(len("LABEL"), labels)) + 2  # no column where no run has one
    needed = max(len("RESULT  NOTE"), *(len(f"{line.result}  {line.note}".rstrip()) for line in lines))
    if brief := names + labels + kinds + len("22 Dec 07:22") + 6 + needed > width:
        kinds = min(kinds, _SHORT_KIND)
    cells = [("RUN", "EXPERIMENT", "WHEN", "RESULT", "NOTE")]
    cells += [(line.name, line.experiment, _when(line.when, brief=brief), line.result, line.note) for line in lines]
    times = max(len(each[2]) for each in cells)
    width = min(width, names + labels + kinds + times + 6 + needed)
    found = []
    for (name, kind, when, result, note), label in zip(cells, ["LABEL", *(line.label for line in lines)], strict=True):
        called = cut(label, labels - 2).ljust(labels) if labels else ""
        left = f"{name:<{names}}  {called}{cut(kind, kinds):<{kinds}}  {when:<{times}}  "
        room = max(min(needed, 20), width - len(left)) - len(f"  {note}".rstrip())
        found.append(f"{left}{cut(result, room):<{room}}  {note}".rstrip())
    return found


def _when(moment: dt.datetime | None, *, brief: bool) -> str:
    """In local time. In brief, the time for today and the date for other days."""
    if moment is None:
        return UNKNOWN
    now = dt.datetime.now().astimezone()
    if (now - moment).days > 300:
        return f"{moment:%Y}" if brief else f"{moment:%d %b %Y}"
    if brief:
        return f"{moment:%H:%M}" if moment.date() == now.date() else f"{moment:%d %b}"
    return f"{moment:%d %b %H:%M}"


@click.command("clean")
@ages.option("In minutes, hours, days or weeks: 90m, 12h, 30d, 8w.", required=True)
@click.option("--dry-run", is_flag=True, help="Only list what would be deleted.")
@as_json_option
def clean_command(age: dt.timedelta, dry_run: bool, as_json: bool) -> None:
    """Delete your runs that began more than AGE ago, with their reports.

    Runs that are running stay, and so do the samples. To keep a run, give its directory another name.
    """
    rows, total_bytes = [], 0
    for path in cleaning.older(age):
        run_id, size = printable(f"{path.parent.name}/{path.name}"), cleaning.size_bytes(path)
        if not dry_run:
            cleaning.delete(path)
        rows.append({"id": run_id, "bytes": size, "deleted": not dry_run})
        total_bytes += size
        if not as_json:
            click.echo(run_id)
    total = f"{count(len(rows), 'run')}, {total_bytes / 1e6:,.1f} MB"
    tell(as_json, rows, f"Would delete {total}." if dry_run else f"Deleted {total}.")
