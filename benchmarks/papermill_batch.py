"""Check that a batch of papermill jobs continues after some of its jobs are killed.

`python -m benchmarks.papermill_batch` runs thirty notebooks on one cluster, two at a time, so that one job always waits
for the cluster lock. Five jobs are killed, alternately with SIGKILL and SIGTERM, at a seeded random time after they
acquire the lock.
"""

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
from labkit.kit import up_down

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
JOB_TIMEOUT_S = 900
KILLED_WITHIN_S = 5.0
"""Roughly how long the shortest of these experiments holds the cluster lock."""
CLEANUP_TIMEOUT_S = 60.0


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


def plan_jobs(runs: int, kills: int, seed: int) -> list[Job]:
    """Plan the jobs and the kills. The last job is never killed, to show that earlier kills do not block it."""
    rng = random.Random(seed)
    jobs_to_kill = rng.sample(range(runs - 1), kills)
    signals = {number: (signal.SIGKILL, signal.SIGTERM)[index % 2] for index, number in enumerate(jobs_to_kill)}
    jobs = []
    for number in range(runs):
        notebook, parameters = NOTEBOOKS[number % len(NOTEBOOKS)]
        job_parameters = {**parameters, "cluster": CLUSTER, "seed": number}
        jobs.append(Job(number, notebook, job_parameters, signals.get(number), rng.uniform(0, KILLED_WITHIN_S)))
    return jobs


def run_job(job: Job, out: Path) -> bool:
    """Run a job. Return whether it succeeded or was killed as planned."""
    command = [
        sys.executable,
        "-m",
        "papermill",
        str(paths.notebooks_folder() / f"{job.notebook}.ipynb"),
        f"{job.name}.ipynb",
    ]
    command += [word for name, value in job.parameters.items() for word in ("-p", name, str(value))]
    with (
        (out / f"{job.name}.log").open("wb") as log,
        subprocess.Popen(command, cwd=out, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process,
    ):
        try:
            killed = ""
            if job.killed_by and _poll_until(
                JOB_TIMEOUT_S, lambda: process.poll() is not None or _holds_cluster_lock(process.pid)
            ):
                time.sleep(job.after_s)
                if process.poll() is None:
                    process.send_signal(job.killed_by)
                    killed = f", {job.killed_by.name} {job.after_s:.1f} s after it locked the cluster"
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(JOB_TIMEOUT_S)
        finally:
            process.kill()
    click.echo(f"{job.name}: exit {process.returncode}{killed}")
    return bool(killed) or not process.returncode


def _holds_cluster_lock(papermill_pid: int) -> bool:
    with contextlib.suppress(OSError, ValueError, psutil.Error):
        holder = (paths.clusters_folder() / f".{CLUSTER}.experiment.lock").read_text(encoding="utf-8")
        return psutil.Process(int(holder)).ppid() == papermill_pid
    return False


def list_leftover_processes(out: Path) -> list[str]:
    """List the cluster's running servers, and other processes that inherited the batch's LABKIT_DATA."""
    leftovers = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.pid != os.getpid() and process.environ().get("LABKIT_DATA") == str(out / "data"):
                leftovers.append(f"{process.pid} {' '.join(process.cmdline())[:100]}")
    cluster = up_down.find_cluster(CLUSTER)
    return leftovers + [f"server {node.name}" for node in (cluster.nodes if cluster else []) if node.control.running()]


def _poll_until(timeout_s: float, condition: Callable[[], bool]) -> bool:
    deadline = time.monotonic() + timeout_s
    while not (is_met := condition()) and time.monotonic() < deadline:
        time.sleep(0.1)
    return is_met


@click.command()
@click.option("--runs", default=30, show_default=True, type=click.IntRange(1, 1000))
@click.option("--kills", default=5, show_default=True, type=click.IntRange(0))
@click.option("--at-once", default=2, show_default=True, type=click.IntRange(1, 8))
@click.option("--seed", default=1, show_default=True)
def main(runs: int, kills: int, at_once: int, seed: int) -> None:
    """Print each job's exit status, and one table of all results.

    Exit with 1 if a job that was not killed fails, or if any process is left running.
    """
    if kills >= runs:
        raise click.BadParameter(f"at most {runs - 1}: the last job is not killed", param_hint="--kills")
    out = Path(tempfile.mkdtemp(prefix="labkit-night-")).resolve()
    out.chmod(0o711)  # when run as root, the servers run as another user
    os.environ.update(LABKIT_DATA=str(out / "data"), LABKIT_WAIT_S=str(JOB_TIMEOUT_S))
    jobs = plan_jobs(runs, kills, seed)
    try:
        with ThreadPoolExecutor(at_once) as pool:
            outcomes = list(pool.map(lambda job: run_job(job, out), jobs))
        _poll_until(CLEANUP_TIMEOUT_S, lambda: not list_leftover_processes(out))
        problems = [f"left running: {process}" for process in list_leftover_processes(out)]
    finally:
        labkit.down(CLUSTER, purge=True)
    problems += [f"failed: {out / job.name}.log" for job, is_ok in zip(jobs, outcomes, strict=True) if not is_ok]
    table = labkit.collect(out)
    table.to_csv(out / "night.csv", index=False)
    summary = table[["notebook", "valid", "label", "measure", "unit", "value"]]
    click.echo(summary.to_string(index=False, na_rep="", float_format="{:,.4g}".format))
    click.echo(f"Notebooks, logs, runs and night.csv are in {out}")
    click.echo("\n".join(problems) or "Every job that was not killed succeeded, and nothing is left running.")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
