"""Record the measurements that README.md and docs/ quote: `python -m benchmarks.evidence` (`make evidence`).

Each step is a command that a reader can also run. Its output, and the blocks and trials of its run as CSV, are stored
in data/evidence/. Completed steps are skipped, so an interrupted recording continues where it stopped. A step that
fails does not stop the others. Run this on an otherwise idle machine.
"""

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import click

from benchmarks.samples import build_labkit_command
from labkit._internal import files, paths
from labkit.analysis import export
from labkit.analysis.statistics import compare
from labkit.errors import LabkitError
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.results.store import RunStore

DEBIAN_15 = Path("/usr/lib/postgresql/15/bin")
"""Debian's PostgreSQL 15, the only version for which all HA managers are installed."""


@dataclass(frozen=True)
class Step:
    """One measurement: an experiment with a preset and overrides, or a benchmark module. `minutes` is for 2 cores."""

    name: str
    minutes: int
    experiment: str = ""
    preset: str = ""
    changes: Mapping[str, str] = field(default_factory=dict)
    environment: Mapping[str, str] = field(default_factory=dict)
    module: str = ""
    options: str = ""
    """The module's command-line options."""

    @property
    def arguments(self) -> list[str]:
        """The command-line arguments: for `labkit` if the step is an experiment, otherwise for Python."""
        if self.module:
            return ["-m", self.module, *self.options.split()]
        preset = ["-f", f"configs/experiments/{self.preset}.yaml"] if self.preset else []
        return [
            "run",
            self.experiment,
            *preset,
            *(w for override in self.changes.items() for w in ("-p", "=".join(override))),
        ]


_POSTGRES_15_ENV = {"LABKIT_PG_BIN": str(DEBIAN_15)} if DEBIAN_15.exists() else {}
_POSTGRES_19 = Path("/opt/labkit-postgres-19.0/bin")  # installed by .ci/postgres-19; otherwise set LABKIT_PG_BIN
_POSTGRES_19_ENV = {"LABKIT_PG_BIN": str(_POSTGRES_19)} if _POSTGRES_19.exists() else {}
# Many short rounds, because the speed of a virtual machine changes within minutes.
_BARE_HTTP = "--rounds 20 --seconds 1 --only wrk --endpoint bare"
_READ_SCALING = {"duration_s": "30", "rounds": "20", "warmup_s": "0.5"}
# With 200 users, a request is shorter than the warm-up.
_SERVICE = {"duration_s": "10", "rounds": "10", "warmup_s": "0.5", "vus": "200", "step_s": "0"}
_SHORT_TRIALS = {"before_s": "0.3", "after_s": "0.2"}
_KILLS = {"modes": "async,ANY 1", "levels": "on", "faults": "kill", "kills": "100"} | _SHORT_TRIALS
_KILLS_WITH_LAG = _KILLS | {"faults": "kill-all-behind", "kills": "20"}
_MANAGERS = {"faults": "node-killed,primary-cut-off", "trials": "3", "at_once": "4"}
OWN_WRITES = {
    "own-writes-on": {},
    "own-writes-remote-write": {"levels": "remote_write"},
    "own-writes-async": {"mode": "async"},
    "own-writes-off": {"levels": "off"},
}
WAIT_FOR_LSN = {
    "wait-for-lsn-quiet-few": {"sessions": "2"},
    "wait-for-lsn-behind-few": {"sessions": "2", "delay_s": "0.01"},
    "wait-for-lsn-quiet": {},
    "wait-for-lsn-behind": {"delay_s": "0.01"},
}
_NO_POLLING_PAUSE = {"sessions": "2", "poll_s": "0", "policies": "primary-only,token-wait,wait-for-lsn"}
STEPS = (
    Step("read-scaling", 8, "read-scaling", "original", _READ_SCALING),
    Step("report", 2, "read-scaling", "report", {"hit_ratio": "0"}),
    Step("scans", 2, module="benchmarks.scans"),
    Step("service", 4, "service", "original_service", _SERVICE),
    Step("kills", 10, "durability-matrix", changes=_KILLS),
    Step("kills-with-lag", 2, "durability-matrix", changes=_KILLS_WITH_LAG),
    *(Step(name, 1, "read-consistency", "own_writes", changes) for name, changes in OWN_WRITES.items()),
    Step("read-policies", 3, "read-consistency", "sample/read-consistency"),
    *(
        Step(name, 1, "read-consistency", "wait_for_lsn", changes, _POSTGRES_19_ENV)
        for name, changes in WAIT_FOR_LSN.items()
    ),
    Step("wait-for-lsn-no-pause", 1, "read-consistency", "wait_for_lsn", _NO_POLLING_PAUSE, _POSTGRES_19_ENV),
    Step("managers", 12, "managed-failover", "sample/managed-failover", _MANAGERS, _POSTGRES_15_ENV),
    Step("routing", 20, "routing", "routing", {"trials": "8", "rounds": "16"}),
    Step("load-generators", 2, module="benchmarks.load", options="--rounds 5 --seconds 1"),
    Step("scripts-beside-pgbench", 7, module="benchmarks.scripts", options="--turns 8"),
    Step("reads-beside-pgbench", 3, module="benchmarks.load", options="--only pgbench"),
    Step("http-beside-wrk", 3, module="benchmarks.http_load", options=_BARE_HTTP),
    Step("kit", 3, module="benchmarks.kit"),
    Step("sampling", 4, module="benchmarks.sampling"),
    Step("playground", 2, module="benchmarks.playground", options="--screenshot docs/playground.png"),
)


