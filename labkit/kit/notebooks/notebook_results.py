"""`labkit.collect`, which reads the key numbers of runs back from executed notebooks."""

import json
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pandas as pd

from labkit._internal.names import LOAD_TEST
from labkit._internal.notice_records import FIGURES_MIME, RUNS_MIME
from labkit._internal.secret_masking.notebook_masker import NotebookSecrets, replace_secrets
from labkit._internal.secret_masking.parameters import mask_parameter
from labkit._internal.untrusted_json import NestedTooDeeply
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.notebook_figures import NUMBER_COLUMNS, STEP_COLUMN, TEXT_COLUMNS, join_names
from labkit.analysis.report import notebook_json
from labkit.analysis.statistics.load_conditions import CHECKSUM, MAIN_CONDITIONS, describe_conditions
from labkit.errors import BadInput
from labkit.kit.parameters.notebook_parameters import read_literal_assignments
from labkit.results import recorded_options

_RUN_COLUMNS = ("notebook", "run", "experiment", "valid", "disturbed", "problem")


def collect(folder: str | Path, *, resources: bool = False) -> pd.DataFrame:
    """Collect the results of all executed notebooks below a folder, one row per value. No run directory is read.

    `folder` may also be the path of one notebook. The columns are:

    - notebook, run, experiment (str).
    - valid, disturbed (bool): whether the run is valid, and whether other programs used CPU; None if unknown.
    - problem (str): why the run is invalid or the notebook did not finish. A notebook without results gets one row
      with the reason.
    - label, measure, unit (str): the name of the summary's row, its metric (such as "p99, ms"), and the metric's unit.
    - value, low, high (float): the value and its 95 % confidence interval.
    - of, against (str): in a comparison, the names of the candidate and the baseline.
    - before (float): in a comparison, the baseline's value; `value` is the candidate's.
    - change, change_low, change_high (float): in a comparison, value ÷ before − 1 and its confidence interval, which
      replaces low and high.

    These are followed by the notebooks' parameters, by the options that differ between one notebook's load tests, and
    by checksum (of a script's text) and each option that shapes the load, if they differ between any two load tests.
    Passwords are masked. A parameter that has the name of a column gets the suffix `_parameter`. If a load test or a
    step of a sweep had another value than the notebook's parameter of that name, such as `vus`, `vus_of_run` has it.
    Last comes:

    - series (str): the workload, the arm and the run's label, such as "get-user, replicas". Use it for a chart's lines.
      If a notebook has different scripts of one name, it ends with the checksum.

    Every run that a notebook made or displayed has rows: those of its summary, and the throughput, latency and any
    outage of each row of `run.table()`. A load test also has the "acknowledged rows" and "lost rows" of each audit.

    With `resources=True`, each workload and arm also has rows for its errors, and for the CPU, load, memory, disk,
    network and connections of each node, as in `tables.side_by_side`. The further column node (str) names that node.

    Raises BadInput if the folder has no notebook.
    """
    root = Path(folder)
    if root.is_file():
        notebooks = {root.name: _read_notebook(root)} if root.suffix == ".ipynb" else {}
    else:
        notebooks = {
            str(path.relative_to(root)): _read_notebook(path)
            for path in sorted(root.rglob("*.ipynb"))
            if ".ipynb_checkpoints" not in path.parts
        }
    if not notebooks:
        raise BadInput(f"there is no notebook in {root.resolve()}")
    columns = [*_RUN_COLUMNS, *TEXT_COLUMNS, *NUMBER_COLUMNS]
    if resources:
        columns.append("node")
        _add_resource_figures(notebooks)
    for runs in notebooks.values():
        _separate_script_series(runs)
    return _tabulate_figures(notebooks, columns)


def _tabulate_figures(notebooks: Mapping[str, list[dict[str, Any]]], columns: list[str]) -> pd.DataFrame:
    """Return a row for each figure of each notebook's runs, with `columns`, the parameters and the series."""
    shown = _list_parameter_columns([run for runs in notebooks.values() for run in runs])
    names = {name: f"{name}_parameter" if name in (*columns, "series") else name for name in shown}
    rows = [
        {column: run["parameters"].get(name) for name, column in names.items()}
        | {column: run[column] for column in _RUN_COLUMNS if column in run}
        # Notebooks that an earlier release executed have no series.
        | {"notebook": notebook, "series": join_names(figure.get("label", ""), figure.get("of", "")) or None}
        | figure
        for notebook, runs in notebooks.items()
        for run in runs
        for figure in run.get("figures") or [{}]
    ]
    table = pd.DataFrame(rows, columns=[*columns, *names.values(), "series"])
    return table.astype(dict.fromkeys(NUMBER_COLUMNS, float))


def _list_parameter_columns(runs: list[dict[str, Any]]) -> list[str]:
    """List the changed parameters, and the conditions without which different loads would look like repetitions."""
    names = [name for run in runs for name in run["changed"]]
    loads = [run["parameters"] for run in runs if run.get("experiment") == LOAD_TEST]
    shaping = [name for name in recorded_options.get_roles(LOAD_TEST) if recorded_options.shapes_load(LOAD_TEST, name)]
    for name in (*MAIN_CONDITIONS, *shaping):
        if len({str(options[name]) for options in loads if name in options}) > 1:
            names.append(name)
    if any(STEP_COLUMN in figure for run in runs for figure in run.get("figures") or ()):
        names.append(STEP_COLUMN)
    return names


def _separate_script_series(runs: list[dict[str, Any]]) -> None:
    """Append the checksum to each series that one notebook has measured with different scripts."""
    figures = [
        (run["parameters"][CHECKSUM], figure)
        for run in runs
        if CHECKSUM in run["parameters"]
        for figure in run.get("figures") or ()
        if "series" in figure
    ]
    for series, of_series in group_by(figures, lambda each: each[1]["series"]).items():
        if len({checksum for checksum, _ in of_series}) > 1:
            for checksum, figure in of_series:
                figure["series"] = join_names(series, *describe_conditions({CHECKSUM: checksum}))


