"""The measured values of a run as a notebook stores them: one record for each row of `labkit.collect`."""

import contextlib
import itertools
import math
from typing import Any

import pandas as pd

from labkit._internal.names import API, LOAD_TEST
from labkit._internal.number_formatting import finite_or_none, format_quantity, join_with_and
from labkit.analysis.formatting import arm_label
from labkit.analysis.frames import block_timeline, compared_loads, resources, search_hit_ratio
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.report import run_summary
from labkit.analysis.report.side_by_side_table import ERRORS, RESOURCE_METRICS
from labkit.analysis.run_kinds import get_run_kind
from labkit.analysis.statistics.load_conditions import CHECKSUM, compute_script_checksum
from labkit.analysis.summaries import measures
from labkit.analysis.summaries.paired_changes import METRIC_LABELS_AND_DIRECTIONS
from labkit.errors import RunUnreadable
from labkit.results import stored_audits
from labkit.results.schema.answer import Answer, KeyFigure
from labkit.results.store import Run

TEXT_COLUMNS = ("label", "measure", "unit", "of", "against")
NUMBER_COLUMNS = ("value", "low", "high", "before", "change", "change_low", "change_high")
STEP_COLUMN = "vus_of_run"
"""The column that holds the number of users at a step of a concurrency sweep."""
SERIES_NAMES: dict[str, str] = {}
"""The names to use in the column `series` for those run labels that differ between the jobs of a sweep."""
_MEASURES_OF_TABLE = {
    **{column: measure for column, (measure, _) in METRIC_LABELS_AND_DIRECTIONS.items()},
    "read_p50_ms": measures.P50,
    "commit_p50_ms": measures.COMMIT_P50,
    "rto_ms": measures.FAILOVER_OUTAGE,
    "rto_p50_ms": measures.FAILOVER_OUTAGE,
    "losing": "trials with loss",
}


def build_run_metadata(run: Run, answer: Answer) -> dict[str, Any]:
    """Return the JSON that a notebook stores for a run. Its key `changed` names non-default parameters."""
    checksum = compute_script_checksum(run)
    return {
        "run": run.id,
        "experiment": run.experiment,
        "valid": not answer.problems,
        "problems": list(answer.problems),
        "disturbed": run_summary.had_cpu_interference(run),
        "parameters": run.parameters | ({CHECKSUM: checksum} if checksum else {}),
        "changed": list(get_run_kind(run).find_changed_parameters(run)),
        "figures": build_figure_records(run, answer),
        "resources": build_resource_records(run),
    }


def build_figure_records(run: Run, answer: Answer) -> list[dict[str, Any]]:
    """Return a record for each row of the run's summary, for the other figures of its table, and for its audits."""
    figures = [_build_figure_record(row, answer.sides) for row in answer.rows]
    if run.experiment == LOAD_TEST and figures:
        figures = _build_load_test_figures(run, figures)
    elif figures:
        figures += _build_experiment_figures(run, figures)
    figures += _build_audit_figures(run)
    label = SERIES_NAMES.get(run.label, run.label)
    return [figure | {"series": join_names(figure["series"], label)} for figure in figures]


def _build_figure_record(row: KeyFigure, arm_names: tuple[str, str]) -> dict[str, Any]:
    compared = row.before is not None
    limits = (None, None, row.low, row.high) if compared else (row.low, row.high, None, None)
    numbers = (row.value, *limits[:2], row.before, row.change, *limits[2:])
    baseline, candidate = arm_names if compared else ("", "")
    texts = (row.label, row.measure, measures.get_unit(row.measure), candidate, baseline)
    finite = [number if number is not None and math.isfinite(number) else None for number in numbers]
    record = dict(zip((*TEXT_COLUMNS, *NUMBER_COLUMNS), (*texts, *finite), strict=True))
    return record | {"series": join_names(row.label, candidate)}


