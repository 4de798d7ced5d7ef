"""The protocols for an experiment's `findings` and `summary` modules, and the run summary that is built from them."""

from typing import Any, Protocol, runtime_checkable

import pandas as pd

from labkit.analysis.frames import disturbed_blocks, node_outages, search_hit_ratio, suspensions, unaccounted
from labkit.analysis.frames.saturation_rules import describe_saturated_container
from labkit.analysis.html_charts import Chart
from labkit.analysis.summaries import audit_summary, caveats, paired_changes, plain_text, run_conditions
from labkit.analysis.summaries.missing_metrics import warn_about_missing_metrics
from labkit.analysis.summaries.stale_replicas import warn_about_stale_replicas
from labkit.analysis.summaries.stalls import warn_about_stall
from labkit.results.checkers import completeness, server_settings
from labkit.results.schema import IMPORTED, Summary
from labkit.results.schema.answer import Answer
from labkit.results.store import Run


class FindingsModule(Protocol):
    """The functions that an experiment's `findings` module provides. Each computes a result from the run alone."""

    def tabulate_main_metrics(self, run: Run, /) -> pd.DataFrame:
        """Return the main results as numbers."""
        ...

    def tabulate_results(self, run: Run, /) -> pd.DataFrame:
        """Return the results formatted for display."""
        ...

    def find_validity_problems(self, run: Run, /) -> list[str]:
        """Return the reasons why the run is not valid, one sentence each; empty for a valid run."""
        ...


@runtime_checkable
class FindingsModuleWithDifferences(Protocol):
    """The protocol of a `findings` module that compares arms, and so also provides `tabulate_differences`."""

    def tabulate_differences(self, run: Run, /) -> pd.DataFrame:
        """Return each arm's change from its baseline arm, with confidence intervals."""
        ...


class SummaryModule(Protocol):
    """The functions that an experiment's `summary` module provides."""

    def summarize_run(self, run: Run, /) -> Answer:
        """Return the run's summary. `add_run_warnings` adds the problems and warnings common to all experiments."""
        ...

    def build_summary_chart(self, run: Run, /) -> Chart | None:
        """Return the main chart, or None if there is nothing to plot."""
        ...


def collect_validity_problems(run: Run, findings: FindingsModule) -> list[str]:
    """Return the distinct reasons why a run is not valid: outages first, then missing or damaged data."""
    problems = [
        *node_outages.describe_unplanned_outages(run),
        *completeness.find_missing_or_damaged_data(run),
        *suspensions.describe_long_suspensions(run),
        *findings.find_validity_problems(run),
    ]
    return list(dict.fromkeys(problems))


def had_cpu_interference(run: Run) -> bool | None:
    """Return whether other programs used CPU during the measurement, or None if that is unknown."""
    unknown = unaccounted(run) or not run.blocks or run.experiment == IMPORTED
    return True if disturbed_blocks(run) else None if unknown else False


def add_run_warnings(run: Run, findings: FindingsModule, answer: Answer) -> Answer:
    """Return the run's summary (`answer`) with audits, outages, validity problems, warnings and settings added."""
    if bottleneck := describe_saturated_container(run):
        answer = answer.with_changes(adds=f"{bottleneck} {answer.adds}".strip())
    if down := node_outages.describe_down_nodes(run):
        # Put the outage into the summary's heading. Give details only for injected faults, because unplanned outages
        # are listed in full among the validity problems.
        injected = " ".join(f"{outage}." for outage in node_outages.find_outages(run) if outage.is_injected)
        answer = answer.with_changes(says=injected or f"{down}.", adds=answer.heading, short=f"{down}; {answer.short}")
    answer = audit_summary.add_audit_result(run, answer)
    updates = {
        "short": paired_changes.truncate_short_summary(answer.short),
        "problems": collect_validity_problems(run, findings),
        "doubts": [
            *suspensions.warn_about_short_suspensions(run),
            *warn_about_stale_replicas(run),
            *caveats.warn_about_disabled_fsync(run),
            *warn_about_stall(run),
            *caveats.add_cpu_warnings(run, answer.doubts),
            *warn_about_missing_metrics(run),
            *(caveats.warn_about_unflushed_commits(run) if run.record.load_writes else ()),
            *caveats.warn_about_unknown_cpu_use(run),
        ],
        "settings": server_settings.describe_decisive_settings(run),
        "conditions": run_conditions.describe_conditions(run),
        "notes": [*answer.notes, *search_hit_ratio.describe_hit_ratio(run)],
    }
    return Answer.model_validate(answer.model_dump() | updates)


def build_summary(run: Run, findings: FindingsModule, answer: Answer) -> Summary:
    """Build the machine-readable summary of a run."""
    return Summary(
        id=run.id,
        path=str(run.path),
        sample=run.is_sample,
        status=run.status,
        valid=not answer.problems,
        problems=list(answer.problems),
        disturbed=had_cpu_interference(run),
        answer=Answer.model_validate(answer.model_dump()),  # include defaults, so that the JSON has every key
        headline=to_json_records(findings.tabulate_main_metrics(run)),
        differences=to_json_records(findings.tabulate_differences(run))
        if isinstance(findings, FindingsModuleWithDifferences)
        else [],
        verdicts=list(plain_text.list_summary_sentences(answer)),
    )


def build_damaged_run_summary(run: Run, reason: str) -> Summary:
    """Build the summary of a run whose results cannot be computed because data is damaged. It lists only problems."""
    return Summary(
        id=run.id,
        path=str(run.path),
        status=run.status,
        valid=False,
        problems=list(dict.fromkeys([reason, *completeness.find_missing_or_damaged_data(run)])),
        answer=None,
        headline=[],
        differences=[],
        verdicts=[f"The run's result is unknown: {reason}."],
    )


def to_json_records(frame: pd.DataFrame) -> list[dict[str, Any]]:
    """Return a DataFrame's rows as JSON-serializable dictionaries, with None for missing values."""
    plain = frame.astype(object).where(frame.notna(), None)
    return [{str(name): value for name, value in row.items()} for row in plain.to_dict("records")]
