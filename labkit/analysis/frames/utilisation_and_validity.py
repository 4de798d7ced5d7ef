"""Diagnostics of a load run: resource utilisation, Little's law, backlogs and validity checks."""

import re
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.number_formatting import format_percent, format_quantity
from labkit.analysis.frames import interleaved_time_slices, node_outages, suspensions
from labkit.analysis.frames.host_cpu import build_unread_cpu_usage, pooled_cpu_usage, split_cpu_usage_by_consumer
from labkit.analysis.frames.measured_blocks import (
    MeasuredBlock,
    group_blocks_by_workload_and_arm,
    list_result_blocks,
    name_load,
)
from labkit.analysis.frames.operation_effects import count_explained_errors
from labkit.analysis.frames.request_stats import errors, headline
from labkit.analysis.frames.resource_samples import resources
from labkit.analysis.frames.row_helpers import group_by, iter_rows
from labkit.results.checkers import completeness, offered_load
from labkit.results.checkers.offered_load import MAX_ERROR_SHARE
from labkit.results.schema import SQLSTATE_WRONG_RESPONSE, LoadBlock
from labkit.results.store import Run

MAX_GENERATOR_CPU_PERCENT = 90.0  # percent of the one core that the load generator's event loop can use
MAX_DEVIATION_PERCENT = 5.0  # the tolerated deviation from Little's law
_SLOWDOWN_FACTOR = 1.25  # latency that grows by this factor within a block indicates a growing queue


def utilisation(run: Run) -> pd.DataFrame:
    """Return the resource utilisation of each workload and arm. To find what limited throughput, use `bottleneck`.

    - workload, arm (str).
    - generator_cores (float): CPU used by all load generators, in cores of the machine that ran labkit.
    - <node>_cores (float): CPU used by each server.
    - lab_cores, kernel_cores, others_cores, idle_cores, stolen_cores (float): see `host_cpu`. If the servers ran on
      this machine, all `_cores` columns add up to its number of cores.
    - throttled_percent (float): the share of time that a CPU limit throttled the most throttled server.
    - pool_busy (float): the fraction of time that connections were in use, 0 to 1.
    - wait_share (float): the fraction of latency spent waiting for a connection, 0 to 1.

    Values that were not measured are NaN.
    """
    usage = resources(run)
    rows = []
    for workload, arm, blocks in group_blocks_by_workload_and_arm(run):
        arm_usage = usage[(usage["workload"] == workload) & (usage["arm"] == arm)]
        mean = arm_usage.groupby(["metric", "node"])["value"].mean()
        cpu = pooled_cpu_usage(run, [block.facts for block in blocks])
        row: dict[str, Any] = {"workload": workload, "arm": arm}
        if cpu is None:
            row |= {f"{name}_cores": np.nan for name in build_unread_cpu_usage(run) if name != "cores"}
            cpu_percent = _select_means_by_node(mean, "cpu_percent")
            row |= {f"{node}_cores": value / 100 for node, value in sorted(cpu_percent.items()) if node != "host"}
        else:
            row |= {
                f"{name}_cores": value for name, value in split_cpu_usage_by_consumer(cpu).items() if name != "cores"
            }
        row |= {
            "throttled_percent": max(_select_means_by_node(mean, "throttled_percent").values(), default=np.nan),
            "pool_busy": _average_by_duration(blocks, lambda facts: facts.pool_busy_fraction),
            "wait_share": _compute_connection_wait_share(blocks),
        }
        rows.append(row)
    frame = pd.DataFrame(rows)
    return frame.reindex(columns=[*frame.columns, *(name for name in _CORE_COLUMNS if name not in frame)])


_CORE_COLUMNS = ("generator_cores", "lab_cores", "kernel_cores", "others_cores", "idle_cores", "stolen_cores")


def tabulate_utilisation_percent(run: Run) -> pd.DataFrame:
    """Return the CPU utilisation of each workload and arm in percent, as supporting data for the bottleneck analysis.

    - workload, arm (str).
    - client_cpu_percent (float): the busiest load generator, in percent of one core.
    - <node>_cpu_percent, servers_cpu_percent (float): each server and their sum, in percent of one core.
    - host_cpu_percent (float): the whole machine, in percent of all cores.
    - throttled_percent, pool_busy, wait_share: as in `utilisation`.
    """
    usage, servers = resources(run), [node.name for node in run.record.nodes]
    cpu = usage[usage["metric"] == "cpu_percent"].groupby(["workload", "arm", "node"])["value"].mean()
    rows = []
    for workload, arm, blocks in group_blocks_by_workload_and_arm(run):
        cpu_by_node = {node: float(cpu.get((workload, arm, node), np.nan)) for node in ("host", *servers)}
        cpu_columns = {f"{node}_cpu_percent": value for node, value in cpu_by_node.items() if not np.isnan(value)}
        total = sum(value for node, value in cpu_by_node.items() if node != "host" and not np.isnan(value))
        row: dict[str, Any] = {"workload": workload, "arm": arm}
        row["client_cpu_percent"] = _average_by_duration(blocks, lambda facts: facts.generator_cpu_percent)
        rows.append(row | {"servers_cpu_percent": total or np.nan, "host_cpu_percent": np.nan} | cpu_columns)
    shares = utilisation(run)[["workload", "arm", "throttled_percent", "pool_busy", "wait_share"]]
    return pd.DataFrame(rows, columns=None if rows else ["workload", "arm"]).merge(shares, on=["workload", "arm"])