def _build_load_test_figures(run: Run, summary: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the figures of a load test's summary, and those that it omits: the baseline's and each HTTP request's."""
    loads, workload = list(iter_rows(run.table())), str(run.parameters["workload"])
    arms = list(dict.fromkeys("" if load.arm == API else arm_label(load.arm) for load in loads))
    servers = _describe_servers(run)

    def name_series(workload: str, arm: str) -> str:
        return join_names(workload, arm, servers)

    figures = {}
    for figure in summary:  # With more than two targets, the label of a summary's row is its target.
        arm = figure["label"] if len(arms) > 2 else figure["of"] or arms[-1]
        figures[name_series(workload, arm), figure["measure"]] = figure
    for load, (metric, (measure, _)) in itertools.product(loads, METRIC_LABELS_AND_DIRECTIONS.items()):
        arm = "" if load.arm == API else arm_label(load.arm)
        label = search_hit_ratio.workload_label(run, load.workload)
        row = KeyFigure(label=label, measure=measure, value=finite_or_none(getattr(load, metric)))
        figure = _build_figure_record(row, ("", "")) | {"of": arm if len(arms) > 1 else ""}
        figures.setdefault((name_series(load.workload, arm), measure), figure)
    return [figure | {"series": series} for (series, _), figure in figures.items()]


def _build_experiment_figures(run: Run, summary: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the figures of each row of an experiment's `run.table()`, except those that its summary has."""
    summarized, figures = {(figure["series"], figure["measure"]) for figure in summary}, []
    for load in iter_rows(_read_table(run)):
        label, arm = search_hit_ratio.workload_label(run, load.workload), arm_label(load.arm)
        names = {"of": arm, "series": join_names(label, arm)}
        step = load.vus if block_timeline.is_concurrency_sweep(run) else 0.0
        for column, measure in _MEASURES_OF_TABLE.items():
            value = finite_or_none(getattr(load, column, None))
            if value is not None and (names["series"], measure) not in summarized:
                row = KeyFigure(label=label, measure=measure, value=float(value))
                figures.append(_build_figure_record(row, ("", "")) | names | _name_step(label, step))
    return figures


def _read_table(run: Run) -> pd.DataFrame:
    with contextlib.suppress(RunUnreadable):  # The run's problems already name the missing file.
        return run.table()
    return pd.DataFrame()


def _name_step(label: str, step: float) -> dict[str, Any]:
    """Return the columns that distinguish a step of a sweep. Its series stays the same, so that a chart joins them."""
    return {"label": join_names(label, format_quantity(round(step), "user")), STEP_COLUMN: round(step)} if step else {}


def build_resource_records(run: Run) -> list[dict[str, Any]]:
    """Return a record for the errors of each workload and arm, and for each resource that was measured on a node."""
    with contextlib.suppress(RunUnreadable):  # The run's problems already name the missing file.
        loads = compared_loads.list_loads(run)
        servers = _describe_servers(run) if loads and run.experiment == LOAD_TEST else ""
        return [record for load in loads for record in _build_resource_records_of_load(load, servers)]
    return []


def _build_resource_records_of_load(load: compared_loads.ComparedLoad, servers: str) -> list[dict[str, Any]]:
    arm = "" if load.arm == API else arm_label(load.arm)
    series = join_names(load.workload, arm, servers, SERIES_NAMES.get(load.run.label, load.run.label))
    label = search_hit_ratio.workload_label(load.run, load.workload)
    names = {"label": label, "of": arm, "against": ""} | _name_step(label, load.step)
    figures = [
        (compared_loads.NO_NODE, ERRORS),
        *itertools.product(compared_loads.list_nodes([load]), RESOURCE_METRICS),
    ]
    records = []
    for node, metric in figures:
        if math.isfinite(value := metric.read_value(load, node)):
            figure = {"measure": metric.label, "unit": metric.unit or metric.name, "value": value}
            records.append(names | figure | {"node": node, "series": join_names(series, node)})
    return records


def _describe_servers(run: Run) -> str:
    """Name the CPU quota and the omitted nodes, so that a load with either has a series of its own."""
    omitted = run.record.omitted_nodes
    return join_names(_describe_cpu_quota(run), f"without {join_with_and(omitted)}" if omitted else "")


def _describe_cpu_quota(run: Run) -> str:
    """Name the smallest CPU quota of the run's nodes; empty if they could use the whole machine."""
    samples = resources(run)
    is_limit = (samples["metric"] == "cpu_limit_cores") & samples["node"].isin([node.name for node in run.record.nodes])
    cpus = samples.loc[is_limit, "value"].min()
    return f"{cpus:g} CPU each" if run.record.host and cpus < run.record.host.sampled_cores else ""


def _build_audit_figures(run: Run) -> list[dict[str, Any]]:
    """Return the acknowledged and the lost rows of each stored audit. An invalid audit has no count of lost rows."""
    figures = []
    for audit in stored_audits.read_audits(run.path):
        if audit.corrected:
            continue
        series = join_names(audit.request or str(run.parameters.get("workload", "")), audit.role)
        record: dict[str, Any] = {"label": f"{audit.role} {audit.node}", "unit": "rows", "series": series}
        record |= {"of": "", "against": ""}
        if not audit.valid:
            record |= {"valid": False, "problem": "; ".join(["the audit is not valid", *audit.remarks])}
        figures.append(record | {"measure": "acknowledged rows", "value": audit.acknowledged})
        figures.append(record | {"measure": "lost rows", "value": audit.lost if audit.valid else None})
    return figures


def join_names(*names: str) -> str:
    return ", ".join(filter(None, names))
