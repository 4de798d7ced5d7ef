"""Any experiment by its name: its parameters from a notebook, and a run of it."""

from __future__ import annotations

import importlib
import inspect
import os
from collections.abc import Mapping, Sequence
from concurrent.futures import Executor
from typing import Any

from labkit.analysis.thresholds import written
from labkit.errors import BadInput
from labkit.experiments import catalogue, expecting, quick
from labkit.experiments.parameters import Parameters
from labkit.experiments.recorded import recorded
from labkit.experiments.server_parameters import OnServers
from labkit.results import labels
from labkit.results.store import Run


def run(
    name: str | Parameters,
    *,
    executor: Executor | None = None,
    label: str = "",
    note: str = "",
    expect: str | Sequence[str] = (),
    **parameters: object,
) -> Run:
    """Run an experiment on real servers, and return the recorded run.

        run = labkit.run("failover", mode="ANY 1")
        assert run.passed, run.problem

    The experiments and their parameters are those of the command `labkit run`. `name` may also be what `from_notebook`
    returns. With `run_id` nothing is driven: the recorded run is returned. `quick=True` is the short version.
    `executor` is where the load generators run, if they can be spread: docs/more_load.md. `label` names the run, and
    `note` is kept with it. `expect` takes thresholds: RunError is raised if one is broken.

    Raises BadInput with all that is wrong before anything starts, and another LabkitError if the run cannot be driven
    to its end. A run that ends but does not pass is returned, unless `fail_if` is given here: see `verdicts`.
    """
    values = {key: os.fspath(value) if isinstance(value, os.PathLike) else value for key, value in parameters.items()}
    if isinstance(name, OnServers):
        checked = name.replace(**values) if values else name
    elif isinstance(name, str):
        kind = catalogue.experiment(name).parameters
        checked = kind.build(quick.shortened(kind, values))
    else:
        raise BadInput(f"{name!r} is not the name of an experiment; there are: {', '.join(catalogue.EXPERIMENTS)}")
    thresholds, problems = written.read([expect] if isinstance(expect, str) else expect)
    problems += expecting.unplanned(thresholds, checked) if thresholds else []
    if problems := [*problems, *labels.problems(label, note), *labels.ignored(checked.as_dict(), label, note)]:
        raise BadInput(problems)
    with labels.given(label, note):
        made = recorded(checked) if checked.run_id else _drive(checked, executor)
    if thresholds:
        expecting.demand(thresholds, made)
    if "fail_if" in values:  # a notebook shows its figures first, and asks in its last cell
        catalogue.verdicts(made, checked.fail_if)
    return made


def _drive(parameters: OnServers, executor: Executor | None) -> Run:
    kind = catalogue.experiment(parameters.experiment)
    drive = getattr(importlib.import_module(f"{kind.package}.drive"), kind.drive or kind.package.rpartition(".")[2])
    if executor is not None and "executor" not in inspect.signature(drive).parameters:
        raise BadInput(f"executor: {kind.name} runs its load on this machine; leave it out")
    made: Run = drive(parameters) if executor is None else drive(parameters, executor=executor)
    return made


def from_notebook(name: str, namespace: Mapping[str, Any]) -> Any:
    """The parameters of an experiment as a notebook's cells have set them, each as an attribute; pass `globals()`.

    Raises BadInput with all that is wrong, misspelt names too.
    """
    return catalogue.experiment(name).parameters.from_notebook(namespace)
