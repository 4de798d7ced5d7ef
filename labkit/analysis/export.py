"""Export of a run for other tools: an HdrHistogram log, a k6 summary, and CSV tables of blocks or trials."""

import base64
import csv
import datetime as dt
import io
import json
import math
import re
import struct
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, TextIO

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal import files
from labkit.analysis.frames import failover_trials, managed_trials, routing_trials
from labkit.analysis.frames.block_stats import blocks
from labkit.analysis.frames.measured_blocks import MeasuredBlock, group_blocks_by_workload_and_arm, read_measured_blocks
from labkit.analysis.frames.request_stats import compute_request_stats
from labkit.errors import BadInput
from labkit.results.schema import ConsistencyBlock, LoadBlock
from labkit.results.store import Run

HLOG_INTERVAL_S = 1.0
_FORMULA = re.compile(r"(^|(?<=[;\t\r\n]))(?=\s*[=+\-@])")
_NUMBER = re.compile(r"[+-]?(\d+\.?\d*(e[+-]?\d+)?|inf)")

# The HdrHistogram covers a microsecond to an hour, in buckets that are at most 0.1 % wide.
HDR_LOWEST_NS, HDR_HIGHEST_NS, HDR_DIGITS = 1_000, 3_600_000_000_000, 3
_UNIT_BITS = HDR_LOWEST_NS.bit_length() - 1
_SUB_BUCKET_BITS = (2 * 10**HDR_DIGITS - 1).bit_length()
_ENCODING_COOKIE, _COMPRESSION_COOKIE = 0x1C849313, 0x1C849314
# The header of an encoded HdrHistogram: cookie (a magic number), payload length, index offset, significant digits,
# lowest and highest value, conversion ratio.
_HEADER = struct.Struct(">IIIIQQd")

_CONSISTENCY_FIELDS = (
    "block",
    "scenario",
    "policy",
    "round",
    "mode",
    "disturbed",
    "reads_per_s",
    "commit_p50_ms",
    "on_primary",
)
_CONSISTENCY_LATENCIES = ("read_p50_ms", "read_p99_ms", "commit_p99_ms", "write_read_p50_ms", "write_read_p99_ms")


def write_hlog(run: Run, file: TextIO) -> None:
    """Write the latencies of all requests that succeeded or timed out as an HdrHistogram log.

    The log has one interval histogram per second of measured time, in time order, tagged with workload and arm
    (`get-user.primary-only`). As in HdrHistogram's own tools, values are in nanoseconds and maxima in milliseconds.
    Timestamps are seconds since the start of the run, which is the log's base time.
    """
    started_at = dt.datetime.fromisoformat(run.record.epoch.utc)
    file.write(
        f"#labkit run {run.id}; latencies in nanoseconds\n"
        "#[Histogram log format version 1.2]\n"
        f"#[BaseTime: {started_at.timestamp():f} (seconds since epoch)]\n"
        f"#[StartTime: {started_at.timestamp():f} (seconds since epoch), {started_at.isoformat(' ')}]\n"
        '"StartTimestamp","Interval_Length","Interval_Max","Interval_Compressed_Histogram"\n'
    )
    for block in read_measured_blocks(run):
        tag = f"{block.facts.workload}.{block.facts.arm}".replace(",", "-").replace(" ", "-")
        begins_s = block.facts.warm_until_ns / 1e9
        intervals = math.ceil(block.measured_s / HLOG_INTERVAL_S)
        for number, rows in block.iter_time_bins(HLOG_INTERVAL_S, intervals, asked=True):
            latency_ns = rows.get_latencies_ms("latency").astype(np.float64) * 1e6
            if not len(latency_ns):
                continue
            start_s, end_s = number * HLOG_INTERVAL_S, min((number + 1) * HLOG_INTERVAL_S, block.measured_s)
            encoded, max_ns = encode_hdr_histogram(np.round(latency_ns / 1e3).astype(np.int64) * 1000)
            file.write(f"Tag={tag},{begins_s + start_s:f},{end_s - start_s:f},{max_ns / 1e6:f},{encoded}\n")


def encode_hdr_histogram(latency_ns: npt.NDArray[np.int64]) -> tuple[str, int]:
    """Encode latencies in HdrHistogram's compressed V2 format; return the base64 text and the highest bucket's limit.

    At least one latency is required. The hdrhistogram package is not used because it needs a C compiler on several
    supported platforms; tests compare this function with it.
    """
    units = latency_ns.clip(HDR_LOWEST_NS, HDR_HIGHEST_NS) >> _UNIT_BITS
    # Each HdrHistogram bucket covers twice the range of the previous one, at half its resolution. The exponent that
    # frexp returns is a value's bit length, which determines its bucket.
    buckets = np.maximum(np.frexp(units)[1] - _SUB_BUCKET_BITS, 0)
    indexes, counts = np.unique((buckets << (_SUB_BUCKET_BITS - 1)) + (units >> buckets), return_counts=True)
    payload = bytearray()
    for empty, count in zip((np.diff(indexes, prepend=-1) - 1).tolist(), counts.tolist(), strict=True):
        if empty:  # the format stores n consecutive empty counters as the single number −n
            payload += _encode_zigzag_varint(-empty)
        payload += _encode_zigzag_varint(count)
    header = _HEADER.pack(_ENCODING_COOKIE, len(payload), 0, HDR_DIGITS, HDR_LOWEST_NS, HDR_HIGHEST_NS, 1.0)
    compressed = zlib.compress(header + payload)
    encoded = base64.b64encode(struct.pack(">II", _COMPRESSION_COOKIE, len(compressed)) + compressed)
    return encoded.decode(), int(units.max() << _UNIT_BITS) | ((1 << (int(buckets.max()) + _UNIT_BITS)) - 1)


