"""A run in the formats of other tools: HdrHistogram's log, the summary of k6, tables of blocks and of trials."""

from __future__ import annotations

import csv
import datetime as dt
import io
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, TextIO

import numpy as np
import pandas as pd

from labkit._internal import files
from labkit.analysis import hdr_encoding
from labkit.analysis.frames import consistency, lost_primaries, managed, routing
from labkit.analysis.frames.recorded import MeasuredBlock, groups, measured
from labkit.analysis.frames.requests import figures
from labkit.analysis.frames.single_blocks import blocks
from labkit.errors import BadInput
from labkit.results.schema import LoadBlock
from labkit.results.store import Run

SPAN_S = 1.0
_FORMULA = re.compile(r"(^|(?<=[;\t\r\n]))(?=\s*[=+\-@])")
_NUMBER = re.compile(r"[+-]?(\d+\.?\d*(e[+-]?\d+)?|inf)")


def hlog(run: Run, file: TextIO) -> None:
    """Write the latencies of all right answers as an HdrHistogram log.

    One interval histogram for every second of measured time, in order of time, tagged with workload and arm
    (`get-user.primary-only`). Values are nanoseconds and maxima milliseconds, as HdrHistogram's own tools have them;
    the log's times are seconds since the run began, which it notes as its base time.
    """
    began = dt.datetime.fromisoformat(run.record.epoch.utc)
    file.write(
        f"#labkit run {run.id}; latencies in nanoseconds\n"
        "#[Histogram log format version 1.2]\n"
        f"#[BaseTime: {began.timestamp():f} (seconds since epoch)]\n"
        f"#[StartTime: {began.timestamp():f} (seconds since epoch), {began.isoformat(' ')}]\n"
        '"StartTimestamp","Interval_Length","Interval_Max","Interval_Compressed_Histogram"\n'
    )
    for block in measured(run):
        tag = f"{block.facts.workload}.{block.facts.arm}".replace(",", "-").replace(" ", "-")
        begins_s = block.facts.warm_until_ns / 1e9
        for number, rows in block.spans(SPAN_S, asked=True):
            latency_ns = rows.right("latency").astype(np.float64) * 1e6
            if not len(latency_ns):
                continue
            start_s, end_s = number * SPAN_S, min((number + 1) * SPAN_S, block.measured_s)
            encoded, max_ns = hdr_encoding.encode(np.round(latency_ns / 1e3).astype(np.int64) * 1000)
            file.write(f"Tag={tag},{begins_s + start_s:f},{end_s - start_s:f},{max_ns / 1e6:f},{encoded}\n")


def k6(run: Run, file: TextIO) -> None:
    """Write the run's summary as k6 gives it to `handleSummary`: metrics with type, contains and values.

    k6's names for what has no HTTP in it: iterations, iteration_duration (ms, percentiles interpolated linearly as in
    k6), checks, dropped_iterations, vus. Each for the whole run and, as k6's submetrics, for every workload and arm:
    `iteration_duration{workload:get-user,arm:primary-only}`.
    """
    blocks = measured(run)
    metrics = _metrics(blocks, "")
    for workload, arm, mine in groups(run):
        metrics |= _metrics(mine, f"{{workload:{workload},arm:{arm}}}")
    duration_ms = 1e3 * sum(block.measured_s for block in blocks)
    content = {
        "root_group": {"name": "", "path": "", "id": "", "groups": [], "checks": []},
        "options": {"summaryTrendStats": ["avg", "min", "med", "max", "p(90)", "p(95)", "p(99)"]},
        "state": {"isStdOutTTY": False, "isStdErrTTY": False, "testRunDurationMs": duration_ms},
        "metrics": metrics,
    }
    json.dump(content, file, indent=2)
    file.write("\n")


