"""Record afresh what README.md and docs/ quote: `python -m benchmarks.evidence` (`make evidence`).

One step after the other, each a command that a reader can run too. What a step prints is kept in data/evidence/, beside
the note of its run and, as CSV, the run's trials and blocks. A step that is noted is not done again, so that this may
be interrupted and goes on where it was.
A step that fails keeps no other from being done.
The machine should do nothing else meanwhile.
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


def _kills(mode: str, fault: str, kills: int) -> dict[str, str]:
    return {"modes": mode, "levels": "on", "faults": fault, "kills": str(kills)}


_ONE_VERSION = {"LABKIT_PG_BIN": str(DEBIAN_15)} if DEBIAN_15.exists() else {}
_SHORT = {"duration_s": "60", "rounds": "40", "warmup_s": "0.5"}  # rounds, for a host of changing speed
_SOON = {"before_s": "0.3", "after_s": "0.2"}  # two seconds per trial
_BRIEF = {"duration_s": "10", "rounds": "10", "warmup_s": "0.5"}
_SEARCHES = {"workloads": "search-users"}
_HITS = _SEARCHES | {"hit_ratio": "1"}
_TWO_ARMS = _BRIEF | {"arms": "primary-only,replicas-round-robin", "interventions_s": "0"}
_PROCESSES = _BRIEF | {"vus": "200", "step_s": "0"}  # so few users that a request is shorter than the warm-up
_OWN_WRITES = {
    "on": {},
    "remote-write": {"levels": "remote_write"},
    "off": {"levels": "off"},
    "async": {"mode": "async"},
    "on-later": {"think_s": "0.02"},
    "off-later": {"levels": "off", "think_s": "0.02"},
}
_NINETEEN = Path("/opt/labkit-postgres-19.0/bin")  # of .ci/postgres-19; else LABKIT_PG_BIN must name one
_ON_19 = {"LABKIT_PG_BIN": str(_NINETEEN)} if _NINETEEN.exists() else {}
_WAITS = {
    "quiet-few": {"sessions": "2"},
    "behind-few": {"sessions": "2", "delay_s": "0.01"},
    "quiet": {},
    "behind": {"delay_s": "0.01"},
    "far-behind": {"delay_s": "0.2", "rounds": "6", "block_s": "1.5"},
    "no-pause": {"sessions": "2", "poll_s": "0", "policies": "primary-only,token-wait,wait-for-lsn"},
    "others": {"delay_s": "0.05", "bound_ms": "1", "rounds": "2"},
}
STEPS = (
    Step("read-scaling", 17, "read-scaling", "original", _SHORT),
    Step("searches", 1, "read-scaling", "original", _TWO_ARMS | _SEARCHES),
    Step("searches-hits", 1, "read-scaling", "original", _TWO_ARMS | _HITS),
    Step("cpu-budget", 7, "cpu-budget", "cpu_budget"),
    Step("service", 30, "service", "original_service", _SHORT | {"service_processes": "1"}),
    Step("service-processes", 5, "service", "original_service", _PROCESSES),
    Step("service-hits", 3, "service", "original_service", _PROCESSES | _HITS),
    Step("kills", 35, "durability-matrix", changes=_kills("ANY 1", "kill", 1000) | _SOON),
    Step("kills-async", 7, "durability-matrix", changes=_kills("async,ANY 1", "kill", 100) | _SOON),
    Step("kill-order", 11, module="benchmarks.kill_order", options="--kills 120"),
    Step("matrix", 10, "durability-matrix", "sample/durability-matrix"),
    Step("read-consistency", 20, "read-consistency", "read_consistency"),
    Step("what-users-see", 3, "read-consistency", "sample/read-consistency"),
    *(Step(f"own-writes-{name}", 1, "read-consistency", "own_writes", how) for name, how in _OWN_WRITES.items()),
    Step("opposite-orders", 1, "read-consistency", "opposite_orders"),
    *(Step(f"wait-for-lsn-{name}", 2, "read-consistency", "wait_for_lsn", how, _ON_19) for name, how in _WAITS.items()),
    Step(
        "managers-cut-off",
        26,
        "managed-failover",
        "sample/managed-failover",
        {"trials": "5", "at_once": "5"},
        _ONE_VERSION,
    ),
    Step("managers", 15, "managed-failover", "managers", environment=_ONE_VERSION),
    Step("managers-fence", 7, "managed-failover", "managers_fence", environment=_ONE_VERSION),
    Step("managers-other-faults", 12, "managed-failover", "managers_other_faults", environment=_ONE_VERSION),
    Step("routing", 120, "routing", "routing"),
    Step(
        "envoy",
        25,
        "routing",
        "routing",
        {"routes": "round-robin,haproxy-leastconn,envoy-leastconn", "conditions": "alike", "rounds": "1"},
    ),
    Step(
        "own-steps-silent",
        4,
        "managed-failover",
        "sample/managed-failover",
        {"trials": "5", "at_once": "5", "manager": "labkit", "presets": "fastest"}
        | {"faults": "host-silent,primary-cut-off"},
        _ONE_VERSION,
    ),
    Step("turns-control", 5, module="benchmarks.interleaving", options="control"),
    Step("turns-known", 3, module="benchmarks.interleaving", options="known"),
    Step("cpu-quota", 2, module="benchmarks.interleaving", options="quota"),
    Step("load-generators", 2, module="benchmarks.load", options="--rounds 5 --seconds 1"),
    Step("http-load-generators", 8, module="benchmarks.http_load", options="--rounds 5 --seconds 3"),
    Step("scripts-beside-pgbench", 3, module="benchmarks.scripts", options="--rounds 5 --seconds 1.5 --scale 10"),
    Step("playground", 2, module="benchmarks.playground", options="--screenshot docs/playground.png"),
    Step("scans", 3, module="benchmarks.scans"),
    Step("positions", 4, module="benchmarks.positions", options="--kills 20"),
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
