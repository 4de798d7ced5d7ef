"""Throughput, error and latency statistics of a run's requests, by arm, block, script and second."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal import names
from labkit._internal.percentiles import find_neighbour_indices, interpolate_percentiles, percentiles
from labkit.analysis.frames.measured_blocks import (
    LatencyKind,
    MeasuredBlock,
    RequestArrays,
    group_blocks_by_workload_and_arm,
    list_result_blocks,
    pooled_percentiles,
    read_measured_blocks,
)
from labkit.analysis.frames.per_run_cache import cache_frame_per_run
from labkit.analysis.frames.percentile_algorithms import BucketCounts, Float32Array, RankSelector
from labkit.analysis.frames.row_helpers import filter_rows, group_by
from labkit.results import throughput
from labkit.results.schema import RECORDING, SQLSTATE_DROPPED
from labkit.results.store import Run

_SCRIPT_COLUMNS = ("block", "script", "start_ns", "latency_ns", "outcome")
_SCRIPT_PERCENTILES = {"p50_ms": 50, "p90_ms": 90, "p95_ms": 95, "p99_ms": 99, "max_ms": 100}
NOT_SENT = "(not sent)"
"""The name of the requests that never got a connection, and so belong to no script or HTTP request."""

_ScriptKey = tuple[str, str, str]
"""The key that identifies one script's requests: (workload, arm, script)."""


@cache_frame_per_run
def headline(run: Run) -> pd.DataFrame:
    """Return throughput, latency and errors for each workload and arm, with all rounds pooled.

    - workload, arm (str). measured_s (float): the measured time.
    - requests (int): requests that were due in the measured part, regardless of when they ended, and those of the
      warm-up that failed after it or starved.
    - requests_per_s (float): successful responses per second. In a closed workload, a request that the server worked on
      partly outside the measured part counts in proportion.
    - mean_ms, p50_ms, p90_ms, p95_ms, p99_ms, max_ms (float): latency of successful requests from the time they were
      due, including the wait for a connection. A request that timed out, or hung when the load stopped, counts with its
      waiting time. NaN if there are no such requests.
    - errors (int): requests that were rejected or dropped, got no response, or had a wrong or unknown result.
    - service_p50_ms, service_p99_ms (float): latency without the wait for a connection. A closed workload with one
      connection per user would measure only this time.
    - dropped (int): requests of an open workload that were never sent.
    - offered_per_s (float): the request rate of an open workload; NaN for a closed one.
    """
    return pd.DataFrame(
        {"workload": workload, "arm": arm, **compute_request_stats(blocks)}
        for workload, arm, blocks in group_blocks_by_workload_and_arm(run)
    )


@cache_frame_per_run
def tabulate_sweep_steps(run: Run) -> pd.DataFrame:
    """Return throughput, latency and errors (the columns of `headline`) per workload, arm and user count (`vus`)."""
    return pd.DataFrame(
        {"workload": workload, "arm": arm, "vus": vus, **compute_request_stats(step)}
        for workload, arm, blocks in group_blocks_by_workload_and_arm(run)
        for vus, step in sorted(group_by(blocks, lambda block: block.facts.vus or 0.0).items())
    )


@cache_frame_per_run
def rounds(run: Run) -> pd.DataFrame:
    """Return throughput, latency and errors (the columns of `headline`) for each block, in execution order.

    Additional columns: block, round (int); wait_p50_ms, wait_p99_ms (float), the wait for a connection.
    """
    rows = [
        block.get_block_fields("block", "workload", "arm", "round") | _compute_stats_with_pool_waits([block])
        for block in read_measured_blocks(run)
    ]
    return pd.DataFrame(rows)


def compute_request_stats(blocks: Sequence[MeasuredBlock]) -> dict[str, Any]:
    """Return throughput, latency and errors (the columns of `headline`) for the pooled requests of some blocks."""
    return {
        name: value for name, value in _compute_stats_with_pool_waits(blocks).items() if not name.startswith("wait_")
    }


