"""Contenders in interleaved rounds: what the benches of load generators have in common.

In every round all contenders run in turn, in the other order every other time. What is compared is labkit with another
contender of the same round: the machine's mood is then the same for both.
"""

from __future__ import annotations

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

from labkit.clusters import host_info

Found = dict[str, float]
"""What one contender measured in one round: requests, seconds and cpu_s at least."""
Round = dict[str, Found]
Spread = dict[str, float]
LABKIT = "labkit"


def per_second(found: Found) -> float:
    return found["requests"] / found["seconds"]


def cpu_us(found: Found) -> float:
    """The generator's CPU per request."""
    return 1e6 * found["cpu_s"] / found["requests"]


def interleaved(names: Sequence[str], rounds: int, run: Callable[[str], Found]) -> list[Round]:
    """Let every contender run once in each round."""
    measured = []
    with click.progressbar(length=rounds * len(names), label="measuring", file=sys.stderr) as bar:
        for number in range(rounds):
            found = {}
            for name in names if number % 2 == 0 else names[::-1]:
                found[name] = run(name)
                bar.update(1)
            measured.append({name: found[name] for name in names})
    return measured


def in_a_process(module: str, name: str, job: Mapping[str, Any], seconds: float) -> Found:
    """Run a contender that is written in Python; it reads its job from standard input. Raises ClickException."""
    words, asked = [sys.executable, "-m", module, name], json.dumps(job)
    done = subprocess.run(words, input=asked, capture_output=True, text=True, timeout=60 + 10 * seconds, check=False)
    if done.returncode:
        raise click.ClickException(f"{name} failed:\n{done.stderr[-2000:]}")
    result: Found = json.loads(done.stdout.splitlines()[-1])
    return result


@contextlib.contextmanager
def kept_process(
    module: str, name: str, on_start: Callable[[int], None] = lambda _: None
) -> Iterator[Callable[[Mapping[str, Any]], Found]]:
    """As `in_a_process`, for a contender that takes one job after the other: short rounds are not spent on imports."""
    words = [sys.executable, "-m", module, name]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        on_start(process.pid)

        def run(job: Mapping[str, Any]) -> Found:
            assert process.stdout is not None
            print(json.dumps(job), file=process.stdin, flush=True)
            if not (said := process.stdout.readline()):
                raise click.ClickException(f"{name} failed")
            result: Found = json.loads(said)
            return result

        yield run


def program(
    words: Sequence[object],
    variables: Mapping[str, str] | None = None,
    on_start: Callable[[int], None] = lambda _: None,
    stderr: int | None = None,
) -> tuple[str, float]:
    """What a contender of another make says, and the CPU that it used. Raises ClickException if it fails."""
    environment = os.environ | dict(variables or {})
    process = subprocess.Popen(
        [str(word) for word in words], env=environment, stdout=subprocess.PIPE, stderr=stderr, text=True
    )
    assert process.stdout is not None
    on_start(process.pid)
    said = process.stdout.read()
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise click.ClickException(f"{Path(str(words[0])).name} failed: {said[-2000:]}")
    return said, usage.ru_utime + usage.ru_stime


def spread(values: Sequence[float]) -> Spread:
    return {"median": statistics.median(values), "min": min(values), "max": max(values)}


def figures(rounds: Sequence[Round], of: Callable[[Found], float]) -> dict[str, Spread]:
    """One figure of every contender over all rounds."""
    return {name: spread([of(each[name]) for each in rounds]) for name in rounds[0]}


def labkit_is_times(rounds: Sequence[Round], of: Callable[[Found], float]) -> dict[str, Spread]:
    """labkit's figure as a multiple of every contender's, round by round."""
    return {name: spread([of(each[LABKIT]) / of(each[name]) for each in rounds]) for name in rounds[0]}


def shown(found: Spread, decimals: int = 0, unit: str = "") -> str:
    """Median and range."""
    median, low, high = (f"{found[name]:,.{decimals}f}" for name in ("median", "min", "max"))
    return f"{median}{unit} ({low} – {high})"


def facts() -> dict[str, Any]:
    """With what and where it was measured."""
    commit = host_info.read_git_commit()
    known = {"versions": host_info.collect_software_versions(), "git": commit and commit.as_json()}
    return known | {"host": host_info.describe_host().as_json()}


@dataclass(frozen=True)
class Panel:
    """One figure of all contenders, as bars."""

    title: str
    values: Mapping[str, Spread]


def bars(panels: Sequence[Panel], labels: Mapping[str, str], path: Path) -> None:
    """Draw medians, with ranges, of every contender; labkit stands out."""
    names = list(panels[0].values)
    fig = Figure(figsize=(9.5, 0.8 + 0.48 * len(names)), layout="constrained")
    axes = fig.subplots(1, len(panels), sharey=True)
    for ax, panel in zip(axes, panels, strict=True):
        found = [panel.values[name] for name in names]
        median = [each["median"] for each in found]
        error = [[each["median"] - each["min"] for each in found], [each["max"] - each["median"] for each in found]]
        colours = ["#0072B2" if name == LABKIT else "#999999" for name in names]
        drawn = ax.barh([labels[name] for name in names], median, xerr=error, color=colours, ecolor="#333333")
        ax.bar_label(drawn, [f"{value:,.0f}" for value in median], padding=12, fontsize=9)
        ax.set_xlabel(panel.title)
        ax.margins(x=0.25)
        ax.locator_params(axis="x", nbins=4)
        ax.xaxis.set_major_formatter("{x:,.0f}")
        ax.spines[["top", "right"]].set_visible(False)
    axes[0].invert_yaxis()
    fig.savefig(path)