def _select_means_by_node(mean: Any, metric: str) -> dict[str, float]:
    return dict(mean[metric]) if metric in mean.index.get_level_values("metric") else {}


def _average_by_duration(blocks: list[MeasuredBlock], attribute: Callable[[LoadBlock], float | None]) -> float:
    """Return the duration-weighted mean of a block attribute, skipping blocks in which it is None."""
    known = [(value, block.measured_s) for block in blocks if (value := attribute(block.facts)) is not None]
    return float(np.average([v for v, _ in known], weights=[s for _, s in known])) if known else float("nan")


def _compute_connection_wait_share(blocks: list[MeasuredBlock]) -> float:
    latency = sum(block.right_latency_ms for block in blocks)
    return sum(block.right_wait_ms for block in blocks) / latency if latency else float("nan")


def littles_law(run: Run) -> pd.DataFrame:
    """Check Little's law for each closed workload and arm: throughput × mean time per request = users.

    - workload, arm (str). An open workload has no users, and so no row.
    - vus (float): virtual users.
    - answers_per_s (float): responses per second, including errors.
    - mean_s (float): their mean latency plus the think time.
    - in_flight (float): answers_per_s × mean_s.
    - deviation_percent (float): how far in_flight is from vus.
    - ok (bool): whether the deviation is within 5 %, or within two standard errors if there are few responses.

    The two sides of the equation come from independent sources, so a mismatch reveals lost or mistimed requests. The
    number of users comes from the load's configuration. The time per request comes from the full latency of the
    requests that were due in the measured part (after the warm-up).
    See J. D. C. Little, "A Proof for the Queuing Formula L = λW", Operations Research 9 (1961).
    """
    rows = []
    for workload, arm, all_blocks in group_blocks_by_workload_and_arm(run):
        blocks = [block for block in all_blocks if block.facts.vus is not None]
        if not blocks:
            continue
        seconds = sum(block.measured_s for block in blocks)
        responses = sum(block.ended for block in blocks)
        # A concurrency sweep varies the number of users, which changes the mean latency. So apply the law to each user
        # count separately.
        steps = group_by(blocks, lambda block: (block.facts.vus, block.facts.think_s))
        total_s = sum(map(_total_user_time_s, steps.values()))
        vus = _average_by_duration(blocks, lambda facts: facts.vus)
        deviation = (total_s / seconds / vus - 1) * 100
        # With few responses the mean time is noisy, so tolerate a deviation of two standard errors. That is 200 / √n
        # percent, assuming that the standard deviation of the times equals their mean.
        limit = max(MAX_DEVIATION_PERCENT, 200 / np.sqrt(max(responses, 1)))
        rows.append(
            {"workload": workload, "arm": arm, "vus": vus, "answers_per_s": responses / seconds}
            | {"mean_s": total_s / responses if responses else np.nan, "in_flight": total_s / seconds}
            | {"deviation_percent": deviation, "ok": abs(deviation) <= limit}
        )
    return pd.DataFrame(rows, columns=_LITTLES_LAW_COLUMNS)


def _total_user_time_s(blocks: list[MeasuredBlock]) -> float:
    """Return the seconds that all users spent waiting or thinking: responses × (mean latency + think time)."""
    requests = sum(block.requests for block in blocks)
    mean_s = sum(block.latency_ms for block in blocks) / 1e3 / requests if requests else np.nan
    return sum(block.ended for block in blocks) * (mean_s + blocks[0].facts.think_s)


_LITTLES_LAW_COLUMNS = ["workload", "arm", "vus", "answers_per_s", "mean_s", "in_flight", "deviation_percent", "ok"]


def piled_up(run: Run) -> pd.DataFrame:
    """Return one row per workload and arm whose requests piled up in a growing queue.

    A queue counts as growing if throughput stayed below the offered rate, and requests at the end of a block took
    clearly longer than those at its start. Columns: workload, arm (str); offered_per_s, ended_per_s (float), the
    requests offered and the responses received per second.
    """
    rows = []
    for workload, arm, blocks in group_blocks_by_workload_and_arm(run):
        rates = [block.facts.offered_per_s for block in blocks if block.facts.offered_per_s is not None]
        if len(rates) < len(blocks) or any(block.facts.reported is not None for block in blocks):
            continue
        offered_per_s, seconds = sum(rates) / len(rates), sum(block.measured_s for block in blocks)
        ended = sum(block.ended for block in blocks)
        # Test the throughput first: that is cheap, whereas `_has_growing_latency` reads all requests again.
        fell_behind = not offered_load.kept_up_with_rate(ended, offered_per_s, seconds)
        if fell_behind and np.mean([_has_growing_latency(block) for block in blocks]) > 0.5:
            rows.append((workload, arm, offered_per_s, ended / seconds))
    return pd.DataFrame(rows, columns=["workload", "arm", "offered_per_s", "ended_per_s"])


