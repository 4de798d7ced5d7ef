"""A table that compares k6 summaries with labkit's runs and the measurements in data/reference/original_report.csv."""

import contextlib
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

import pandas as pd

from labkit._internal import paths
from labkit._internal.names import LOAD_TEST
from labkit.analysis import frames
from labkit.analysis.formatting import arm_label
from labkit.analysis.frames import request_stats
from labkit.analysis.frames.measured_blocks import MeasuredBlock
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.errors import RunUnreadable
from labkit.importers.k6_summaries.summary_file import IterationSummary, UncountedErrorsSummary
from labkit.results.schema import GeneratorSummary, LoadBlock
from labkit.results.schema.imported import IMPORTED, RECORDING
from labkit.results.store import Run, RunStore, read_run

_COMPARABLE_EXPERIMENTS = ("service", "read-scaling", LOAD_TEST, RECORDING, IMPORTED)


def collect_k6_and_run_results(
    tests: Mapping[str, GeneratorSummary], workload: str, runs: Sequence[Run]
) -> pd.DataFrame:
    """Return one workload's results: a row per k6 test, per arm of each run, and per arm of the reference report.

    Of a `service` run, only the arms primary-only and replicas are included. Its other arms vary the pool size or the
    routing policy, or bypass the HTTP service.

    - source: the k6 test's name, the run's id, or `original` for the reference report.
    - arm: "" for a k6 test. If a run lacks the workload, all its workloads are included, as `WORKLOAD, ARM`.
    - counted: what the row's figures count: `requests`, or `iterations` for a k6 test that makes no HTTP requests.
    - The other columns are those of `frames.headline`, NaN where unknown.
    """
    rows: list[Any] = [
        {"source": name, "arm": "", "counted": "iterations" if isinstance(test, IterationSummary) else "requests"}
        | _compute_k6_test_metrics(test)
        for name, test in tests.items()
    ]
    sources = [(run.id, _summarize_main_arms(run)) for run in runs] + [("original", frames.reference())]
    for source, headline in sources:
        of_workload = headline[headline["workload"] == workload]
        if of_workload.empty and source != "original":
            of_workload = headline.assign(arm=headline["workload"] + ", " + headline["arm"])
        rows += of_workload.assign(source=source, counted="requests").to_dict("records")
    return pd.DataFrame(rows, columns=["source", "arm", *tables.FIGURES, "counted"])


def _summarize_main_arms(run: Run) -> pd.DataFrame:
    headline = frames.headline(run)
    return headline[headline["arm"].isin(compare.ARMS)] if run.experiment == "service" else headline


def format_k6_comparison_table(results: pd.DataFrame) -> pd.DataFrame:
    """Format the metrics of k6 tests and labkit runs for display. Each row of `results` becomes a column."""
    formatted = pd.DataFrame(tables.figures(results, *tables.FIGURES))
    arms = [arm_label(arm) if arm else "" for arm in results["arm"]]
    arms = ["(iterations)" if unit == "iterations" else arm for arm, unit in zip(arms, results["counted"], strict=True)]
    # Name a file once above all its numbered summaries, to keep the table narrow.
    sources = [re.split(r" (?=#\d+$)", source) for source in results["source"]]
    arms = [" ".join([*source[1:], arm]).strip() for source, arm in zip(sources, arms, strict=True)]
    headers = pd.MultiIndex.from_arrays([[source[0] for source in sources], arms])
    return formatted.set_axis(headers).rename_axis([None, None]).transpose()


def find_newest_comparable_run(workload: str) -> Run | None:
    """Return the user's newest complete run of the workload or of an HTTP API.

    If there is none, return the user's newest run of another workload, then a sample, then None.
    """
    for root in (paths.runs_folder(), paths.sample_runs_folder()):
        fallback: Run | None = None
        for path in reversed(list(RunStore(root).paths())):
            if path.parent.name in _COMPARABLE_EXPERIMENTS:
                with contextlib.suppress(RunUnreadable):  # skip a damaged run; `labkit runs` reports it
                    run = read_run(path)
                    workloads = {block.workload for block in run._blocks_of(LoadBlock) if block.requests}
                    if run.status == "complete" and workloads:
                        if workload in workloads or "url" in run.parameters:
                            return run
                        fallback = fallback or run
        if fallback:
            return fallback
    return None


def _compute_k6_test_metrics(test: GeneratorSummary) -> dict[str, Any]:
    """Compute a k6 test's metrics with the same code as a run's. That code needs a LoadBlock, so build a dummy one."""
    load_block = LoadBlock(
        block=0,
        workload="",
        arm="",
        round=0,
        from_ns=0,
        warm_until_ns=0,
        to_ns=round(1e9 * test.measured_s),
        requests=test.requests,
        generator_cpu_percent=math.nan,
        pool_busy_fraction=math.nan,
        nodes=[],
        connections={},
        reported=test,
    )
    block = MeasuredBlock(load_block, begins_s=0.0)
    block.set_totals_from_summary(test)
    metrics = request_stats.compute_request_stats([block])
    if isinstance(test, UncountedErrorsSummary):
        metrics["errors"] = math.nan
    return {name: metrics[name] for name in tables.FIGURES}