def _add_resource_figures(notebooks: Mapping[str, list[dict[str, Any]]]) -> None:
    """Append each run's resources to its figures. Warn about the notebooks that stored none."""
    outdated = []
    for notebook, runs in notebooks.items():
        if any(run.get("figures") and "resources" not in run for run in runs):
            outdated.append(notebook)
        for run in runs:
            figures = [figure | {"node": ""} for figure in run.get("figures") or [{}]]
            run["figures"] = figures + run.get("resources", [])
    if outdated:
        warnings.warn(f"labkit 0.7 and earlier stored no resources; execute again: {', '.join(outdated)}", stacklevel=3)


def _read_notebook(path: Path) -> list[dict[str, Any]]:
    """Return the results of each run of a notebook, with any error message under the key `problem`.

    If the notebook has no results, return only the problem and the parameters that papermill passed.
    """
    empty: dict[str, Any] = {"valid": None, "disturbed": None, "parameters": {}, "changed": []}
    try:
        document = notebook_json.read_notebook(path)
        outputs, papermill = list(notebook_json.iter_cell_outputs(document)), document["metadata"].get("papermill", {})
        defaults = _read_parameter_cell(document)
        errors = _list_job_errors(document)
    except NestedTooDeeply as error:
        return [empty | {"problem": f"the notebook cannot be read: {error}"}]
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:  # e.g. the job was killed while saving
        why = "it is not JSON" if isinstance(error, json.JSONDecodeError) else f"{type(error).__name__}: {error}"
        return [empty | {"problem": f"the notebook cannot be read: {why}"}]
    given, runs = mask_parameter("", papermill.get("parameters") or {}), {}
    for data in (output.get("data") or {} for output in outputs):
        # A later record of the same run has all of its audits.
        for run in [data[FIGURES_MIME]] if FIGURES_MIME in data else data.get(RUNS_MIME, {}).get("runs", []):
            runs[run["run"]] = empty | run | {"problem": "; ".join(run["problems"] or errors[:1])}
    if not runs:
        problem = errors[0] if errors else "the notebook contains no results of a run"
        return [empty | {"parameters": given, "changed": list(given), "problem": problem}]
    _add_notebook_parameters(list(runs.values()), defaults, given)
    return list(runs.values())


def _list_job_errors(document: notebook_json.Document) -> list[str]:
    """Return the notebook's first exception, and a message if papermill did not reach its end."""
    exception = next((output for output in notebook_json.iter_cell_outputs(document) if "ename" in output), None)
    errors = [_describe_exception(exception, document)] if exception else []
    papermill = document["metadata"].get("papermill")
    if papermill and not papermill.get("end_time"):
        errors.append("the notebook did not finish: its job was killed, or is still running")
    return errors


def _describe_exception(output: Mapping[str, Any], document: notebook_json.Document) -> str:
    """Return an exception's type and message, without the secrets that the message or a cell's source marks."""
    message, secrets = str(output.get("evalue") or ""), NotebookSecrets()
    secrets.add_from_text(message)
    for cell in document["cells"]:
        source = notebook_json.join_lines(cell.get("source") or "")
        if cell.get("cell_type") == "code":
            secrets.add_from_code(source)
        else:
            secrets.add_from_text(source)
    masked, _ = replace_secrets(message, secrets.find_in_text(message))
    return f"{output['ename']}: {masked}".rstrip(": ")


def _read_parameter_cell(document: notebook_json.Document) -> dict[str, Any]:
    """Return the scalars that the cell tagged `parameters` assigns."""
    cells = [cell for cell in document["cells"] if "parameters" in notebook_json.get_cell_tags(cell)]
    values = read_literal_assignments(notebook_json.join_lines(cells[0]["source"])) if cells else {}
    return {name: mask_parameter(name, value) for name, value in values.items() if isinstance(value, str | int | float)}


def _add_notebook_parameters(runs: list[dict[str, Any]], defaults: dict[str, Any], given: dict[str, Any]) -> None:
    """Add a notebook's parameters to the `parameters` of its runs, and name those that get a column in `changed`.

    An experiment has validated the notebook's parameters, so its own values apply. A load test's option may have the
    name of a parameter and yet another value, so there the notebook's values apply.
    """
    varied = _list_varied_options([run["parameters"] for run in runs if run.get("experiment") == LOAD_TEST])
    for run in runs:
        of_run, of_notebook = run["parameters"], defaults | given
        if run.get("experiment") == LOAD_TEST:
            shared = [name for name in of_notebook if name in of_run]
            renamed = {f"{name}_of_run": of_run[name] for name in shared}
            differing = [f"{name}_of_run" for name in shared if of_run[name] != of_notebook[name]]
            run["parameters"] = of_run | renamed | of_notebook
            run["changed"] = [*given, *defaults, *varied, *differing]
        else:
            only_in_notebook = [name for name in given if name not in (*of_run, "quick", "fail_if")]
            run["parameters"] = of_notebook | of_run
            run["changed"] = [*run["changed"], *only_in_notebook]


def _list_varied_options(loads: list[dict[str, Any]]) -> list[str]:
    """List the options whose values differ between a notebook's load tests. A random seed does not count."""
    values: dict[str, list[Any]] = {}
    for options in loads:
        for name, value in options.items():
            values.setdefault(name, []).append(value)
    if any(options.get("seed_is_random") for options in loads):
        values.pop("seed", None)
    return [name for name in values if len(set(values[name])) > 1]