def _compute_stats_with_pool_waits(blocks: Sequence[MeasuredBlock]) -> dict[str, Any]:
    seconds = sum(block.measured_s for block in blocks)
    requests = sum(block.requests for block in blocks)
    successes = sum(block.successful_requests for block in blocks)
    timed = sum(block.timed_requests for block in blocks)
    responses = sum(block.answers for block in blocks)
    by_kind = pooled_percentiles(blocks, {"latency": [50, 90, 95, 99], "service": [50, 99], "wait": [50, 99]})
    p50, p90, p95, p99 = by_kind["latency"]
    service_p50, service_p99 = by_kind["service"]
    wait_p50, wait_p99 = by_kind["wait"]
    return {
        "measured_s": seconds,
        "requests": requests,
        "requests_per_s": responses / seconds,
        "mean_ms": sum(block.right_latency_ms for block in blocks) / timed if timed else np.nan,
        "p50_ms": p50,
        "p90_ms": p90,
        "p95_ms": p95,
        "p99_ms": p99,
        "max_ms": max(block.slowest_ms for block in blocks) if timed else np.nan,
        "errors": requests - successes if all(block.facts.has_error_data for block in blocks) else np.nan,
        "service_p50_ms": service_p50,
        "service_p99_ms": service_p99,
        "dropped": sum(block.errors[SQLSTATE_DROPPED] for block in blocks),
        "offered_per_s": _mean_offered_rate(blocks),
        "wait_p50_ms": wait_p50,
        "wait_p99_ms": wait_p99,
    }


def _mean_offered_rate(blocks: Sequence[MeasuredBlock]) -> float:
    rates = [block.facts.offered_per_s for block in blocks]
    return float(np.mean([np.nan if rate is None else rate for rate in rates]))


def is_open(run: Run) -> bool:
    """Return whether the workload is open: requests arrive at a set rate, so throughput is an input, not a result."""
    return any(block.offered_per_s is not None for block in list_result_blocks(run))


def errors(run: Run) -> pd.DataFrame:
    """Return one row per workload, arm and SQLSTATE of the failed requests; empty if none failed.

    - workload, arm, sqlstate (str). Codes that begin with LK come from the load generator: LK003 is a wrong response,
      and LK503 is an HTTP status from a service.
    - requests (int).
    - message (str): the first message with this SQLSTATE; "" if none was recorded. It omits your API's response and
      the text of RAISE, which the load prints instead.
    """
    rows = []
    for workload, arm, blocks in group_blocks_by_workload_and_arm(run):
        by_sqlstate = sum((block.errors for block in blocks), Counter[str]())
        first_messages: dict[str, str] = {}
        for block in blocks:
            first_messages = block.facts.problems | first_messages
        for state, count in by_sqlstate.most_common():
            rows.append((workload, arm, state, count, first_messages.get(state, "")))
    return pd.DataFrame(rows, columns=["workload", "arm", "sqlstate", "requests", "message"])


def per_second(run: Run) -> pd.DataFrame:
    """Return throughput, latency and errors for each measured second, with the rounds of an arm joined end to end.

    If an arm ran for over ten minutes, a row covers a wider time bin, so that each workload and arm has about 600 rows.
    Each block is divided into equal bins of about that width, so no bin is partial or spans two rounds. A block has no
    rows if its load generator reported only a summary.

    - workload, arm (str); round (int).
    - second (float): the middle of the bin on the arm's time axis.
    - requests_per_s (float): successful responses in the bin, counted as in `run.table()`. The other columns cover
      the requests that were due in it (in a turn, those that ended in it), and their times are NaN if none succeeded
      or timed out.
    - errors_per_minute (float).
    - p50_ms, p90_ms, p99_ms (float): latency.
    - wait_p50_ms, wait_p99_ms (float): the wait for a connection.
    - service_p50_ms, service_p99_ms (float): latency without that wait.
    - failures_per_minute (float): the same errors, in the bin in which they failed, or else in the last. Charts use it.
    """
    no_requests = RequestArrays.concatenate([])
    rows = []
    for workload, arm, blocks in group_blocks_by_workload_and_arm(run):
        for block in blocks:
            if block.facts.reported is not None:
                continue
            bins = block.time_bins
            width_s = block.measured_s / bins
            stats_by_bin = {number: _compute_time_bin_stats(no_requests, width_s) for number in range(bins)}
            stats_by_bin |= {
                number: _compute_time_bin_stats(in_bin, width_s)
                for number, in_bin in block.iter_time_bins(width_s, bins, asked=True)
            }
            for number, responses in enumerate(block.count_responses_per_bin()):
                stats_by_bin[number]["requests_per_s"] = responses / width_s
            failures, weight = np.zeros(bins), block.facts.sample_weight if block.facts.has_error_data else np.nan
            for chunk in block.iter_request_chunks() if block.errors else ():
                np.add.at(failures, (chunk.done_s[~chunk.ok] / width_s).clip(0, bins - 1).astype(int), 1)
            for number, stats in stats_by_bin.items():
                stats["errors_per_minute"] *= weight
                stats["failures_per_minute"] = failures[number] * weight / width_s * 60
            rows += [
                {"workload": workload, "arm": arm, "round": block.facts.round}
                | {"second": block.begins_s + (number + 0.5) * width_s, **stats}
                for number, stats in stats_by_bin.items()
            ]
    columns = ["workload", "arm", "round", "second", *_compute_time_bin_stats(no_requests, 1.0), "failures_per_minute"]
    return pd.DataFrame(rows, columns=None if rows else columns)


