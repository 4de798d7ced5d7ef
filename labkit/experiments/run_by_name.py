"""`labkit.run`, which looks an experiment up by its name."""

import importlib
import inspect
import os
from collections.abc import Sequence
from concurrent.futures import Executor

from labkit._internal import missing_packages
from labkit.analysis import run_answers
from labkit.analysis.thresholds import parser
from labkit.errors import BadInput
from labkit.experiments import catalogue, quick_preset, threshold_checks
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.parameters.base import Parameters
from labkit.kit.parameters.server_parameters import ServerParameters
from labkit.results import run_labels
from labkit.results.store import Run


def run(
    name: str | Parameters,
    *,
    executor: Executor | None = None,
    label: str = "",
    note: str = "",
    expect: str | Sequence[str] = (),
    strict: bool = True,
    **parameters: object,
) -> Run:
    """Run an experiment on real servers, and return the recorded run.

        run = labkit.run("failover", mode="ANY 1")
        assert run.passed, run.problem

    The experiments and their parameters are those of the command `labkit run`. `name` may also be a set of parameters,
    such as `labkit.Failover(mode="ANY 1")`. With `run_id`, nothing is executed and that recorded run is returned.
    `quick=True` runs the short version. `executor` runs the load generators elsewhere, if the experiment supports it:
    see docs/load.md. `label` names the run, and `note` is stored with it. `expect` takes thresholds; RunError is raised
    unless all held, or with `strict=False` if one is broken.

    Raises BadInput, listing every problem, before anything starts, and another LabkitError if the run cannot finish. A
    run that finishes but does not pass is returned, unless `fail_if` is given here: see `verdicts`.
    """
    values = {key: os.fspath(value) if isinstance(value, os.PathLike) else value for key, value in parameters.items()}
    if isinstance(name, ServerParameters):
        validated = name.replace(**values) if values else name
    elif isinstance(name, str):
        parameter_class = catalogue.get_experiment(name).parameters
        validated = parameter_class.build(quick_preset.apply_preset(parameter_class, values))
    else:
        raise BadInput(f"{name!r} is not the name of an experiment; there are: {', '.join(catalogue.EXPERIMENTS)}")
    thresholds, problems = parser.parse_thresholds([expect] if isinstance(expect, str) else expect)
    problems += threshold_checks.find_threshold_problems_in_parameters(thresholds, validated) if thresholds else []
    problems += run_labels.validate_label_and_note(label, note)
    problems += run_labels.validate_label_applies_to_new_run(validated.as_dict(), label, note)
    if problems:
        raise BadInput(problems)
    with run_labels.label_new_runs(label, note):
        result = open_recorded_run(validated) if validated.run_id else _execute_experiment(validated, executor)
    if thresholds:
        threshold_checks.raise_unless_thresholds_pass(thresholds, result, strict=strict)
    # Apply `fail_if` only if it was passed to this call. A notebook applies the value from its parameter cell itself,
    # after it has shown its results.
    if "fail_if" in values:
        run_answers.verdicts(result, validated.fail_if)
    return result


def _execute_experiment(parameters: ServerParameters, executor: Executor | None) -> Run:
    experiment = catalogue.get_experiment(parameters.experiment)
    missing_packages.refuse_import_on_windows(experiment.package)
    module = importlib.import_module(f"{experiment.package}.runner")
    runner = getattr(module, experiment.entry_point or experiment.package.rpartition(".")[2])
    if executor is not None and "executor" not in inspect.signature(runner).parameters:
        raise BadInput(f"executor: {experiment.name} runs its load on this machine; omit executor")
    result: Run = runner(parameters) if executor is None else runner(parameters, executor=executor)
    return result