def _metrics(blocks: list[MeasuredBlock], tags: str) -> dict[str, Any]:
    found = figures(blocks)
    answered, errors, seconds = found["requests"] - found["dropped"], found["errors"], found["measured_s"]
    right = answered if np.isnan(errors) else answered - (errors - found["dropped"])
    values = {
        "iterations": _metric("counter", count=answered, rate=answered / seconds),
        "dropped_iterations": _metric("counter", count=found["dropped"], rate=found["dropped"] / seconds),
        "checks": _metric("rate", rate=right / answered if answered else 0.0, passes=right, fails=answered - right),
    }
    if np.isnan(errors):
        del values["checks"]
    if right:
        times = {
            "avg": found["mean_ms"],
            "min": min(block.fastest_ms for block in blocks),
            "med": found["p50_ms"],
            "max": found["max_ms"],
            "p(90)": found["p90_ms"],
            "p(95)": found["p95_ms"],
            "p(99)": found["p99_ms"],
        }
        known = {name: value for name, value in times.items() if not np.isnan(value)}
        values["iteration_duration"] = _metric("trend", **known)
    users = [block.facts.vus for block in blocks if block.facts.vus is not None]
    if users:
        values["vus"] = _metric("gauge", value=users[-1], min=min(users), max=max(users))
    return {name + tags: metric for name, metric in values.items()}


def _metric(kind: str, **values: float) -> dict[str, Any]:
    return {"type": kind, "contains": "time" if kind == "trend" else "default", "values": values}


def blocks_csv(run: Run, file: TextIO) -> None:
    """Write a CSV row per block that counts: the run's id and seed, and what the frame of its blocks has of it."""
    _csv(run, _BLOCKS.get(run.experiment, blocks)(run), file)


def trials_csv(run: Run, file: TextIO) -> None:
    """Write a CSV row per trial: run's id, seed, and what the frame of its experiment's trials has but `reason`."""
    _csv(run, _TRIALS[run.experiment](run).drop(columns="reason", errors="ignore"), file)


def _csv(run: Run, rows: pd.DataFrame, file: TextIO) -> None:
    """Write rows with the id of their run before them, and its seed where they have none of their own."""
    if "seed" not in rows and "seed" in run.parameters:
        rows.insert(0, "seed", run.parameters["seed"])
    rows.insert(0, "run", run.path.name)
    file.write(as_csv(rows, "%.3f"))


def as_csv(rows: pd.DataFrame, float_format: str) -> str:
    """Rows as CSV. A spreadsheet would run text that begins like a formula, so that gets an apostrophe.

    In many countries it begins a new cell at a semicolon as well.
    """
    plain, safe = io.StringIO(rows.to_csv(index=False, float_format=float_format), newline=""), io.StringIO()
    csv.writer(safe, lineterminator="\n").writerows(
        [cell if _NUMBER.fullmatch(cell) else _FORMULA.sub("'", cell) for cell in row] for row in csv.reader(plain)
    )
    return safe.getvalue()


_TRIALS = {"durability-matrix": lost_primaries.trials, "managed-failover": managed.trials, "routing": routing.trials}
"""Experiment -> what gives its trials."""

_BLOCKS: dict[str, Callable[[Run], pd.DataFrame]] = {"read-consistency": consistency.blocks}
"""Experiment -> what gives its blocks, where these are no loads on arms."""

FORMATS: dict[str, tuple[str, Callable[[Run, TextIO], None]]] = {
    "hlog": (".hlog", hlog),
    "k6": (".json", k6),
    "blocks": (".csv", blocks_csv),
    "trials": (".csv", trials_csv),
}


def tables(run: Run) -> list[str]:
    """The formats that have a run's results as rows: trials, and blocks of its arms."""
    return ["trials"] * (run.experiment in _TRIALS) + ["blocks"] * (run.experiment in _BLOCKS or _has_arms(run))


def _has_arms(run: Run) -> bool:
    return all(isinstance(block, LoadBlock) for block in run.blocks)


def export(run: Run, name: str, path: Path | None = None) -> Path:
    """Write a run in the format of that name, to derived/ unless told otherwise; gives the path.

    Raises BadInput if a run of this experiment has nothing to write in that format.
    """
    suffix, write = FORMATS[name]
    if name == "trials" and run.experiment not in _TRIALS:
        raise BadInput(f"format: {run.id} is a run of {run.experiment}; trials are those of {', '.join(_TRIALS)}")
    if name not in tables(run) and not _has_arms(run):
        raise BadInput(f"format: {run.id} is a run of {run.experiment}, which has no arms to tell latencies of")
    write(run, text := io.StringIO())
    if path is None:
        files.replace(path := run.derived / f"{name}{suffix}", text.getvalue(), durable=False)
        return path
    try:
        path.write_text(text.getvalue(), encoding="utf-8")  # not replaced: it may be /dev/stdout
    except (FileNotFoundError, IsADirectoryError, NotADirectoryError) as error:
        raise BadInput(f"{path} cannot be written: {error.strerror}") from error
    return path
