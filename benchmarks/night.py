"""A night in small: does a batch of papermill jobs survive that some of them are killed?

`python -m benchmarks.night` runs thirty notebooks on one cluster, two jobs at once, of which the second waits for the
cluster. Five are killed, by SIGTERM and SIGKILL in turns, at seeded moments after they have got the cluster.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import click
import psutil

import labkit
from labkit._internal import paths
from labkit.ha import up_down

CLUSTER = "night"
NOTEBOOKS = (
    ("11_failover", {"before_s": 1, "after_s": 0.5}),
    ("10_quorum_commit", {"modes": "async,ANY 1", "rounds": 3, "block_s": 0.4, "warmup_s": 0.1}),
    (
        "01_read_scaling",
        {"users": 20000, "vus": 200, "connections": 16, "duration_s": 2.1, "rounds": 3, "warmup_s": 0.2}
        | {"repeat_disturbed": 0, "interventions_s": 0},
    ),
)
JOB_S = 900
KILLED_WITHIN_S = 5.0
"""About as long as the shortest of these experiments has its cluster."""
GONE_S = 60.0


@dataclass(frozen=True)
class Job:
    number: int
    notebook: str
    parameters: dict[str, object]
    killed_by: signal.Signals | None
    after_s: float

    @property
    def name(self) -> str:
        return f"{self.number:02}-{self.notebook}"


def plan(runs: int, kills: int, seed: int) -> list[Job]:
    """The last job is never killed: it shows that the one before has not blocked it."""
    chance = random.Random(seed)
    doomed = chance.sample(range(runs - 1), kills)
    signals = {number: (signal.SIGKILL, signal.SIGTERM)[turn % 2] for turn, number in enumerate(doomed)}
    jobs = []
    for number in range(runs):
        notebook, parameters = NOTEBOOKS[number % len(NOTEBOOKS)]
        asked = {**parameters, "cluster": CLUSTER, "seed": number}
        jobs.append(Job(number, notebook, asked, signals.get(number), chance.uniform(0, KILLED_WITHIN_S)))
    return jobs


def run(job: Job, out: Path) -> bool:
    """Whether it was killed as planned, or ended well."""
    words = [
        sys.executable,
        "-m",
        "papermill",
        str(paths.notebooks_folder() / f"{job.notebook}.ipynb"),
        f"{job.name}.ipynb",
    ]
    words += [word for name, value in job.parameters.items() for word in ("-p", name, str(value))]
    with (
        (out / f"{job.name}.log").open("wb") as log,
        subprocess.Popen(words, cwd=out, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process,
    ):
        try:
            killed = ""
            if job.killed_by and _within(JOB_S, lambda: process.poll() is not None or _has_cluster(process.pid)):
                time.sleep(job.after_s)
                if process.poll() is None:
                    process.send_signal(job.killed_by)
                    killed = f", {job.killed_by.name} {job.after_s:.1f} s after it had the cluster"
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(JOB_S)
        finally:
            process.kill()
    click.echo(f"{job.name}: exit {process.returncode}{killed}")
    return bool(killed) or not process.returncode


def _has_cluster(papermill: int) -> bool:
    with contextlib.suppress(OSError, ValueError, psutil.Error):
        holder = (paths.clusters_folder() / f".{CLUSTER}.experiment.lock").read_text(encoding="utf-8")
        return psutil.Process(int(holder)).ppid() == papermill
    return False


def left_running(out: Path) -> list[str]:
    """What has inherited the night's data folder, and the servers, which inherit nothing."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.pid != os.getpid() and process.environ().get("LABKIT_DATA") == str(out / "data"):
                found.append(f"{process.pid} {' '.join(process.cmdline())[:100]}")
    cluster = up_down.find(CLUSTER)
    return found + [f"server {node.name}" for node in (cluster.nodes if cluster else []) if node.control.running()]


def _within(deadline_s: float, holds: Callable[[], bool]) -> bool:
    give_up = time.monotonic() + deadline_s
    while not (held := holds()) and time.monotonic() < give_up:
        time.sleep(0.1)
    return held


@click.command()
@click.option("--runs", default=30, show_default=True, type=click.IntRange(1, 1000))
@click.option("--kills", default=5, show_default=True, type=click.IntRange(0))
@click.option("--at-once", default=2, show_default=True, type=click.IntRange(1, 8))
@click.option("--seed", default=1, show_default=True)
def main(runs: int, kills: int, at_once: int, seed: int) -> None:
    """Print how each job ended, and one table of all figures. Exit with 1 if a job that was not killed fails, or if
    anything is left running."""
    if kills >= runs:
        raise click.BadParameter(f"at most {runs - 1}: the last job is not killed", param_hint="--kills")
    out = Path(tempfile.mkdtemp(prefix="labkit-night-")).resolve()
    out.chmod(0o711)  # root's servers run as another user
    os.environ.update(LABKIT_DATA=str(out / "data"), LABKIT_WAIT_S=str(JOB_S))
    jobs = plan(runs, kills, seed)
    try:
        with ThreadPoolExecutor(at_once) as pool:
            ended_well = list(pool.map(lambda job: run(job, out), jobs))
        _within(GONE_S, lambda: not left_running(out))
        problems = [f"left running: {process}" for process in left_running(out)]
    finally:
        labkit.down(CLUSTER, purge=True)
    problems += [f"failed: {out / job.name}.log" for job, well in zip(jobs, ended_well, strict=True) if not well]
    table = labkit.collect(out)
    table.to_csv(out / "night.csv", index=False)
    shown = table[["notebook", "valid", "label", "measure", "unit", "value"]]
    click.echo(shown.to_string(index=False, na_rep="", float_format="{:,.4g}".format))
    click.echo(f"Notebooks, logs, runs and night.csv are in {out}")
    click.echo("\n".join(problems) or "Every job that was not killed ended well, and nothing is left running.")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
