"""Lab 4's finding, limits and warnings, as functions of the read loads, those with a CPU quota, and the kills."""

from collections.abc import Mapping, Sequence

import pandas as pd

from labkit.analysis.html_charts.markup import tag
from labkit.analysis.html_charts.notebook_output import CellOutput, build_html_output
from labkit.analysis.summaries.html import render_inline_code
from labkit.labs import kill_finding, lab_report
from labkit.labs.own_stack import loss_report
from labkit.labs.own_stack.read_comparison import ReadComparison, describe_node_cpu, describe_quota_comparison
from labkit.labs.own_stack.read_limits import ReadLimits
from labkit.labs.own_stack.step_runs import get_start, group_by_query
from labkit.labs.read_finding import ONE_PAIR_MAY_BE_NOISE, QUOTA_LABEL
from labkit.results.store import Run

_QUOTA_NOTE = (
    "The quota imitates small servers that each have CPU of their own. This is one pair of short loads, so the change "
    "is a rough figure."
)


def build_limits(reads: ReadComparison, with_quota: Mapping[str, Run]) -> list[CellOutput]:
    """Render the table scans, the limits of the first pair of loads, and the result of those with a CPU quota."""
    scans = reads.tabulate_scans().map(lambda share: "no scans" if pd.isna(share) else f"{share:.0f}")
    limits = ReadLimits(reads.shown_pair)
    outputs = [build_html_output(tag("h3", "The replicas' share of the table scans, %"))]
    outputs.append(CellOutput({"text/html": scans.to_html(), "text/plain": scans.to_string()}))
    pair = f" of pair 1 of {len(reads.pairs)}" if len(reads.pairs) > 1 else ""
    outputs.append(build_html_output(tag("h3", f"The limits{pair}")))
    outputs += limits.build_outputs([*limits.list_explanations(), reads.describe_added_connections()])
    if with_quota:
        result = render_inline_code(describe_quota_comparison(with_quota))
        outputs.append(build_html_output(tag("h3", "With a CPU quota"), result))
        limits = ReadLimits({step: group_by_query([run]) for step, run in with_quota.items()})
        outputs += limits.build_outputs([describe_node_cpu(with_quota["after"]), _QUOTA_NOTE])
    return outputs


def build_finding(
    reads: ReadComparison,
    with_quota: Mapping[str, Run],
    kills: Mapping[str, Run],
    modes: Sequence[str],
    why_no_quota: str,
) -> list[CellOutput]:
    """Render the answer, a line for each subject, and the bars of the reads. `modes` are the planned kills."""
    answer, of_reads = reads.finding
    limits = ReadLimits(reads.shown_pair)
    lines = {
        **of_reads,
        "Replicas": reads.describe_idle_replicas(),
        "Comparison": reads.describe_method(),
        "Replication": _describe_synchronous_reads(reads),
    }
    limit = {"Limit": limits.summarize()}
    lines = limit | lines if limits.has_failure_cause or limits.is_labkit_a_limit else lines | limit
    if with_quota:
        lines[QUOTA_LABEL] = describe_quota_comparison(with_quota)
        is_noise_named = bool(of_reads) and reads.is_one_pair  # by the line on throughput
        if not is_noise_named and not any(run.answer.problems for run in with_quota.values()):
            lines[QUOTA_LABEL] += f" This {ONE_PAIR_MAY_BE_NOISE}"
    else:
        lines["CPU quota"] = why_no_quota
    since = min(map(get_start, reads.pairs[0]["before"].values()))
    lines |= loss_report.explain_losses(kills, modes)
    answer = f"{answer} {loss_report.answer_losses(kills, modes, since)}"
    finding = lab_report.build_finding_list(lines, _name_runs(reads, with_quota, kills), answer)
    return [finding, *reads.chart(with_quota).to_cell_outputs()]


def build_warnings(reads: ReadComparison, with_quota: Mapping[str, Run], kills: Mapping[str, Run]) -> list[CellOutput]:
    """Render each warning of the lab's runs once; nothing if there is none."""
    return lab_report.build_warnings(_name_runs(reads, with_quota, kills), reads.list_warnings())


def _name_runs(reads: ReadComparison, with_quota: Mapping[str, Run], kills: Mapping[str, Run]) -> dict[str, Run]:
    audited = loss_report.select_audited(kills, [])
    writes = {f"{run.parameters['workload']}, {mode}": run for mode, run in audited.items()}
    return reads.runs | writes | {f"with a quota, {step}": run for step, run in with_quota.items()}


def _describe_synchronous_reads(reads: ReadComparison) -> str:
    """Say that the stack was synchronous during a read load; empty if it was not."""
    modes = {kill_finding.read_mode(run) for run in reads.runs.values()} - {"", "async"}
    if not modes:
        return ""
    shown = ", ".join(f"`{mode}`" for mode in sorted(modes))
    return f"During the reads, replication was synchronous ({shown}); the homework asks for asynchronous replication."
