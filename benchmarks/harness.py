"""Shared code for the load generator benchmarks: interleaved rounds, subprocesses, summaries and charts.

Each round runs every client once, and every other round reverses the order. labkit is compared with another client
within the same round, so that drift in the machine's speed affects both alike.
"""

import contextlib
import json
import os
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from matplotlib.figure import Figure

from labkit.clusters.system import host_info

Measurement = dict[str, float]
"""One client's result in one round. It has at least requests, seconds and cpu_s."""
Round = dict[str, Measurement]
Spread = dict[str, float]
LABKIT = "labkit"


def requests_per_s(measurement: Measurement) -> float:
    return measurement["requests"] / measurement["seconds"]


def cpu_us_per_request(measurement: Measurement) -> float:
    """Return the client's CPU time per request, in microseconds."""
    return 1e6 * measurement["cpu_s"] / measurement["requests"]


def run_interleaved_rounds(names: Sequence[str], rounds: int, run: Callable[[str], Measurement]) -> list[Round]:
    """Run every client once per round, reversing the order in every other round."""
    measured = []
    with click.progressbar(length=rounds * len(names), label="measuring", file=sys.stderr) as bar:
        for number in range(rounds):
            results = {}
            for name in names if number % 2 == 0 else names[::-1]:
                results[name] = run(name)
                bar.update(1)
            measured.append({name: results[name] for name in names})
    return measured


def run_python_client(module: str, name: str, job: Mapping[str, Any], seconds: float) -> Measurement:
    """Run a Python client in a subprocess, passing the job on standard input. Raises ClickException."""
    command, job_json = [sys.executable, "-m", module, name], json.dumps(job)
    done = subprocess.run(
        command, input=job_json, capture_output=True, text=True, timeout=60 + 10 * seconds, check=False
    )
    if done.returncode:
        raise click.ClickException(f"{name} failed:\n{done.stderr[-2000:]}")
    result: Measurement = json.loads(done.stdout.splitlines()[-1])
    return result


@contextlib.contextmanager
def start_python_client(
    module: str, name: str, on_start: Callable[[int], None] = lambda _: None
) -> Iterator[Callable[[Mapping[str, Any]], Measurement]]:
    """Start a Python client, and yield a function that runs one job in it. Reusing the process saves import time."""
    command = [sys.executable, "-m", module, name]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        on_start(process.pid)

        def run(job: Mapping[str, Any]) -> Measurement:
            assert process.stdout is not None
            print(json.dumps(job), file=process.stdin, flush=True)
            if not (output := process.stdout.readline()):
                raise click.ClickException(f"{name} failed")
            result: Measurement = json.loads(output)
            return result

        yield run


def run_program(
    command: Sequence[object],
    variables: Mapping[str, str] | None = None,
    on_start: Callable[[int], None] = lambda _: None,
    stderr: int | None = None,
) -> tuple[str, float]:
    """Run an external program, and return its output and CPU seconds. Raises ClickException if it fails."""
    environment = os.environ | dict(variables or {})
    process = subprocess.Popen(
        [str(word) for word in command], env=environment, stdout=subprocess.PIPE, stderr=stderr, text=True
    )
    assert process.stdout is not None
    on_start(process.pid)
    output = process.stdout.read()
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise click.ClickException(f"{Path(str(command[0])).name} failed: {output[-2000:]}")
    return output, usage.ru_utime + usage.ru_stime


def compute_spread(values: Sequence[float]) -> Spread:
    return {"median": statistics.median(values), "min": min(values), "max": max(values)}


def summarize_by_client(rounds: Sequence[Round], metric: Callable[[Measurement], float]) -> dict[str, Spread]:
    """Return the median, minimum and maximum of a metric over all rounds, for each client."""
    return {name: compute_spread([metric(round_[name]) for round_ in rounds]) for name in rounds[0]}


def summarize_labkit_ratios(rounds: Sequence[Round], metric: Callable[[Measurement], float]) -> dict[str, Spread]:
    """Summarize the per-round ratios of labkit's metric to each client's."""
    return {
        name: compute_spread([metric(round_[LABKIT]) / metric(round_[name]) for round_ in rounds]) for name in rounds[0]
    }


def format_spread(summary: Spread, decimals: int = 0, unit: str = "") -> str:
    """Format a summary as `median (min – max)`."""
    median, low, high = (f"{summary[name]:,.{decimals}f}" for name in ("median", "min", "max"))
    return f"{median}{unit} ({low} – {high})"


def describe_environment() -> dict[str, Any]:
    """Return the software versions, git commit and host on which the benchmark runs."""
    commit = host_info.read_git_commit()
    software = {"versions": host_info.collect_software_versions(), "git": commit and commit.as_json()}
    return software | {"host": host_info.describe_host().as_json()}


@dataclass(frozen=True)
class ChartPanel:
    """One panel of the bar chart: one metric for all clients."""

    title: str
    values: Mapping[str, Spread]


def save_bar_chart(panels: Sequence[ChartPanel], labels: Mapping[str, str], path: Path) -> None:
    """Save a bar chart of each client's median, with whiskers from minimum to maximum. labkit is highlighted."""
    names = list(panels[0].values)
    fig = Figure(figsize=(9.5, 0.8 + 0.48 * len(names)), layout="constrained")
    axes = fig.subplots(1, len(panels), sharey=True)
    for ax, panel in zip(axes, panels, strict=True):
        summaries = [panel.values[name] for name in names]
        median = [summary["median"] for summary in summaries]
        error = [
            [summary["median"] - summary["min"] for summary in summaries],
            [summary["max"] - summary["median"] for summary in summaries],
        ]
        colours = ["#0072B2" if name == LABKIT else "#999999" for name in names]
        bar_container = ax.barh([labels[name] for name in names], median, xerr=error, color=colours, ecolor="#333333")
        ax.bar_label(bar_container, [f"{value:,.0f}" for value in median], padding=12, fontsize=9)
        ax.set_xlabel(panel.title)
        ax.margins(x=0.25)
        ax.locator_params(axis="x", nbins=4)
        ax.xaxis.set_major_formatter("{x:,.0f}")
        ax.spines[["top", "right"]].set_visible(False)
    axes[0].invert_yaxis()
    fig.savefig(path)
