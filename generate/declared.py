"""What is declared, read from the folders themselves: labkit's own lists may be out of date here."""

from __future__ import annotations

import functools
import importlib
from pathlib import Path

import click

from labkit._internal import paths
from labkit.experiments.experiment_declaration import Experiment

_FOLDERS = paths.project_folder() / "labkit" / "experiments"


def lessons() -> list[str]:
    """The numbered notebooks, in the order of the course: 05a_… comes between 05_… and 06_…."""
    return sorted(path.name for path in paths.notebooks_folder().glob("[0-9]*.ipynb"))


@functools.cache
def experiments() -> list[Experiment]:
    """In the order of their lessons."""
    found = []
    for file in _FOLDERS.glob("*/parameters.py"):
        experiment = getattr(
            importlib.import_module(f"labkit.experiments.{file.parent.name}.parameters"), "EXPERIMENT", None
        )
        if experiment is None:
            raise click.ClickException(f"{file} declares no EXPERIMENT")
        needed = [
            file.with_name(name)
            for name in ("__init__.py", "runner.py", "findings.py", "summary.py", "report.md", "quick.yaml")
        ]
        if lacking := [str(path) for path in (*needed, experiment.notebook_path) if not path.exists()]:
            raise click.ClickException(f"{experiment.name} lacks {', '.join(lacking)}")
        found.append(experiment)
    return sorted(found, key=lambda experiment: experiment.notebook)


def folder(experiment: Experiment) -> str:
    return experiment.package.rpartition(".")[2]


def presets(experiment: Experiment, kind: str) -> dict[str, Path]:
    """Its presets of a kind, by the names that users know: failover/sample-async.yaml is `failover-async`."""
    files = sorted((_FOLDERS / folder(experiment)).glob(f"{kind}*.yaml"), key=lambda file: file.stem)
    return {experiment.name + file.stem.removeprefix(kind): file for file in files}
