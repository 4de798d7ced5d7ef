"""Finds experiments, lessons and presets on disk, because labkit's generated lists of them may be out of date."""

import functools
import importlib
from pathlib import Path

import click

from labkit._internal import paths
from labkit.experiments.experiment_declaration import Experiment

_EXPERIMENTS_FOLDER = paths.project_folder() / "labkit" / "experiments"


def list_lessons() -> list[str]:
    """List the numbered notebooks in course order. 05a_… comes between 05_… and 06_…."""
    return sorted(path.name for path in paths.notebooks_folder().glob("[0-9]*.ipynb"))


@functools.cache
def load_experiments() -> list[Experiment]:
    """Load every experiment's declaration, in lesson order. Raises ClickException if a required file is missing."""
    declarations = []
    for file in _EXPERIMENTS_FOLDER.glob("*/parameters.py"):
        experiment = getattr(
            importlib.import_module(f"labkit.experiments.{file.parent.name}.parameters"), "EXPERIMENT", None
        )
        if experiment is None:
            raise click.ClickException(f"{file} declares no EXPERIMENT")
        required = [
            file.with_name(name)
            for name in ("__init__.py", "runner.py", "findings.py", "summary.py", "report.md", "quick.yaml")
        ]
        if missing := [str(path) for path in (*required, experiment.notebook_path) if not path.exists()]:
            raise click.ClickException(f"{experiment.name} lacks {', '.join(missing)}")
        declarations.append(experiment)
    return sorted(declarations, key=lambda experiment: experiment.notebook)


def folder_name_of(experiment: Experiment) -> str:
    return experiment.package.rpartition(".")[2]


def find_presets(experiment: Experiment, kind: str) -> dict[str, Path]:
    """Return an experiment's `quick` or `sample` presets by name: failover/sample-async.yaml is `failover-async`."""
    files = sorted((_EXPERIMENTS_FOLDER / folder_name_of(experiment)).glob(f"{kind}*.yaml"), key=lambda file: file.stem)
    return {experiment.name + file.stem.removeprefix(kind): file for file in files}