def _compute_time_bin_stats(rows: RequestArrays, width_s: float) -> dict[str, float]:
    successes = int(rows.ok.sum())
    stats = {"requests_per_s": 0.0, "errors_per_minute": (len(rows.ok) - successes) / width_s * 60}
    columns: dict[str, LatencyKind] = {"": "latency", "wait_": "wait", "service_": "service"}
    for prefix, column in columns.items():
        values = percentiles(rows.get_latencies_ms(column), 50, 90, 99).tolist()
        stats |= {f"{prefix}p{q}_ms": value for q, value in zip((50, 90, 99), values, strict=True)}
    return stats


def ecdf(run: Run, points: int = 300) -> pd.DataFrame:
    """Return the cumulative distribution of latencies, with extra points in the tail.

    Columns: workload, arm (str); latency_ms (float); share (float), the fraction of the requests that took at
    most latency_ms. Each workload and arm has at most `points` rows, from the fastest request to the slowest, including
    the percentiles of `headline`.
    """
    curves = [
        compute_latency_distribution(blocks, points).assign(workload=workload, arm=arm)
        for workload, arm, blocks in group_blocks_by_workload_and_arm(run)
        if any(block.timed_requests for block in blocks)
    ]
    columns = ["workload", "arm", "latency_ms", "share"]
    return pd.concat(curves, ignore_index=True)[columns] if curves else pd.DataFrame(columns=columns)


_HEADLINE_QUANTILES = (0.5, 0.9, 0.95, 0.99)


