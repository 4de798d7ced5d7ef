"""Compare the durations of common labkit commands with those of another commit.

Usage: `python -m benchmarks.command_durations --against COMMIT`

Both versions use this Python environment with precompiled bytecode, and run alternately, each time with a new data
folder. A command is timed from start to exit. Cluster creation is timed from the call, after imports, until the
replicas have caught up.
"""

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

from benchmarks.harness import Measurement, compute_spread, format_spread, run_interleaved_rounds, summarize_by_client
from labkit._internal import paths
from labkit.results.store import Run, open_run, read_run

THIS_CHECKOUT = "this checkout"
_LABKIT_PROGRAM = "from labkit.cli import main; main()"
_TIME_CLUSTER_PROGRAM = """
import time
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
began = time.perf_counter()
EmbeddedProvider().up(ClusterSpec("made", replicas=2))
print(time.perf_counter() - began)
"""
_FAILOVER = ("run", "failover", "-f", "configs/experiments/quick/failover.yaml")


@dataclass(frozen=True)
class Checkout:
    """A source tree of labkit, with its own data folder."""

    tree: Path
    data: Path

    def run_python(self, program: str, *arguments: str) -> str:
        """Run Python code in the source tree, which selects its labkit, and return stdout. Raises ClickException."""
        command, variables = [sys.executable, "-c", program, *arguments], os.environ | {"LABKIT_DATA": str(self.data)}
        variables.pop("PYTHONSAFEPATH", None)
        process = subprocess.run(command, cwd=self.tree, env=variables, capture_output=True, text=True, check=False)
        if process.returncode:
            raise click.ClickException(f"{' '.join(arguments) or 'a cluster'} failed in {self.tree}:\n{process.stderr}")
        return process.stdout

    def time_command(self, *arguments: str) -> float:
        began = time.perf_counter()
        self.run_python(_LABKIT_PROGRAM, *arguments)
        return time.perf_counter() - began

    def time_report(self, run: Run) -> float:
        """Time `labkit report` on a copy of the run that has no cached derived files."""
        copy = shutil.copytree(run.path, self.data / "copies" / run.id, ignore=shutil.ignore_patterns("derived"))
        return self.time_command("report", str(copy))

    def time_cluster_creation(self) -> float:
        try:
            return float(self.run_python(_TIME_CLUSTER_PROGRAM))
        finally:
            self.run_python(_LABKIT_PROGRAM, "down", "--name", "made", "--purge")


@contextmanager
def _open_checkout(tree: Path, folder: Path) -> Iterator[Checkout]:
    checkout = Checkout(tree, folder / "data")
    try:
        yield checkout
    finally:
        if (checkout.data / "clusters" / "lab").exists():
            checkout.run_python(_LABKIT_PROGRAM, "down", "--purge")
        shutil.rmtree(checkout.data, ignore_errors=True)


def _extract_commit(commit: str, folder: Path) -> Path:
    """Extract a commit into `folder`. Raises ClickException if git does not know the commit."""
    command = ["git", "archive", "--end-of-options", commit]
    archive = subprocess.run(command, cwd=paths.project_folder(), capture_output=True, check=False)
    if archive.returncode:
        raise click.ClickException(f"--against {commit}: {archive.stderr.decode(errors='replace').strip()}")
    folder.mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=folder, check=True)
    return folder


def _open_largest_sample(experiment: str) -> Run:
    samples = (paths.sample_runs_folder() / experiment).glob("2*")
    return read_run(max(samples, key=lambda path: sum(file.stat().st_size for file in path.rglob("*.parquet"))))


def _timed_operations(reads: Run, failover: Run) -> dict[str, Callable[[Checkout], float]]:
    requests = sum(block.get("requests", 0) for block in reads.blocks)
    return {
        f"`labkit report` of {reads.experiment}, {requests:,} requests": lambda checkout: checkout.time_report(reads),
        "`labkit report` of failover": lambda checkout: checkout.time_report(failover),
        "`labkit run failover`, quick preset, new cluster": lambda checkout: checkout.time_command(*_FAILOVER),
        "the same again, with the stopped cluster": lambda checkout: checkout.time_command(*_FAILOVER),
        "a new cluster with two replicas": Checkout.time_cluster_creation,
    }


@click.command()
@click.option("--against", required=True, metavar="COMMIT", help="The commit to compare this checkout with.")
@click.option("--rounds", default=3, show_default=True, type=click.IntRange(1))
@click.option("--reads", metavar="RUN", help="The read-scaling run to render (default: the largest sample).")
def main(against: str, rounds: int, reads: str | None) -> None:
    """Print each duration's median, minimum and maximum as a Markdown table."""
    rows = _timed_operations(
        open_run(reads) if reads else _open_largest_sample("read-scaling"), _open_largest_sample("failover")
    )
    with tempfile.TemporaryDirectory(prefix="labkit-waits-") as name:
        folder = Path(name)
        folder.chmod(0o711)  # when run as root, the servers run as another user
        trees = {against: _extract_commit(against, folder / "other"), THIS_CHECKOUT: paths.project_folder()}
        for tree in trees.values():
            subprocess.run([sys.executable, "-m", "compileall", "-q", "labkit"], cwd=tree, check=True)

        def measure(version: str) -> Measurement:
            with _open_checkout(trees[version], folder) as checkout:
                durations = {row: seconds(checkout) for row, seconds in rows.items()}
            click.echo(f"{version}: {', '.join(f'{duration:.2f} s' for duration in durations.values())}", err=True)
            return durations

        measured = run_interleaved_rounds(list(trees), rounds, measure)
    click.echo(f"| operation | {against} | {THIS_CHECKOUT} | ratio per round |\n|---|---:|---:|---:|")
    for row in rows:
        times = [
            format_spread(summary, 1, " s")
            for summary in summarize_by_client(measured, operator.itemgetter(row)).values()
        ]
        ratio = compute_spread([round_[THIS_CHECKOUT][row] / round_[against][row] for round_ in measured])
        click.echo(f"| {row} | {' | '.join(times)} | {format_spread(ratio, 2)} |")


if __name__ == "__main__":
    main()
