"""labkit capture: a workload of what a server really runs."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from labkit._internal.units import all_of, count
from labkit.cli.options import as_json_option, tell

if TYPE_CHECKING:
    from labkit.loadgen.capture.capturing import CapturedWorkload

_SHOWN, _WIDTH = 10, 120


@click.command("capture")
@click.argument("logs", nargs=-1, type=click.Path(path_type=Path, readable=False), metavar="[LOG]...")
@click.option(
    "-o", "--output", type=click.Path(path_type=Path), default="captured", show_default=True, help="The new folder."
)
@click.option(
    "--seconds", type=float, default=0.0, help="Watch for this long, and count only the calls made meanwhile."
)
@click.option("--database", default="", help="Of a log: the one to take.  [default: the server's, or the busiest]")
@click.option("--encoding", default="", help="Of a log that is not in UTF-8.  [default: the server's, or guessed]")
@click.option(
    "--most", type=int, default=128, show_default=True, help="How many statements to keep, the commonest first."
)
@click.option("--values", type=int, default=100, show_default=True, help="How many values to keep for a parameter.")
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
    """Make a workload of what a server really runs: pgbench scripts, weighted by their calls.

    The statements come from pg_stat_statements of the servers in LABKIT_ATTACH, or from each LOG (csvlog, jsonlog or
    stderr; also compressed, or from syslog, Docker, Heroku, Cloud SQL or CloudNativePG). Servers are asked only SELECTs
    on their catalogue and statistics.

    The scripts hold values of your tables or of your log. Only you may read the folder.
    """
    from labkit.loadgen.capture import capturing  # with sqlglot
    from labkit.loadgen.workloads.script.mix import WEIGHTS

    request = capturing.CaptureRequest(output, logs, seconds, database, encoding, most, values)
    servers = request.servers()
    if dry_run and servers:
        said = [f"-- {why}\n{sql};\n" for why, sql in request.questions.items()]
        content = {"servers": [*servers], "statements": [*request.questions.values()]}
        tell(as_json, content, f"-- Nothing was sent or written. {all_of(servers)} would be asked:\n", *said)
        return
    found = capturing.captured(request, servers)
    if dry_run:
        ending = ["Nothing was written. No server is named, so none would be asked."]
    else:
        capturing.write(found, output)
        ending = [*_next_steps(found, output, capturing.LEFT_OUT, WEIGHTS)]
    whole = dataclasses.asdict(found) | {"folder": None if dry_run else str(output)}
    for script in whole["scripts"]:
        del script["text"]  # its values belong in the folder alone
    tell(as_json, whole, *_summary(found), "", *ending)


def _share(part: float, whole: float) -> str:
    return f"{100 * part / whole:.1f} %" if whole else "–"


def _summary(found: CapturedWorkload) -> Iterator[str]:
    from labkit.loadgen.capture.logs import describe

    kept = sum(script.calls for script in found.scripts)
    reads = sum(script.calls for script in found.scripts if not script.writes)
    yield f"From {found.source}: {count(found.calls, 'call')}."
    scripts = count(len(found.scripts), "script")
    captured = f"{count(kept, 'call')} ({_share(kept, found.calls)})"
    yield f"Kept {captured} in {scripts}; {_share(reads, kept)} of them only read."
    yield from [describe(found.log_entries)] if found.log_entries else ()
    yield f"\n{'calls':>8} {'time':>8}"
    width = max(len(script.name) for script in found.scripts[:_SHOWN])
    for script in found.scripts[:_SHOWN]:
        shares = f"{_share(script.calls, found.calls):>8} {_share(script.time_ms, found.time_ms):>8}"
        line = f"{shares}  {'write' if script.writes else 'read':<5}  {script.name:<{width}}  {script.statement}"
        yield line if len(line) <= _WIDTH else f"{line[: _WIDTH - 1]}…"
    if rest := found.scripts[_SHOWN:]:
        calls, time_ms = sum(each.calls for each in rest), sum(each.time_ms for each in rest)
        yield f"{_share(calls, found.calls):>8} {_share(time_ms, found.time_ms):>8}  {count(len(rest), 'more script')}"
    if found.left_out:
        yield "\nLeft out:"
    for each in found.left_out:
        yield f"{_share(each.calls, found.calls):>8} {_share(each.time_ms, found.time_ms):>8}  {each.why}"
    notes = [*found.notes]
    if guessed := sum(bool(script.guesses) for script in found.scripts):
        notes.append(f"{count(guessed, 'script has', 'scripts have')} guessed values: look for `-- Guessed`.")
    yield from ["", *notes] if notes else ()


def _next_steps(found: CapturedWorkload, folder: Path, left_out: str, weights: str) -> Iterator[str]:
    name = shlex.quote(str(folder))
    yield f"The scripts in {name} hold your users' data. Only you may read them; runs of them keep a copy."
    yield f"more     {shlex.quote(str(folder / left_out))}"
    yield f"labkit   labkit run read-scaling -p provider=attach -p workload={name} --dry-run"
    encoding = "" if all(script.text.isascii() for script in found.scripts) else "PGCLIENTENCODING=UTF8 "
    yield f"pgbench  cd {name} && {encoding}pgbench -n -T 10 $(cat {weights}) DATABASE"
    if any(script.writes for script in found.scripts):
        yield "Some scripts write: run them on a copy of the database. labkit asks for -p setup=none first."
