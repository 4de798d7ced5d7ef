"""Record the measurements that README.md and docs/ quote: `python -m benchmarks.evidence` (`make evidence`).

Each step is a command that a reader can also run. Its output, and the blocks and trials of its run as CSV, are stored
in data/evidence/. Completed steps are skipped, so an interrupted recording continues where it stopped. A step that
fails does not stop the others. Run this on an otherwise idle machine.
"""

from __future__ import annotations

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

from benchmarks.samples import command
from labkit._internal import files, paths
from labkit.analysis import export
from labkit.analysis.statistics import compare
from labkit.errors import LabkitError
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.results.store import RunStore

DEBIAN_15 = Path("/usr/lib/postgresql/15/bin")
"""The version that all cluster managers can run, where Debian's packages have them."""


@dataclass(frozen=True)
class Step:
    """An experiment with a preset and changes to it, or a module of benchmarks/; minutes as on 2 cores."""

    name: str
    minutes: int
    experiment: str = ""
    preset: str = ""
    changes: Mapping[str, str] = field(default_factory=dict)
    environment: Mapping[str, str] = field(default_factory=dict)
    module: str = ""
    options: str = ""
    """Of the module."""

    @property
    def words(self) -> list[str]:
        """For `labkit`, or for Python."""
        if self.module:
            return ["-m", self.module, *self.options.split()]
        preset = ["-f", f"configs/experiments/{self.preset}.yaml"] if self.preset else []
        return ["run", self.experiment, *preset, *(w for each in self.changes.items() for w in ("-p", "=".join(each)))]


_ON_15 = {"LABKIT_PG_BIN": str(DEBIAN_15)} if DEBIAN_15.exists() else {}
_POSTGRES_19 = Path("/opt/labkit-postgres-19.0/bin")  # installed by .ci/postgres-19; otherwise set LABKIT_PG_BIN
_ON_19 = {"LABKIT_PG_BIN": str(_POSTGRES_19)} if _POSTGRES_19.exists() else {}
# Many short rounds, because the speed of a virtual machine changes within minutes.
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
    Step("report", 2, "read-scaling", "report"),
    Step("scans", 2, module="benchmarks.scans"),
    Step("service", 4, "service", "original_service", _SERVICE),
    Step("kills", 10, "durability-matrix", changes=_KILLS),
    Step("kills-with-lag", 2, "durability-matrix", changes=_KILLS_WITH_LAG),
    *(Step(name, 1, "read-consistency", "own_writes", changes) for name, changes in OWN_WRITES.items()),
    Step("read-policies", 3, "read-consistency", "sample/read-consistency"),
    *(Step(name, 1, "read-consistency", "wait_for_lsn", changes, _ON_19) for name, changes in WAIT_FOR_LSN.items()),
    Step("wait-for-lsn-no-pause", 1, "read-consistency", "wait_for_lsn", _NO_POLLING_PAUSE, _ON_19),
    Step("managers", 12, "managed-failover", "sample/managed-failover", _MANAGERS, _ON_15),
    Step("routing", 20, "routing", "routing", {"trials": "8", "rounds": "16"}),
    Step("load-generators", 2, module="benchmarks.load", options="--rounds 5 --seconds 1"),
    Step("scripts-beside-pgbench", 2, module="benchmarks.scripts", options="--rounds 5 --seconds 1.5 --scale 10"),
    Step("kit", 3, module="benchmarks.kit"),
    Step("playground", 2, module="benchmarks.playground", options="--screenshot docs/playground.png"),
)


class Notes:
    """What was done: step -> its run, if it is an experiment, and when."""

    def __init__(self, folder: Path) -> None:
        self.folder, self._file = folder, folder / "steps.json"
        folder.mkdir(parents=True, exist_ok=True)
        self.done: dict[str, dict[str, str]] = (
            json.loads(self._file.read_text(encoding="utf-8")) if self._file.exists() else {}
        )

    def note(self, step: Step, run: str) -> None:
        self.done[step.name] = {"run": run, "at": datetime.now(UTC).isoformat(timespec="seconds")}
        files.write_atomically(self._file, json.dumps(self.done, indent=1))


