"""Result tables of a measuring-honestly run."""

import numpy as np
import pandas as pd

from labkit._internal.number_formatting import format_number
from labkit._internal.percentiles import percentile, percentiles
from labkit.analysis import frames
from labkit.analysis.frames.measured_blocks import (
    MeasuredBlock,
    group_blocks_by_workload_and_arm,
    pooled_percentiles,
    read_measured_blocks,
)
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.analysis.statistics.change import COMPARISON_COLUMNS
from labkit.errors import RunUnreadable
from labkit.results.checkers.arm_comparisons import CLOSED_LOOP as CLOSED_LOOP  # re-exported for report.md
from labkit.results.checkers.arm_comparisons import OPEN_LOOP, SELF_COMPARISON
from labkit.results.schema.events import ServerStalled
from labkit.results.store import Run

tabulate_main_metrics = frames.headline
find_validity_problems = frames.validity


def tabulate_results(run: Run) -> pd.DataFrame:
    """Tabulate throughput, latency and errors of every load test in the run, except the A/A tests."""
    frame = tabulate_main_metrics(run)
    frame = frame[~frame["arm"].isin(SELF_COMPARISON)]
    columns = tables.figures(frame, "requests_per_s", "p50_ms", "p99_ms", "max_ms", "service_p99_ms", "errors")
    return pd.DataFrame({"arm": frame["arm"], **columns}).set_index("arm")


COLD_PERIOD_S = 1.0
"""The length of the cold period after a restart, which `tabulate_cold_start_latency` shows separately."""


def tabulate_cold_start_latency(run: Run) -> pd.DataFrame:
    """Tabulate the latency in the first second after a server restart (cold caches), and in the rest of that block."""
    parts = list(_find_block_of_arm(run, COLD_START_ARM).iter_request_chunks())
    latency = np.concatenate([rows.get_latencies_ms("latency") for rows in parts])
    due_s = np.concatenate([rows.scheduled_start_s[rows.timed] for rows in parts])
    rows = {}
    periods = {
        f"first {COLD_PERIOD_S:g} s": latency[due_s < COLD_PERIOD_S],
        "after it": latency[due_s >= COLD_PERIOD_S],
    }
    for name, latencies in periods.items():
        p50, p99, slowest = map(format_number, percentiles(latencies, 50, 99, 100).tolist())
        requests = format_number(len(latencies))
        rows[name] = {"requests": requests, "p50, ms": p50, "p99, ms": p99, "max, ms": slowest}
    return pd.DataFrame.from_dict(rows, orient="index")


def tabulate_averaged_vs_true_p99(run: Run) -> pd.DataFrame:
    """Tabulate the open workload's true p99 beside the mean of the p99s of short time spans."""
    frame = compare_averaged_with_true_p99(run, OPEN_LOOP)
    return pd.DataFrame(
        {
            "span, s": frame["span_s"].map("{:g}".format),
            "mean of the spans' p99, ms": frame["averaged_ms"].map(format_number),
            "p99 of all requests, ms": frame["pooled_ms"].map(format_number),
        }
    ).set_index("span, s")


COLD_START_ARM = "cold start"


def _find_block_of_arm(run: Run, arm: str) -> MeasuredBlock:
    for block in read_measured_blocks(run):
        if block.facts.arm == arm:
            return block
    raise RunUnreadable(f"{run.id} was interrupted before its {arm} was measured")


def latency_by_time_bin(run: Run, arm: str, width_s: float = 0.05) -> pd.DataFrame:
    """Return the latencies of an arm's block in short time spans, grouped by the time at which requests were due.

    The columns are second (the middle of the span), requests, p50_ms, max_ms, and service_max_ms (the maximum without
    the wait for a connection). The latencies are NaN for spans without requests.
    """
    records = []
    for span, rows in _find_block_of_arm(run, arm).iter_time_bins(width_s, asked=True):
        latency, service = rows.get_latencies_ms("latency"), rows.get_latencies_ms("service")
        if len(latency):
            figures = (float(np.median(latency)), float(latency.max()), float(service.max()))
            records.append((span, len(latency), *figures))
    frame = pd.DataFrame(records, columns=["span", "requests", "p50_ms", "max_ms", "service_max_ms"]).set_index("span")
    frame = frame.reindex(range(int(frame.index.max()) + 1)) if len(frame) else frame
    frame["requests"] = frame["requests"].fillna(0).astype(np.int64)
    frame.insert(0, "second", (frame.index + 0.5) * width_s)
    return frame.reset_index(drop=True)


def count_responses_slower_than(run: Run, arm: str, than_ms: float) -> int:
    """Count the requests in an arm's block whose latency exceeded `than_ms`."""
    chunks = _find_block_of_arm(run, arm).iter_request_chunks()
    return sum(int((rows.get_latencies_ms("latency") > than_ms).sum()) for rows in chunks)


def compare_averaged_with_true_p99(run: Run, arm: str) -> pd.DataFrame:
    """Compare the mean of the p99s of short time spans with the p99 of all requests.

    Returns one row per span length, with span_s, averaged_ms (the mean of the spans' p99s) and pooled_ms (the p99 of
    all requests, the same in every row).
    """
    block, rows = _find_block_of_arm(run, arm), []
    (pooled_ms,) = pooled_percentiles([block], {"latency": [99]})["latency"]
    for width_s in (0.1, 0.25, 0.5, 1.0):
        spans = (
            span.get_latencies_ms("latency")
            for _, span in block.iter_time_bins(width_s, asked=True)
            if span.timed.any()
        )
        averaged_ms = float(np.mean([percentile(latency, 99) for latency in spans]))
        rows.append({"span_s": width_s, "averaged_ms": averaged_ms, "pooled_ms": pooled_ms})
    return pd.DataFrame(rows)


def find_stall_interval(run: Run, arm: str = OPEN_LOOP) -> tuple[float, float] | None:
    """Return the start and end of the stall in an arm's block, in seconds after the warm-up; None if there was none."""
    facts = _find_block_of_arm(run, arm).facts
    for event in run._events_of(ServerStalled):
        if facts.warm_until_ns <= event.from_ns < facts.to_ns:
            begin, end = ((at - facts.warm_until_ns) / 1e9 for at in (event.from_ns, event.to_ns))
            return begin, end
    return None


def compare_server_with_itself(run: Run, metric: str = "requests_per_s") -> pd.DataFrame:
    """Return one row per A/A test, in which `compare_paired_blocks` compares two identical loads on the same server.

    Columns:
        comparison: the number of the test. n: the number of paired rounds.
        relative, relative_low, relative_high: the relative difference (0.05 means +5 %), with its 95 % CI.
        differs: whether the CI excludes zero. That is a false positive, because the loads are identical.
    """
    blocks_by_arm = {arm: blocks for _, arm, blocks in group_blocks_by_workload_and_arm(run) if arm in SELF_COMPARISON}
    pairs = run.parameter("pairs", int)
    comparisons = min(len(blocks) for blocks in blocks_by_arm.values()) // pairs if len(blocks_by_arm) == 2 else 0
    rows = []
    for i in range(comparisons):
        before, after = (blocks[i * pairs : (i + 1) * pairs] for blocks in blocks_by_arm.values())
        (row,) = compare.compare_paired_blocks(before, after, [metric])
        rows.append({"comparison": i, **row, "differs": row["relative_low"] > 0 or row["relative_high"] < 0})
    return pd.DataFrame(rows, columns=["comparison", "metric", *COMPARISON_COLUMNS, "differs"])