def _encode_zigzag_varint(value: int) -> bytes:
    """Encode an integer of less than 56 bits as ZigZag LEB128."""
    zigzag = (value << 1) ^ (value >> 63)
    *leading, last = (zigzag >> shift & 0x7F for shift in range(0, zigzag.bit_length() or 1, 7))
    return bytes([*(byte | 0x80 for byte in leading), last])


def write_k6_summary(run: Run, file: TextIO) -> None:
    """Write the run's summary in the format that k6 passes to `handleSummary`.

    It uses k6's protocol-independent metrics: iterations, iteration_duration (ms, percentiles interpolated linearly as
    in k6), checks, dropped_iterations and vus. Each is written for the whole run, and as a submetric for every workload
    and arm: `iteration_duration{workload:get-user,arm:primary-only}`.
    """
    blocks = read_measured_blocks(run)
    metrics = _build_k6_metrics(blocks, "")
    for workload, arm, arm_blocks in group_blocks_by_workload_and_arm(run):
        metrics |= _build_k6_metrics(arm_blocks, f"{{workload:{workload},arm:{arm}}}")
    duration_ms = 1e3 * sum(block.measured_s for block in blocks)
    content = {
        "root_group": {"name": "", "path": "", "id": "", "groups": [], "checks": []},
        "options": {"summaryTrendStats": ["avg", "min", "med", "max", "p(90)", "p(95)", "p(99)"]},
        "state": {"isStdOutTTY": False, "isStdErrTTY": False, "testRunDurationMs": duration_ms},
        "metrics": metrics,
    }
    json.dump(content, file, indent=2)
    file.write("\n")


def _build_k6_metrics(blocks: list[MeasuredBlock], tags: str) -> dict[str, Any]:
    stats = compute_request_stats(blocks)
    completed, errors, seconds = stats["requests"] - stats["dropped"], stats["errors"], stats["measured_s"]
    succeeded = completed if np.isnan(errors) else completed - (errors - stats["dropped"])
    values = {
        "iterations": _build_k6_metric("counter", count=completed, rate=completed / seconds),
        "dropped_iterations": _build_k6_metric("counter", count=stats["dropped"], rate=stats["dropped"] / seconds),
        "checks": _build_k6_metric(
            "rate", rate=succeeded / completed if completed else 0.0, passes=succeeded, fails=completed - succeeded
        ),
    }
    if np.isnan(errors):
        del values["checks"]
    if succeeded:
        times = {
            "avg": stats["mean_ms"],
            "min": float(np.min([block.fastest_ms for block in blocks])),  # NaN if any block's is unknown
            "med": stats["p50_ms"],
            "max": stats["max_ms"],
            "p(90)": stats["p90_ms"],
            "p(95)": stats["p95_ms"],
            "p(99)": stats["p99_ms"],
        }
        known_times = {name: value for name, value in times.items() if not np.isnan(value)}
        values["iteration_duration"] = _build_k6_metric("trend", **known_times)
    users = [block.facts.vus for block in blocks if block.facts.vus is not None]
    if users:
        values["vus"] = _build_k6_metric("gauge", value=users[-1], min=min(users), max=max(users))
    return {name + tags: metric for name, metric in values.items()}


def _build_k6_metric(kind: str, **values: float) -> dict[str, Any]:
    return {"type": kind, "contains": "time" if kind == "trend" else "default", "values": values}


def write_blocks_csv(run: Run, file: TextIO) -> None:
    """Write one CSV row per measured block: the run's id and seed, then the block's statistics."""
    _write_csv(run, _BLOCK_TABLES.get(run.experiment, blocks)(run), file)