def _has_growing_latency(block: MeasuredBlock) -> bool:
    """Return whether successful requests took clearly longer in the last third of a block than in the first.

    Requests are assigned to thirds by their due time or, in a turn or an interrupted block, by their response.
    """
    spans = block.iter_time_bins(block.measured_s / 3, 3, asked=not block.facts.interrupted)
    mean_ms = {third: float(rows.latency_ms[rows.ok].mean()) for third, rows in spans if rows.ok.any()}
    return {0, 2} <= mean_ms.keys() and mean_ms[2] > _SLOWDOWN_FACTOR * mean_ms[0]


def validity(run: Run) -> list[str]:
    """List the problems that invalidate the measurement, one sentence each; empty if it is valid.

    The problems are: a node outage, missing or damaged files, a wrong response, an error rate above 1 %, a load
    generator that was suspended for over 1 % of the measured time, and an arm on which a workload got no successful
    response. Outages and errors that a recorded operation can cause do not count.
    """
    problems, error_rate_problems = validity_problems(run), find_error_rate_problems(run)
    for row in iter_rows(headline(run)):
        load_name = name_load(row.workload, row.arm)
        blocks = [block for block in list_result_blocks(run) if (block.workload, block.arm) == (row.workload, row.arm)]
        # If a server hangs, every user is stuck in a request that began during the warm-up. The measured part then has
        # no requests and no errors, so also check the errors of the whole block.
        none_succeeded = not row.requests_per_s and row.requests == row.errors
        if none_succeeded and (row.errors or offered_load.has_too_many_errors(blocks)):
            problems.append(f"{load_name}: no successful response was measured{describe_most_common_error(blocks)}")
        elif not row.requests_per_s or not row.requests:
            problems.append(
                f"{load_name}: requests take longer than the blocks in which they are measured; make the blocks longer"
            )
        elif (row.workload, row.arm) in error_rate_problems:
            problems.append(error_rate_problems[row.workload, row.arm])
    return problems + interleaved_time_slices.describe_failed_requests(run)


def find_error_rate_problems(run: Run) -> dict[tuple[str, str], str]:
    """Map each (workload, arm) with an error rate above 1 % to the sentence that `validity` reports for it."""
    problems = {}
    for row in iter_rows(headline(run)):
        key = row.workload, row.arm
        blocks = [block for block in list_result_blocks(run) if (block.workload, block.arm) == key]
        explained = sum((count_explained_errors(run, block) for block in blocks), Counter[str]())
        errors_left, requests_left = row.errors - explained.total(), row.requests - explained.total()
        if errors_left > MAX_ERROR_SHARE * requests_left:
            percent = format_percent(errors_left / requests_left)
            problem = f"{percent} of the requests were errors, more than {100 * MAX_ERROR_SHARE:g} %"
            if explained:
                problem += f", not counting the {explained.total():,} that operations on the cluster explain"
            problems[key] = f"{name_load(*key)}: {problem}{describe_most_common_error(blocks, explained)}"
    return problems


def describe_most_common_error(blocks: Sequence[LoadBlock], ignored: Counter[str] | None = None) -> str:
    """Return a suffix for a sentence, `; on pg2: …`, that quotes the most common error; empty if none was recorded.

    `ignored` holds the numbers of errors to leave out, by SQLSTATE.
    """
    states = sum((Counter(block.sqlstates) for block in blocks), Counter[str]()) - Counter(ignored)
    for state, _ in states.most_common(1):
        if ignored and state in ignored:  # Only the first message is recorded, and it may belong to an ignored error.
            return f"; the most common SQLSTATE was {state}"
    messages = (
        block.problems[state] for state, _ in states.most_common(1) for block in blocks if state in block.problems
    )
    return next((f"; on {' '.join(omit_response_body(message).split()).rstrip('.')}" for message in messages), "")


def omit_response_body(message: str) -> str:
    """Remove the body that runs up to 0.14.0 quote for a failed API request. Keep a redirect and other messages."""
    if (match := re.match(r"(.*?HTTP status \d+, first for .+?): (.*)", message, re.DOTALL)) is None:
        return message
    diagnosis = re.match(r"a redirect\b.*|the text of expect_body is missing", match[2])
    return f"{match[1]}: {diagnosis[0]}" if diagnosis else match[1]


def validity_problems(run: Run) -> list[str]:
    """List the problems that invalidate a run of any kind: an outage, damaged files, a pause, a wrong response."""
    problems = [*node_outages.describe_unplanned_outages(run), *completeness.find_missing_or_damaged_data(run)]
    problems += suspensions.describe_long_suspensions(run)
    failures = errors(run)
    for row in iter_rows(failures[failures["sqlstate"] == SQLSTATE_WRONG_RESPONSE]):
        first = f", the first one {row.message}" if row.message else ""
        wrong = format_quantity(row.requests, "response was wrong", "responses were wrong")
        problems.append(f"{name_load(row.workload, row.arm)}: {wrong}{first}")
    return problems
