"""`labkit capture`: build a workload from pg_stat_statements or from server logs."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from labkit._internal.number_formatting import UNKNOWN, format_percent, format_quantity, join_with_and
from labkit.cli.options import as_json_option, print_result

if TYPE_CHECKING:
    from labkit.importers.capture.workload_builder import CapturedWorkload

_MAX_SCRIPTS_SHOWN, _LINE_WIDTH = 10, 120


@click.command("capture")
@click.argument("logs", nargs=-1, type=click.Path(path_type=Path, readable=False), metavar="[LOG]...")
@click.option(
    "-o", "--output", type=click.Path(path_type=Path), default="captured", show_default=True, help="Folder to create."
)
@click.option("--seconds", type=float, default=0.0, help="Count only the calls made during this many seconds.")
@click.option(
    "--database", default="", help="Database to read from the log.  [default: the attached or the busiest one]"
)
@click.option("--encoding", default="", help="Encoding of a non-UTF-8 log.  [default: the server's, or guessed]")
@click.option(
    "--most", type=int, default=128, show_default=True, help="How many statements to keep, most frequent first."
)
@click.option("--values", type=int, default=100, show_default=True, help="How many values to keep per parameter.")
@click.option("--dry-run", is_flag=True, help="Show what would be sent to the servers; send and write nothing.")
@as_json_option
def capture_command(
    logs: tuple[Path, ...],
    output: Path,
    seconds: float,
    database: str,
    encoding: str,
    most: int,
    values: int,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Build a workload from a server's real statements: pgbench scripts, weighted by how often each was called.

    The statements come from pg_stat_statements of the servers in LABKIT_ATTACH, or from each LOG (csvlog, jsonlog or
    stderr; also compressed, or from syslog, Docker, Heroku, Cloud SQL or CloudNativePG). labkit sends only SELECTs on
    the catalogs and statistics views.

    The scripts contain values from your tables or your log, so only you can read the output folder.
    """
    from labkit.importers.capture import workload_builder  # imported late, because it loads sqlglot
    from labkit.loadgen.workloads.script.script_files import WEIGHTS_FILE

    request = workload_builder.CaptureRequest(output, logs, seconds, database, encoding, most, values)
    servers = request.validate_and_get_conninfos()
    if dry_run and servers:
        statements = [f"-- {why}\n{sql};\n" for why, sql in request.server_queries.items()]
        content = {"servers": [*servers], "statements": [*request.server_queries.values()]}
        print_result(
            as_json, content, f"-- Nothing was sent or written. {join_with_and(servers)} would receive:\n", *statements
        )
        return
    workload = workload_builder.capture_workload(request, servers)
    if dry_run:
        ending = ["Nothing was written. No server was specified, so none would be queried."]
    else:
        workload_builder.write_workload(workload, output)
        ending = [*_format_next_steps(workload, output, workload_builder.LEFT_OUT_FILE, WEIGHTS_FILE)]
    result = dataclasses.asdict(workload)
    result["folder"] = None if dry_run else str(output)
    for script in result["scripts"]:
        # Keep each script's SQL out of the JSON output, because it contains values from the user's tables or logs.
        del script["text"]
    print_result(as_json, result, *_format_capture_summary(workload), "", *ending)


def _format_percentage(part: float, total: float) -> str:
    return format_percent(part / total) if total else UNKNOWN


def _format_capture_summary(workload: CapturedWorkload) -> Iterator[str]:
    from labkit.importers.capture.log_reader import summarize_entry_counts

    def format_shares(calls: float, time_ms: float) -> str:
        return f"{_format_percentage(calls, workload.calls):>8} {_format_percentage(time_ms, workload.time_ms):>8}"

    kept_calls = sum(script.calls for script in workload.scripts)
    read_calls = sum(script.calls for script in workload.scripts if not script.writes)
    yield f"From {workload.source}: {format_quantity(workload.calls, 'call')}."
    scripts = format_quantity(len(workload.scripts), "script")
    captured = f"{format_quantity(kept_calls, 'call')} ({_format_percentage(kept_calls, workload.calls)})"
    yield f"Kept {captured} in {scripts}; {_format_percentage(read_calls, kept_calls)} of them are read-only."
    yield from [summarize_entry_counts(workload.log_entries)] if workload.log_entries else ()
    yield f"\n{'calls':>8} {'time':>8}"
    width = max(len(script.name) for script in workload.scripts[:_MAX_SCRIPTS_SHOWN])
    for script in workload.scripts[:_MAX_SCRIPTS_SHOWN]:
        access = "write" if script.writes else "read"
        line = f"{format_shares(script.calls, script.time_ms)}  {access:<5}  {script.name:<{width}}  {script.statement}"
        yield line if len(line) <= _LINE_WIDTH else f"{line[: _LINE_WIDTH - 1]}…"
    if rest := workload.scripts[_MAX_SCRIPTS_SHOWN:]:
        calls, time_ms = sum(script.calls for script in rest), sum(script.time_ms for script in rest)
        yield f"{format_shares(calls, time_ms)}  {format_quantity(len(rest), 'more script')}"
    if workload.left_out:
        yield "\nLeft out:"
    for omitted in workload.left_out:
        yield f"{format_shares(omitted.calls, omitted.time_ms)}  {omitted.why}"
    notes = [*workload.notes]
    if guessed := sum(bool(script.guesses) for script in workload.scripts):
        notes.append(f"{format_quantity(guessed, 'script has', 'scripts have')} guessed values: look for `-- Guessed`.")
    yield from ["", *notes] if notes else ()


def _format_next_steps(
    workload: CapturedWorkload, folder: Path, left_out_file: str, weights_file: str
) -> Iterator[str]:
    name = shlex.quote(str(folder))
    yield f"The scripts in {name} hold your users' data. Only you can read the files; each run stores a copy."
    yield f"more     {shlex.quote(str(folder / left_out_file))}"
    yield f"labkit   labkit run read-scaling -p provider=attach -p workload={name} --dry-run"
    encoding = "" if all(script.text.isascii() for script in workload.scripts) else "PGCLIENTENCODING=UTF8 "
    yield f"pgbench  cd {name} && {encoding}pgbench -n -T 10 $(cat {weights_file}) DATABASE"
    if any(script.writes for script in workload.scripts):
        yield "Some scripts write: run them on a copy of the database. Writing requires -p setup=none."