def _tabulate_consistency_blocks(run: Run) -> pd.DataFrame:
    """Return one row per completed block of a read-consistency run, with fields named as in run.json.

    - levels (str): the writers' synchronous_commit levels, comma-separated.
    - think_s (float): the think time before each read and write, in seconds.
    - delay_s (float): the replicas' recovery_min_apply_delay, in seconds.
    - long_fork, long_fork_chances, and likewise for every other read anomaly (int): how often the anomaly occurred, and
      how often it could have occurred.
    - first_reads, first_missed (int): how many reads directly followed a session's own write, and how many of these
      reads did not see the write. Present only if the run counted them.
    - write_read_p50_ms, write_read_p99_ms (float): the latency of a write plus the read after it.
    """
    rows = []
    for block in run._blocks_of(ConsistencyBlock):
        if not block.is_complete:
            continue
        row: dict[str, Any] = {name: getattr(block, name) for name in _CONSISTENCY_FIELDS}
        row |= {"levels": ",".join(block.levels), "think_s": run.parameters.get("think_s", 0.0)}
        for tally in block.found:
            name = tally.anomaly.replace("-", "_")
            row |= {name: tally.count, f"{name}_chances": tally.chances}
        if first_reads := block.first_reads:
            row["first_reads"] = sum(level.reads for level in first_reads)
            row["first_missed"] = sum(level.missed for level in first_reads)
        row |= {name: getattr(block, name) for name in (*_CONSISTENCY_LATENCIES, "sessions", "generator_cpu_percent")}
        rows.append(row | {"delay_s": run.parameters.get("delay_s", 0.0)})
    return pd.DataFrame(rows)


def write_trials_csv(run: Run, file: TextIO) -> None:
    """Write one CSV row per trial: the run's id and seed, then all columns of the trial except `reason`."""
    _write_csv(run, _TRIAL_TABLES[run.experiment](run).drop(columns="reason", errors="ignore"), file)


def _write_csv(run: Run, rows: pd.DataFrame, file: TextIO) -> None:
    """Write `rows` as CSV. Prepend a column with the run's id, and one with its seed unless `rows` has a seed."""
    if "seed" not in rows and "seed" in run.parameters:
        rows.insert(0, "seed", run.parameters["seed"])
    rows.insert(0, "run", run.path.name)
    file.write(to_safe_csv(rows, "%.3f"))


def to_safe_csv(rows: pd.DataFrame, float_format: str) -> str:
    """Return `rows` as CSV, with an apostrophe before any text that a spreadsheet would execute as a formula.

    Text after a semicolon is escaped too, because in many locales a semicolon starts a new cell.
    """
    plain, safe = io.StringIO(rows.to_csv(index=False, float_format=float_format), newline=""), io.StringIO()
    csv.writer(safe, lineterminator="\n").writerows(
        [cell if _NUMBER.fullmatch(cell) else _FORMULA.sub("'", cell) for cell in row] for row in csv.reader(plain)
    )
    return safe.getvalue()


_TRIAL_TABLES = {
    "durability-matrix": failover_trials.tabulate_durability_trials,
    "managed-failover": managed_trials.tabulate_managed_trials,
    "routing": routing_trials.tabulate_routing_trials,
}
"""Experiment name -> the function that builds its table of trials."""

_BLOCK_TABLES: dict[str, Callable[[Run], pd.DataFrame]] = {"read-consistency": _tabulate_consistency_blocks}
"""Experiment name -> the function that builds its `blocks` CSV table, if its blocks are not LoadBlocks."""

FORMATS: dict[str, tuple[str, Callable[[Run, TextIO], None]]] = {
    "hlog": (".hlog", write_hlog),
    "k6": (".json", write_k6_summary),
    "blocks": (".csv", write_blocks_csv),
    "trials": (".csv", write_trials_csv),
}


def list_csv_formats(run: Run) -> list[str]:
    """Return the CSV formats that are available for this run: `trials`, `blocks`, both or neither."""
    has_blocks = run.experiment in _BLOCK_TABLES or _has_only_load_blocks(run)
    return (["trials"] if run.experiment in _TRIAL_TABLES else []) + (["blocks"] if has_blocks else [])


def _has_only_load_blocks(run: Run) -> bool:
    return all(isinstance(block, LoadBlock) for block in run.blocks)


def export_run(run: Run, name: str, path: Path | None = None) -> Path:
    """Write a run in the format `name` and return the path, which by default is in the run's derived/ folder.

    Raises BadInput if runs of this experiment have no data for that format.
    """
    suffix, write = FORMATS[name]
    if name == "trials" and run.experiment not in _TRIAL_TABLES:
        raise BadInput(
            f"format: {run.id} is a run of {run.experiment}; experiments with trials: {', '.join(_TRIAL_TABLES)}"
        )
    if name not in list_csv_formats(run) and not _has_only_load_blocks(run):
        raise BadInput(f"format: {run.id} is a run of {run.experiment}, which has no arms with latencies to export")
    write(run, text := io.StringIO())
    if path is None:
        files.write_atomically(path := run._derived_folder / f"{name}{suffix}", text.getvalue(), durable=False)
        return path
    try:
        # Write directly instead of renaming a temporary file, because the path may be /dev/stdout.
        path.write_text(text.getvalue(), encoding="utf-8")
    except (FileNotFoundError, IsADirectoryError, NotADirectoryError) as error:
        raise BadInput(f"{path} cannot be written: {error.strerror}") from error
    return path