class CompletedSteps:
    """The completed steps, stored in steps.json with their time and, for an experiment, the run id."""

    def __init__(self, folder: Path) -> None:
        self.folder, self._file = folder, folder / "steps.json"
        folder.mkdir(parents=True, exist_ok=True)
        self.entries: dict[str, dict[str, str]] = (
            json.loads(self._file.read_text(encoding="utf-8")) if self._file.exists() else {}
        )

    def add(self, step: Step, run: str) -> None:
        self.entries[step.name] = {"run": run, "at": datetime.now(UTC).isoformat(timespec="seconds")}
        files.write_atomically(self._file, json.dumps(self.entries, indent=1))


def run_step(step: Step, completed: CompletedSteps) -> None:
    """Run a step, printing and saving its output. Raises ClickException if it fails or skips part of its work."""
    arguments = [*step.arguments, *_resume_arguments(step)]
    click.echo(f"\n{step.name}: {'python' if step.module else 'labkit'} {shlex.join(arguments)}")
    command_line = [sys.executable, *arguments] if step.module else build_labkit_command(*arguments)
    with (completed.folder / f"{step.name}.txt").open("w", encoding="utf-8") as output_file:
        process = subprocess.Popen(command_line, env=os.environ | step.environment, stdout=subprocess.PIPE, text=True)
        assert process.stdout is not None
        for line in process.stdout:
            click.echo(line, nl=False)
            output_file.write(line)
        exit_code = process.wait()
    if exit_code == 1 and step.experiment and _is_complete(step, completed):
        click.echo(f"{step.name} is recorded but invalid; see its report. Pass its name to record it again.")
    elif exit_code:
        raise click.ClickException(f"{step.name} ended with {exit_code}")
    if not step.experiment:
        completed.add(step, "")
        return
    run = RunStore(paths.runs_folder()).latest(step.experiment)
    if run.record.left_out:
        left_out = "; ".join(f"{item.what} ({item.reason})" for item in run.record.left_out)
        raise click.ClickException(f"{step.name} skipped {left_out}")
    completed.add(step, run.id)
    if step.experiment == "read-scaling":
        compare.arms(run).to_csv(completed.folder / f"{step.name}-comparisons.csv", index=False)
    for table in export.list_csv_formats(run):
        try:
            export.export_run(run, table, completed.folder / f"{step.name}-{table}.csv")
        except (LabkitError, OSError) as error:
            click.echo(f"{error}; `labkit export {run.id} --format {table}` writes its table", err=True)


def _is_complete(step: Step, completed: CompletedSteps) -> bool:
    """Return whether the experiment's newest run is complete and does not belong to an earlier step."""
    last = RunStore(paths.runs_folder()).latest(step.experiment)
    return last.status == "complete" and last.id not in {entry["run"] for entry in completed.entries.values()}


def _resume_arguments(step: Step) -> list[str]:
    """Return the arguments that resume the newest interrupted run with the same parameters, if there is one."""
    if not step.experiment:
        return []
    parameter_class = EXPERIMENTS[step.experiment].parameters
    preset = paths.configs_folder() / "experiments" / f"{step.preset}.yaml" if step.preset else None
    parameters = parameter_class.load(preset, step.changes).as_dict()
    if "resume" not in parameters:
        return []
    store = RunStore(paths.runs_folder())
    for path in reversed([path for path in store.paths() if path.parent.name == step.experiment]):
        run = store.open(path)
        if run.status not in ("measured", "complete") and run.parameters | {"resume": ""} == parameters:
            return ["-p", f"resume={run.id}"]
    return []


@click.command(epilog=f"Steps: {', '.join(step.name for step in STEPS)}")
@click.argument("names", nargs=-1, metavar="[STEP]...")
@click.option("--list", "only_list", is_flag=True, help="Only list the steps and their durations.")
def main(names: tuple[str, ...], only_list: bool) -> None:
    """Record the named STEPs again. Without arguments, record all steps that are not recorded yet."""
    if unknown := set(names) - {step.name for step in STEPS}:
        raise click.BadParameter(f"there is no step {', '.join(sorted(unknown))}")
    completed = CompletedSteps(paths.data_folder() / "evidence")
    pending = [step for step in STEPS if step.name in names or (not names and step.name not in completed.entries)]
    for step in STEPS:
        entry = completed.entries.get(step.name)
        state = f"about {step.minutes} min" if step in pending else f"recorded {entry['at'] if entry else 'never'}"
        click.echo(f"{step.name:<24} {state}")
    click.echo(
        f"{len(pending)} of {len(STEPS)} steps to do, about {sum(step.minutes for step in pending) / 60:.1f} hours"
    )
    failed = []
    for step in [] if only_list else pending:
        try:
            run_step(step, completed)
        except click.ClickException as error:
            click.echo(error.message, err=True)
            failed.append(error.message)
    if failed:
        raise click.ClickException("\n  - ".join(["not recorded; the same command tries these again:", *failed]))


if __name__ == "__main__":
    main()
