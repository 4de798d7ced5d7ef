"""Record a sample run for data/sample: `python -m benchmarks.samples failover` (`make sample NAME=failover`).

Runs configs/experiments/sample/NAME.yaml in a temporary data folder, and keeps only the files that the report needs. A
sample is rejected if it is too large, if its run is invalid, or if its report cannot be rendered.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

import click

from labkit._internal import paths
from labkit._internal.number_formatting import MIB
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.kit.parameters.base import read_yaml
from labkit.results import layout
from labkit.results.store import Run, RunStore, open_run

MAX_SAMPLE_BYTES = 2 * MIB
MAX_TOTAL_BYTES = 15 * MIB
"""The size limit for data/sample and data/reference together, which ship with every clone and installation."""
PRESETS = paths.configs_folder() / "experiments" / "sample"
OMITTED_TABLES: Mapping[str, tuple[str, ...]] = {
    "failover": ("ops",),
    "quorum-commit": ("ops", "writes"),
    "durability-matrix": ("ops", "writes", "survivors", "ghosts", "positions", "samples", layout.EVENTS),
    "managed-failover": ("ops", "writes", "survivors", "positions", "samples"),
    "read-consistency": ("sessions", "snapshots", "positions"),
}
"""For each experiment, the large tables that a sample omits because its report does not need them."""
CLUSTER = "sample"
"""The name of the temporary cluster. It is not the default name, which one of your Docker clusters may have."""


def list_sample_names() -> list[str]:
    """List the samples that can be recorded. Each name is an experiment's name, with an optional suffix."""
    return sorted(file.stem for file in PRESETS.glob("*.yaml"))


def experiment_of(name: str) -> str:
    """Return the experiment that a sample belongs to, from the prefix of the sample's name."""
    return max(
        (experiment for experiment in EXPERIMENTS if name == experiment or name.startswith(f"{experiment}-")), key=len
    )


def copy_as_sample(run: Run, samples: Path) -> Path:
    """Copy the files that a run's report needs, and return the new folder. Omit logs, which contain local paths."""
    logs = (layout.LOGS, layout.SERVER_LOG, layout.WRITE_LOGS)
    left_out = (layout.DERIVED, *logs, *OMITTED_TABLES.get(run.experiment, ()))
    folder = samples / run.experiment / run.path.name
    shutil.copytree(run.path, folder, ignore=shutil.ignore_patterns(".*", *left_out))
    if layout.EVENTS in left_out:
        copy = open_run(folder)
        copy.record.events = None  # otherwise the events would be reported as missing
        copy.update()
    compact_run_json(folder / layout.RECORD)
    folder.chmod(0o755)  # runs are private to their owner, but samples are world-readable
    return folder


def compact_run_json(record: Path) -> None:
    """Rewrite run.json with one line per key, which saves a quarter of its size. Its checksum ignores whitespace."""
    entries = json.loads(record.read_bytes()).items()
    lines = [
        f"{json.dumps(name)}: {json.dumps(value, ensure_ascii=False, separators=(',', ':'))}" for name, value in entries
    ]
    record.write_text("{" + ",\n".join(lines) + "}\n", encoding="utf-8")


def size_bytes(folder: Path) -> int:
    """Return the size of a sample's files, excluding derived files."""
    files = (file for file in folder.rglob("*") if file.is_file() and layout.DERIVED not in file.parts)
    return sum(file.stat().st_size for file in files)


def build_labkit_command(*arguments: str) -> list[str]:
    """Return the command line that runs labkit with the current Python interpreter."""
    return [sys.executable, "-c", "from labkit.cli import main; main()", *arguments]


def _run_labkit(*arguments: str, data: Path) -> None:
    """Run a labkit command with the given data folder. Raises ClickException if it fails."""
    done = subprocess.run(build_labkit_command(*arguments), env=os.environ | {"LABKIT_DATA": str(data)}, check=False)
    if done.returncode:
        raise click.ClickException(f"labkit {' '.join(arguments)} ended with {done.returncode}: nothing is kept")


@click.command(epilog=f"Names: {', '.join(list_sample_names())}")
@click.argument("name", type=click.Choice(list_sample_names()), metavar="NAME")
@click.option("--run", "recorded", help="Use this existing run instead of recording one.")
@click.option(
    "--instead", "outdated", multiple=True, metavar="RUN", help="Remove this sample once the new one is saved."
)
def main(name: str, recorded: str | None, outdated: tuple[str, ...]) -> None:
    """Record the sample NAME."""
    experiment, samples = experiment_of(name), paths.sample_runs_folder()
    replaced = [RunStore(samples).open(run_name, experiment).path for run_name in outdated]
    with tempfile.TemporaryDirectory(prefix="labkit-sample-") as folder:
        data = Path(folder)
        if recorded is None:
            preset = PRESETS / f"{name}.yaml"
            provider = EXPERIMENTS[experiment].parameters.build(read_yaml(preset)).provider
            try:
                _run_labkit("run", experiment, "-f", str(preset), "-p", f"cluster={CLUSTER}", data=data)
            finally:
                _run_labkit("down", "--name", CLUSTER, "--purge", "--provider", provider, data=data)
            run = RunStore(data / "runs").latest(experiment)
        else:
            run = open_run(recorded, experiment)
        sample_folder = copy_as_sample(run, data / "kept")
        _run_labkit("report", str(sample_folder), data=data)
        if (size := size_bytes(sample_folder)) > MAX_SAMPLE_BYTES:
            raise click.ClickException(
                f"{size / MIB:.1f} MiB is more than {MAX_SAMPLE_BYTES / MIB:g}: use a smaller preset"
            )
        shutil.rmtree(sample_folder / layout.DERIVED)
        destination = samples / experiment / sample_folder.name
        shutil.move(sample_folder, destination)
    for path in replaced:
        shutil.rmtree(path)
    click.echo(f"{destination}: {size / MIB:.2f} MiB")


if __name__ == "__main__":
    main()
