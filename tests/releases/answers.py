"""The interface of command lines: their exit codes, and the keys of their machine-readable output."""

import json
import shlex
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from click.testing import CliRunner
from releases.shown import SAMPLES
from releases.storing import CLUSTER

import labkit
from labkit import cli
from labkit.analysis.report import run_report
from labkit.cli import report_commands

REPORTED = ("read-scaling", "failover", "durability-matrix", "managed-failover", "quorum-commit")
REPORTED += ("streaming-replication", "promotion-crash", "read-consistency")
"""Experiments with figures of their own; those of other loads are read-scaling's."""

LINES = (
    "labkit runs -n 1 --json",
    "labkit compare {read-scaling} {read-scaling-newest} --json",
    "labkit import k6 {k6} --run {read-scaling} --json",
    "labkit check doubt-a-zero async/on 0 --run {durability-matrix} --json",
    "labkit audit {failover} --json",
    "labkit export {read-scaling} --format hlog -o {file}",
    "labkit export {read-scaling} --format k6 -o {file}",
    "labkit export {read-scaling} --format blocks -o {file}",
    "labkit export {durability-matrix} --format trials -o {file}",
    "labkit clean --older-than 9999w --dry-run --json",
    "labkit doctor --json",
    "labkit capture {log} -o {file} --dry-run --json",
    "labkit run read-scaling -p vus=-1",
    "labkit run no-experiment",
    "labkit report no-run",
    "labkit audit {read-scaling}",
    "labkit no-command",
    *(f"labkit report {{{experiment}}} --json" for experiment in REPORTED),
)
"""Lines that need no server. A name in braces is a sample of that experiment; {file} is written by the command."""

ON_A_CLUSTER = (
    f"labkit up --name {CLUSTER} --replicas 1 --json",
    f"labkit status --name {CLUSTER} --json",
    f"labkit dataset seed --users 10 --name {CLUSTER} --json",
    f"labkit dataset remove --name {CLUSTER} --json",
    f"labkit failover --name {CLUSTER} --accept-data-loss --json",
    f"labkit rejoin pg1 --name {CLUSTER} --json",
    f"labkit down --name {CLUSTER} --json",
)
"""Lines that run on the stored cluster, in order."""

ELSEWHERE = ("labkit run", "labkit switchover")
"""Commands with --json that are not listed: one has the output of `report`; the manager tests cover the other."""


def _find_newest_comparable(folder: Path) -> Path:
    """Return an experiment's newest sample that has a workload in common with its oldest, so that the two compare."""
    workloads = {
        run: {block["workload"] for block in json.loads((run / "run.json").read_bytes())["blocks"]}
        for run in folder.iterdir()
    }
    return max(run for run in workloads if workloads[run] & workloads[min(workloads)])


def _copy_with_other_parameters(sample: Path, folder: Path) -> Path:
    """Copy a sample and change two of its parameters, so that a comparison lists them and warns."""
    copy = shutil.copytree(sample, folder / sample.parent.name / sample.name)
    run = labkit.open_run(copy)
    parameters = run.parameters | {"timeout_s": 7.0, "warmup_s": 0.7}
    labkit.Run(copy, run.record.model_copy(update={"parameters": parameters})).update()
    return copy


def look(line: str) -> str:
    """Run a command line and return its exit code and output keys: `exit 0, [].id, …`."""
    oldest = {folder.name: min(folder.iterdir()) for folder in SAMPLES.iterdir()}
    with tempfile.TemporaryDirectory() as folder:
        newest = {}
        if "{read-scaling-newest}" in line:
            sample = _find_newest_comparable(SAMPLES / "read-scaling")
            newest["read-scaling-newest"] = _copy_with_other_parameters(sample, Path(folder))
        file = Path(folder) / "written"
        k6, log = map(Path(__file__).with_name, ("k6_summary.json", "server_log.txt"))
        code, printed = invoke(line.format(file=file, k6=k6, log=log, **oldest, **newest))
        return ", ".join([f"exit {code}", *sorted(set(keys(printed or _read(file))))])


def invoke(line: str) -> tuple[int, Any]:
    """Return the exit code and any JSON output. Skip rendering reports, which takes ten seconds each."""
    if line.startswith("labkit failover"):
        labkit.up(CLUSTER, 1).node("pg1").control.kill()
    with (
        mock.patch.object(run_report, "report", lambda run, _: run.report_path),
        mock.patch.object(report_commands, "_import_renderer"),
    ):
        done = CliRunner().invoke(cli.main, shlex.split(line)[1:], prog_name="labkit")
    if done.exception is not None and not isinstance(done.exception, SystemExit):
        raise done.exception
    return done.exit_code, json.loads(done.stdout) if "--json" in line and done.stdout else None


def _read(file: Path) -> Any:
    """Read an exported file: its JSON, or the column names of a CSV table."""
    text = file.read_text(encoding="utf-8") if file.exists() else ""
    if text.startswith("{"):
        return json.loads(text)
    return dict.fromkeys(text.partition("\n")[0].split(",") if text and text[0] != "#" else ())


def keys(value: Any, path: str = "") -> Iterator[str]:
    """Yield the path of each value: `[].headline[].arm`."""
    if isinstance(value, dict) and value:
        for name, inner in value.items():
            if "{" not in name:  # k6 repeats every metric for each arm
                yield from keys(inner, f"{path}.{name}" if path else name)
    elif isinstance(value, list) and value:
        for inner in value:
            yield from keys(inner, f"{path}[]")
    elif path:
        yield path
