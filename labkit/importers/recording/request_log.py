"""Adds the requests from a load generator's log to a recording, on the run's clock."""

from __future__ import annotations

import datetime as dt
import glob
import re
import time
from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd

from labkit._internal.names import API
from labkit.errors import BadInput
from labkit.importers.request_logs import log_import, parsed_log, pgbench, run_writer
from labkit.importers.request_logs.log_parsing import NotARequestLog
from labkit.importers.request_logs.parsed_log import DEFAULT_VARIANT_NAME, SECOND_NS, ParsedLog, RequestRecording
from labkit.results.schema import ImportedBlock
from labkit.results.store import Run

WORKLOAD, ARM = "recording", "cluster"
"""The names of every recording's block. They are fixed, because runs are compared by workload and arm."""
_LABEL_COLUMNS = {"jmeter": "label", "k6": "name", "pgbench": "script"}
_OTHER_LABELS = "(other)"
_ID_IN_PATH = re.compile(r"(?<=[^/]/)(\d+|[0-9a-fA-F-]{16,})(?=/|$)")
_CLOCK_SLACK_NS = 2_000_000  # JMeter truncates its timestamps to milliseconds.
_ROW_GROUP_SIZE = 250_000


def store_requests(run: Run, block: ImportedBlock, log: Path, encoding: str, epoch_unix_ns: int) -> None:
    """Store the log's requests that fall within `block`, and narrow the block to them. Raises BadInput.

    `epoch_unix_ns` is the Unix time of the run's epoch.
    """
    from_ns, to_ns = epoch_unix_ns + block.from_ns, epoch_unix_ns + block.to_ns
    logs = _read_logs(log, encoding)
    tests = [test for parsed in logs.values() for test in parsed.tests]
    selected, remarks = _select_requests(tests, from_ns, to_ns), [text for p in logs.values() for text in p.remarks]
    if not selected and any(file.stat().st_mtime_ns >= from_ns for file in logs):
        # The readers take a date without a time zone as UTC, but JMeter writes local time.
        utc_offset_ns = time.localtime(from_ns // SECOND_NS).tm_gmtoff * SECOND_NS
        selected = _select_requests(tests, from_ns + utc_offset_ns, to_ns + utc_offset_ns)
        epoch_unix_ns += utc_offset_ns
        remarks.append("The log's dates are read as local time.")
    if not selected:
        logged = _format_period(min(test.span_ns[0] for test in tests), max(test.span_ns[1] for test in tests))
        raise BadInput(
            f"{log} has no request within the recording ({_format_period(from_ns, to_ns)}), only from {logged}; "
            "run the load while the recording is on, and check the file name and the load generator's clock"
        )
    rounds = [pgbench.warn_of_aborted_clients(test) for test in log_import.group_into_rounds(selected)]
    test = parsed_log.merge_concurrent_recordings(rounds)
    if reason := run_writer.explain_if_unusable(test, 0):
        raise BadInput(f"{log}: {reason}")
    left_out = sum((parsed.left_out for parsed in logs.values()), Counter[str]())
    left_out += Counter({"outside the recording": sum(len(other.rows) for other in tests) - len(test.rows)})
    segment = run_writer.RecordingSegment(ARM, WORKLOAD, 0, test, test.rows, *test.span_ns, is_time_window=False)
    pauses = run_writer.warn_of_long_pause(DEFAULT_VARIANT_NAME, test)
    narrowed = run_writer.build_block(block.block, segment, epoch_unix_ns, pauses)
    remarks = [run_writer.describe_row_counts(len(test.rows), left_out), *remarks, *narrowed.remarks]
    run_writer.write_requests(run, block.block, test.rows, epoch_unix_ns, node=API)
    _write_labels(run, block.block, test.rows, epoch_unix_ns)
    run.record_blocks(
        narrowed.with_changes(nodes=block.nodes, connections=block.connections, remarks=list(dict.fromkeys(remarks)))
    )


def _read_logs(log: Path, encoding: str) -> dict[Path, ParsedLog]:
    """Read the file `log`, or the files that match it as a pattern. Skip matches that are not request logs."""
    files = [log]
    if not log.exists():
        # pgbench appends its process id, and a thread's number, to the name that the user gives it.
        matches = glob.glob(str(log)) or glob.glob(f"{glob.escape(str(log))}.[0-9]*")  # noqa: PTH207
        files = [file for file in map(Path, sorted(matches)) if file.is_file()]
    logs, skipped = {}, []
    for file in files:
        try:
            logs[file] = _read_labelled_log(file, encoding)
        except NotARequestLog as error:
            skipped += error.problems
    if not logs:
        raise BadInput(skipped[:1] or f"{log} does not exist; pass the file to which the load generator logs")
    parsed_log.check_request_limit(sum(len(test.rows) for parsed in logs.values() for test in parsed.tests), log)
    return logs


def _read_labelled_log(file: Path, encoding: str) -> ParsedLog:
    tool = log_import.detect_tool(file, encoding)
    try:
        return log_import.read_log(tool, file, _LABEL_COLUMNS[tool], encoding, split=False)
    except BadInput:  # The tool may have been configured to log no labels. Any other error is raised again.
        return log_import.read_log(tool, file, "", encoding, split=False)


def _select_requests(tests: list[RequestRecording], from_ns: int, to_ns: int) -> list[RequestRecording]:
    """Reduce the tests to the requests that ended between two Unix times. Omit the tests that have none."""
    selected = []
    for test in tests:
        slack_ns = test.tick_ns // 2 + _CLOCK_SLACK_NS
        rows = test.rows[test.rows["end_ns"].between(from_ns - slack_ns, to_ns + slack_ns)]
        if len(rows):
            selected.append(replace(test, rows=rows))
    return selected


def _format_period(from_ns: int, to_ns: int) -> str:
    start, end = (dt.datetime.fromtimestamp(ns / SECOND_NS, dt.UTC) for ns in (from_ns, to_ns))
    return f"{start:%F %T} to {end:{'%T' if start.date() == end.date() else '%F %T'}} UTC"


def _write_labels(run: Run, block: int, requests: pd.DataFrame, epoch_unix_ns: int) -> None:
    """Write each request's label to the table `scripts`."""
    labels = _limit_labels(requests["workload"])
    with run.open_table_writer("scripts", block) as part:
        for first in range(0, len(requests), _ROW_GROUP_SIZE):
            rows = requests.iloc[first : first + _ROW_GROUP_SIZE]
            part.write(
                {
                    "block": np.full(len(rows), block, np.int32),
                    "script": (labels.codes[first : first + len(rows)].astype(np.int32), list(labels.categories)),
                    "start_ns": (rows["end_ns"] - epoch_unix_ns - rows["latency_ns"]).to_numpy(),
                    "latency_ns": rows["latency_ns"].to_numpy(),
                    "outcome": ((rows["state"] != "").to_numpy(np.int32), ["ok", "fail"]),
                }
            )


def _limit_labels(labels: pd.Series[str]) -> pd.Categorical[str]:
    """Merge labels if there are too many for a table. k6 labels a request with its URL, which may contain an id."""
    if labels.nunique() > run_writer.MAX_WORKLOADS:
        labels = labels.map({label: _ID_IN_PATH.sub("{id}", label) for label in labels.unique()}).astype(str)
    if labels.nunique() > run_writer.MAX_WORKLOADS:
        labels = labels.where(labels.isin(labels.value_counts().index[: run_writer.MAX_WORKLOADS - 1]), _OTHER_LABELS)
    return pd.Categorical(labels).remove_unused_categories()