def do(step: Step, notes: Notes) -> None:
    """Do a step; what it prints is shown and kept. Raises ClickException if it fails, or leaves something out."""
    words = [*step.words, *_to_resume(step)]
    click.echo(f"\n{step.name}: {'python' if step.module else 'labkit'} {shlex.join(words)}")
    line = [sys.executable, *words] if step.module else command(*words)
    with (notes.folder / f"{step.name}.txt").open("w", encoding="utf-8") as kept:
        process = subprocess.Popen(line, env=os.environ | step.environment, stdout=subprocess.PIPE, text=True)
        assert process.stdout is not None
        for said in process.stdout:
            click.echo(said, nl=False)
            kept.write(said)
        code = process.wait()
    if code == 1 and step.experiment and _is_complete(step, notes):
        click.echo(f"{step.name} is recorded, and not valid: its report says why. To record it again, name it.")
    elif code:
        raise click.ClickException(f"{step.name} ended with {code}")
    if not step.experiment:
        notes.note(step, "")
        return
    run = RunStore(paths.runs_folder()).latest(step.experiment)
    if run.record.left_out:
        left_out = "; ".join(f"{each.what} ({each.reason})" for each in run.record.left_out)
        raise click.ClickException(f"{step.name} did not try {left_out}")
    notes.note(step, run.id)
    if step.experiment == "read-scaling":
        compare.arms(run).to_csv(notes.folder / f"{step.name}-comparisons.csv", index=False)
    for table in export.list_csv_formats(run):
        try:
            export.export_run(run, table, notes.folder / f"{step.name}-{table}.csv")
        except (LabkitError, OSError) as error:
            click.echo(f"{error}; `labkit export {run.id} --format {table}` writes its table", err=True)


def _is_complete(step: Step, notes: Notes) -> bool:
    """Whether the newest run of its experiment ended, and is that of no other step."""
    last = RunStore(paths.runs_folder()).latest(step.experiment)
    return last.status == "complete" and last.id not in {known["run"] for known in notes.done.values()}


def _to_resume(step: Step) -> list[str]:
    """The newest run of the experiment that was cut off, can go on, and was asked for the same."""
    if not step.experiment:
        return []
    kind = EXPERIMENTS[step.experiment].parameters
    preset = paths.configs_folder() / "experiments" / f"{step.preset}.yaml" if step.preset else None
    asked = kind.load(preset, step.changes).as_dict()
    if "resume" not in asked:
        return []
    store = RunStore(paths.runs_folder())
    for path in reversed([path for path in store.paths() if path.parent.name == step.experiment]):
        run = store.open(path)
        if run.status not in ("measured", "complete") and run.parameters | {"resume": ""} == asked:
            return ["-p", f"resume={run.id}"]
    return []


@click.command(epilog=f"Steps: {', '.join(step.name for step in STEPS)}")
@click.argument("names", nargs=-1, metavar="[STEP]...")
@click.option("--list", "only_list", is_flag=True, help="Only say what there is to do, and how long it takes.")
def main(names: tuple[str, ...], only_list: bool) -> None:
    """Record every STEP that is not recorded yet, or those that are named, again."""
    if unknown := set(names) - {step.name for step in STEPS}:
        raise click.BadParameter(f"there is no step {', '.join(sorted(unknown))}")
    notes = Notes(paths.data_folder() / "evidence")
    left = [step for step in STEPS if step.name in names or (not names and step.name not in notes.done)]
    for step in STEPS:
        known = notes.done.get(step.name)
        state = f"about {step.minutes} min" if step in left else f"recorded {known['at'] if known else 'never'}"
        click.echo(f"{step.name:<24} {state}")
    click.echo(f"{len(left)} of {len(STEPS)} steps to do, about {sum(step.minutes for step in left) / 60:.1f} hours")
    failed = []
    for step in [] if only_list else left:
        try:
            do(step, notes)
        except click.ClickException as error:
            click.echo(error.message, err=True)
            failed.append(error.message)
    if failed:
        raise click.ClickException("\n  - ".join(["not recorded; the same command tries these again:", *failed]))


if __name__ == "__main__":
    main()
