"""How long one waits for labkit, in turns with another commit: `python -m benchmarks.waits --against COMMIT`.

Both use this Python with its packages, and have their bytecode written. Every turn has a new data folder. A command
counts from its start to its end; a cluster from the call, with labkit imported, until its replicas have caught up.
"""

from __future__ import annotations

import operator
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import click

from benchmarks.rounds import Found, figures, interleaved, shown, spread
from labkit._internal import paths
from labkit.results.store import Run, open_run, read_run

HERE = "this checkout"
_LABKIT = "from labkit.cli import main; main()"
_CLUSTER = """
import time
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
began = time.perf_counter()
EmbeddedProvider().up(ClusterSpec("made", replicas=2))
print(time.perf_counter() - began)
"""
_FAILOVER = ("run", "failover", "-f", "configs/experiments/quick/failover.yaml")


@dataclass(frozen=True)
class Turn:
    """One tree of sources with a data folder of its own."""

    tree: Path
    data: Path

    def python(self, program: str, *arguments: str) -> str:
        """What the program prints. Python finds labkit in the current folder first. Raises ClickException."""
        words, variables = [sys.executable, "-c", program, *arguments], os.environ | {"LABKIT_DATA": str(self.data)}
        variables.pop("PYTHONSAFEPATH", None)
        ran = subprocess.run(words, cwd=self.tree, env=variables, capture_output=True, text=True, check=False)
        if ran.returncode:
            raise click.ClickException(f"{' '.join(arguments) or 'a cluster'} failed in {self.tree}:\n{ran.stderr}")
        return ran.stdout

    def command_s(self, *arguments: str) -> float:
        began = time.perf_counter()
        self.python(_LABKIT, *arguments)
        return time.perf_counter() - began

    def page_s(self, run: Run) -> float:
        """Of a copy without what was made of the run before."""
        copy = shutil.copytree(run.path, self.data / "copies" / run.id, ignore=shutil.ignore_patterns("derived"))
        return self.command_s("report", str(copy))

    def cluster_s(self) -> float:
        try:
            return float(self.python(_CLUSTER))
        finally:
            self.python(_LABKIT, "down", "--name", "made", "--purge")


@contextmanager
def _turn(tree: Path, folder: Path) -> Iterator[Turn]:
    turn = Turn(tree, folder / "data")
    try:
        yield turn
    finally:
        if (turn.data / "clusters" / "lab").exists():
            turn.python(_LABKIT, "down", "--purge")
        shutil.rmtree(turn.data, ignore_errors=True)


def _unpacked(commit: str, folder: Path) -> Path:
    """Raises ClickException if git does not know it."""
    words = ["git", "archive", "--end-of-options", commit]
    archive = subprocess.run(words, cwd=paths.project_folder(), capture_output=True, check=False)
    if archive.returncode:
        raise click.ClickException(f"--against {commit}: {archive.stderr.decode(errors='replace').strip()}")
    folder.mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=folder, check=True)
    return folder


def _largest_sample(experiment: str) -> Run:
    samples = (paths.sample_runs_folder() / experiment).glob("2*")
    return read_run(max(samples, key=lambda path: sum(file.stat().st_size for file in path.rglob("*.parquet"))))


def _rows(reads: Run, failover: Run) -> dict[str, Callable[[Turn], float]]:
    requests = sum(block.get("requests", 0) for block in reads.blocks)
    return {
        f"`labkit report` of {reads.experiment}, {requests:,} requests": lambda turn: turn.page_s(reads),
        "`labkit report` of failover": lambda turn: turn.page_s(failover),
        "`labkit run failover`, quick preset, new cluster": lambda turn: turn.command_s(*_FAILOVER),
        "the same again, with the stopped cluster": lambda turn: turn.command_s(*_FAILOVER),
        "a new cluster with two replicas": Turn.cluster_s,
    }


@click.command()
@click.option("--against", required=True, metavar="COMMIT", help="What this checkout is compared with.")
@click.option("--rounds", default=3, show_default=True, type=click.IntRange(1))
@click.option("--reads", metavar="RUN", help="The run of read-scaling whose page is drawn; else the largest sample.")
def main(against: str, rounds: int, reads: str | None) -> None:
    """Print medians and ranges as a table in Markdown."""
    rows = _rows(open_run(reads) if reads else _largest_sample("read-scaling"), _largest_sample("failover"))
    with tempfile.TemporaryDirectory(prefix="labkit-waits-") as name:
        folder = Path(name)
        folder.chmod(0o711)  # root's servers run as another user
        trees = {against: _unpacked(against, folder / "other"), HERE: paths.project_folder()}
        for tree in trees.values():
            subprocess.run([sys.executable, "-m", "compileall", "-q", "labkit"], cwd=tree, check=True)

        def measure(side: str) -> Found:
            with _turn(trees[side], folder) as turn:
                found = {row: seconds(turn) for row, seconds in rows.items()}
            click.echo(f"{side}: {', '.join(f'{each:.2f} s' for each in found.values())}", err=True)
            return found

        measured = interleaved(list(trees), rounds, measure)
    click.echo(f"| waiting for | {against} | {HERE} | share, round by round |\n|---|---:|---:|---:|")
    for row in rows:
        times = [shown(each, 1, " s") for each in figures(measured, operator.itemgetter(row)).values()]
        share = spread([each[HERE][row] / each[against][row] for each in measured])
        click.echo(f"| {row} | {' | '.join(times)} | {shown(share, 2)} |")


if __name__ == "__main__":
    main()