def compute_latency_distribution(blocks: Sequence[MeasuredBlock], points: int = 300) -> pd.DataFrame:
    """Return the `ecdf` of the pooled requests of some blocks, with the columns latency_ms and share."""
    count = sum(block.timed_requests for block in blocks)
    tail = 1 - np.logspace(-1, -6, points // 2)
    body = np.linspace(0, 0.9, points - len(tail) - len(_HEADLINE_QUANTILES) - 1, endpoint=False)
    # Omit percentiles so high that they fall between the two slowest requests: no measurement supports them.
    tail = tail[(1 - tail) * (count - 1) >= 1]
    share = np.unique(np.concatenate([body, tail, _HEADLINE_QUANTILES, [1.0]]))
    latency = pooled_percentiles(blocks, {"latency": (100 * share).tolist()})["latency"]
    return pd.DataFrame({"latency_ms": latency, "share": share}).dropna()


def scripts(run: Run) -> pd.DataFrame:
    """Return throughput, latency and errors for each workload, arm and script; empty unless the load mixes scripts.

    All rounds are pooled.

    - workload, arm, script (str).
    - requests (int); requests_per_s, p50_ms, p95_ms, p99_ms (float): as in `headline`.
    - error_share (float): the fraction of the script's requests that failed.

    A request that was never sent belongs to no script. All other frames treat the mix of scripts as one workload.
    For a list of HTTP requests, `script` is the request's name.
    """
    frame = _tabulate_by_script(run)
    frame = frame[frame["script"] != ""].assign(error_share=lambda rows: rows["errors"] / rows["requests"])
    columns = ["workload", "arm", "script", "requests", "requests_per_s", "error_share", "p50_ms", "p95_ms", "p99_ms"]
    return frame[columns].reset_index(drop=True)


def is_api_load(run: Run) -> bool:
    """Return whether the run is a load test with the requests of `labkit.http`."""
    return run.experiment == names.LOAD_TEST and "url" in run.parameters


def tabulate_by_request_name(run: Run) -> pd.DataFrame:
    """Return `headline`, but for a list of HTTP requests or a recording with a row per request name, in `workload`.

    These rows lack the service times. Requests that never got a connection have a row of their own, if there are any.
    """
    if not ((is_api_load(run) or run.experiment == RECORDING) and run.has_table("scripts")):
        return headline(run)
    frame = _tabulate_by_script(run)
    frame = frame[(frame["script"] != "") | (frame["requests"] > 0)]
    frame = frame.assign(workload=frame["script"].replace("", NOT_SENT)).drop(columns="script")
    return frame.sort_values("workload", key=lambda labels: labels == NOT_SENT, kind="stable", ignore_index=True)


@cache_frame_per_run
def _tabulate_by_script(run: Run) -> pd.DataFrame:
    """Return the statistics of each workload, arm and script. The script of unsent requests is ""."""
    requests = Counter[_ScriptKey]()
    failures = Counter[_ScriptKey]()
    responses = defaultdict[_ScriptKey, float](float)
    total_ms = defaultdict[_ScriptKey, float](float)
    counts = dict[_ScriptKey, BucketCounts]()
    for chunk in _read_script_chunks(run):
        key, latency_ms = chunk.key, chunk.latency_ms
        requests[key] += int(chunk.due.sum())
        failures[key] += int((chunk.due & ~chunk.ok).sum())
        responses[key] += float(chunk.weights[chunk.ok].sum())
        total_ms[key] += float(latency_ms.sum(dtype=np.float64))
        new_counts = BucketCounts.from_values(latency_ms)
        counts[key] = BucketCounts.merge([counts[key], new_counts]) if key in counts else new_counts
    timed = {key: int(histogram.counts.sum()) for key, histogram in counts.items()}
    percents = list(_SCRIPT_PERCENTILES.values())
    ranks = {key: find_neighbour_indices(count, percents) for key, count in timed.items() if count}
    selectors = {key: RankSelector(counts[key], indexes) for key, (indexes, _) in ranks.items()}
    for chunk in _read_script_chunks(run):
        if chunk.key in selectors:
            selectors[chunk.key].add(chunk.latency_ms)
    rows = []
    for key, count in requests.items():
        latencies = (
            interpolate_percentiles(selectors[key].get_selected_values(), ranks[key][1])
            if key in selectors
            else np.full(len(percents), np.nan)
        )
        seconds = sum(block.measured_s for block in list_result_blocks(run) if (block.workload, block.arm) == key[:2])
        mean_ms = total_ms[key] / timed[key] if timed[key] else np.nan
        rows.append((*key, seconds, count, responses[key] / seconds, mean_ms, *latencies.tolist(), failures[key]))
    figures = ["measured_s", "requests", "requests_per_s", "mean_ms", *_SCRIPT_PERCENTILES, "errors"]
    return pd.DataFrame(rows, columns=["workload", "arm", "script", *figures])


def list_request_names(run: Run, workload: str, arm: str) -> list[str]:
    """List the HTTP requests, recorded labels or scripts that a workload mixes; empty if it is not a mix."""
    rows = filter_rows(_tabulate_by_script(run), workload=workload, arm=arm)
    return [name or NOT_SENT for name, count in zip(rows["script"], rows["requests"], strict=True) if name or count]


def tabulate_request_per_second(run: Run, workload: str, arm: str, request: str) -> pd.DataFrame:
    """Return the rows of `per_second` for one of `list_request_names`, with the rates and latencies of its charts."""
    blocks = [b for b in read_measured_blocks(run) if (b.facts.workload, b.facts.arm) == (workload, arm)]
    responses, failures = ({block.facts.block: np.zeros(block.time_bins) for block in blocks} for _ in range(2))
    latencies = defaultdict[tuple[int, int], list[Float32Array]](list)
    for chunk in _read_script_chunks(run):
        if chunk.key != (workload, arm, "" if request == NOT_SENT else request):
            continue
        number, due_bins = chunk.block.facts.block, chunk.find_time_bins(chunk.start_ns)
        responses[number] += chunk.count_responses_per_bin()
        done_bins = chunk.find_time_bins(chunk.start_ns + chunk.latency_ns)
        failures[number] += np.bincount(done_bins[chunk.due & ~chunk.ok], minlength=chunk.block.time_bins)
        timed_bins, latency_ms = due_bins[chunk.timed], chunk.latency_ms
        for index in np.unique(timed_bins).tolist():
            latencies[number, index].append(latency_ms[timed_bins == index])
    rows = []
    for block in blocks:
        facts, width_s = block.facts, block.measured_s / block.time_bins
        rates = responses[facts.block] / width_s
        error_rates = failures[facts.block] * (facts.sample_weight if facts.has_error_data else np.nan) / width_s * 60
        for index in range(block.time_bins):
            latency_ms = np.concatenate([np.empty(0, np.float32), *latencies[facts.block, index]])
            stats = rates[index], error_rates[index], *percentiles(latency_ms, 50, 90, 99).tolist()
            rows.append((workload, arm, facts.round, block.begins_s + (index + 0.5) * width_s, *stats))
    figures = ["requests_per_s", "failures_per_minute", "p50_ms", "p90_ms", "p99_ms"]
    return pd.DataFrame(rows, columns=["workload", "arm", "round", "second", *figures])


class _ScriptChunk:
    """The requests of one block and script in one batch of the `scripts` table.

    `due` selects the requests that count in the results, and `timed` those of them that succeeded or timed out.
    This table has no SQLSTATEs, so a request is looked up by its times in the block's `timeouts`.
    """

    def __init__(self, block: MeasuredBlock, script: str, rows: pd.DataFrame, timeouts: pd.MultiIndex) -> None:
        facts = block.facts
        self.block, self.key = block, (facts.workload, facts.arm, script)
        self.start_ns, self.latency_ns = rows["start_ns"].to_numpy(), rows["latency_ns"].to_numpy()
        self.ok = (rows["outcome"] == "ok").to_numpy()
        self.due = facts.counted_mask(self.start_ns, self.latency_ns, self.ok)
        self.weights = throughput.weigh_responses(facts, self.start_ns, self.latency_ns, block.service_limit_ns)
        timed_out = np.zeros_like(self.ok)
        if len(timeouts):
            failures = pd.MultiIndex.from_arrays([self.start_ns[~self.ok], self.latency_ns[~self.ok]])
            timed_out[~self.ok] = failures.isin(timeouts)
        self.timed = self.due & (self.ok | timed_out)
        self.latency_ms: Float32Array = (self.latency_ns[self.timed] / 1e6).astype(np.float32)

    def find_time_bins(self, times_ns: throughput.Times) -> npt.NDArray[np.int64]:
        """Return the number of each time's bin. A time outside the measured part belongs to the nearest bin."""
        share = (times_ns - self.block.facts.warm_until_ns) / 1e9 / self.block.measured_s
        return np.asarray(np.clip(share * self.block.time_bins, 0, self.block.time_bins - 1), np.int64)

    def count_responses_per_bin(self) -> npt.NDArray[Any]:
        """Divide the successful responses among the block's time bins."""
        block, start_ns, latency_ns = self.block, self.start_ns[self.ok], self.latency_ns[self.ok]
        if (limit_ns := block.service_limit_ns) is not None:
            return throughput.count_responses_per_bin(block.facts, start_ns, latency_ns, limit_ns, block.time_bins)
        return np.bincount(self.find_time_bins(start_ns + latency_ns), self.weights[self.ok], block.time_bins)


def _read_script_chunks(run: Run) -> Iterator[_ScriptChunk]:
    if not (run.has_table("scripts") and list_result_blocks(run)):
        return
    blocks = {block.facts.block: block for block in read_measured_blocks(run)}
    timeouts = {number: block.read_timeouts() for number, block in blocks.items()}
    for batch in run.iter_table_batches("scripts", _SCRIPT_COLUMNS):
        for (number, script), rows in batch.groupby(["block", "script"], observed=True):
            if number in blocks:
                yield _ScriptChunk(blocks[number], str(script), rows, timeouts[number])
