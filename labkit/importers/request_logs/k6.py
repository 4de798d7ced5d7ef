"""The reader for the logs of `k6 run --out csv` and `--out json`.

https://grafana.com/docs/k6/latest/results-output/real-time/: "CSV", "JSON".
"""

import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TextIO

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from labkit._internal.number_formatting import format_quantity
from labkit.errors import BadInput
from labkit.importers.k6_summaries.summary_file import describe_dropped_iterations
from labkit.importers.request_logs import csv_log, http_log_recordings, log_parsing, other_tools
from labkit.importers.request_logs.log_parsing import ArrowColumnBuilder, LogColumns
from labkit.importers.request_logs.parsed_log import ParsedLog, sanitize_name

_REQUEST, _DROPPED, _CHECKS = "http_req_duration", "dropped_iterations", "checks"
_REQUIRED_COLUMNS = ["metric_name", "timestamp", "metric_value"]
_OTHER_METRICS = "other metrics than a request's duration"
_JSON_LINE = re.compile(r'^\s*\{(?=.*"metric"\s*:\s*").*"type"\s*:\s*"(Metric|Point)"', re.MULTILINE)
_WANTED_METRICS = re.compile(f"{_REQUEST}|{_DROPPED}|{_CHECKS}", re.IGNORECASE)
_MAX_NAMED_CHECKS = 3
_HEAD_LINES = 40  # On standard output, k6 prints its banner before the data.
_HEAD_BYTES = 1 << 17


def is_json_log(head: str) -> bool:
    """Return whether `head`, the beginning of a file, was written by `k6 run --out json`."""
    return _JSON_LINE.search(head) is not None


def read_k6_log(file: Path, text: TextIO, by: str = "", split: bool = True) -> ParsedLog:
    """Read a k6 log. Each `http_req_duration` point is one request, with its end time. Raises BadInput."""
    head = other_tools.peek_head(text, _HEAD_BYTES).split("\n")[:_HEAD_LINES]
    tags = list(dict.fromkeys(["expected_response", "status", "error", "group", "check", *([by] if by else [])]))
    if is_json_log("\n".join(line[:4096] for line in head)):
        columns = _read_json_columns(file, log_parsing.read_lines(file, text), tags)
    else:
        file_kind = "what `k6 run --out csv=FILE` or `--out json=FILE` writes"
        row_filter = _select_wanted_rows, _OTHER_METRICS
        columns = csv_log.read_csv_columns(
            file, text, _REQUIRED_COLUMNS, tags, file_kind=file_kind, row_filter=row_filter
        )
    is_dropped = columns.match_rows("metric_name", f"(?i){_DROPPED}")
    dropped = int(np.nansum(columns.parse_numbers("metric_value")[is_dropped]))
    is_failed_check = columns.match_rows("metric_name", f"(?i){_CHECKS}")
    failed_checks = Counter(columns.rows["check"][is_failed_check])
    columns = columns.drop_rows(is_dropped | is_failed_check, _OTHER_METRICS)
    columns.check_not_empty(_REQUEST)
    errors_recorded = bool((columns.rows["expected_response"] != "").any())
    succeeded = columns.parse_booleans("expected_response") if errors_recorded else np.ones(len(columns.rows), bool)
    outside_load = columns.match_rows("group", r"::(setup|teardown)(::|$)")
    columns = columns.drop_rows(outside_load, "requests of setup and teardown, which are not part of the load")
    columns.check_not_empty(f"{_REQUEST} outside setup and teardown")
    end_ns = columns.parse_times_ns("timestamp")
    latency_ns = columns.parse_latencies_ns("metric_value", allow_negative=True)
    causes = "status", "error"
    log = http_log_recordings.build_parsed_log(
        columns,
        by,
        end_ns,
        np.maximum(latency_ns, 0),  # omitting these rows would change the counts of requests and errors
        succeeded[~outside_load],
        causes,
        time_is_end=True,
        errors_recorded=errors_recorded,
        split=split,
    )
    if failed_checks:
        log = log.with_warning(_describe_failed_checks(failed_checks, columns.name))
    if dropped:
        log = log.with_warning(describe_dropped_iterations(dropped, columns.name))
    if negative := int((latency_ns < 0).sum()):
        log = log.with_warning(
            f"k6 recorded a negative duration for {format_quantity(negative, 'request')} in {columns.name}, "
            "as after a step of the clock: such a duration counts as 0 ms"
        )
    if failed := int((outside_load & ~succeeded).sum()):
        warning = (
            f"{format_quantity(failed, 'request')} of setup or teardown failed in {columns.name}: errors exclude them"
        )
        log = log.with_warning(warning, unreliable_metrics=("errors",))
    return log


def _select_wanted_rows(columns: Mapping[str, pa.Array]) -> npt.NDArray[np.bool_]:
    """Return a mask of the CSV rows that are requests, dropped iterations or failed checks."""
    metrics = pc.ascii_lower(pc.utf8_trim_whitespace(columns["metric_name"]))
    is_zero = pc.starts_with(pc.utf8_ltrim_whitespace(columns["metric_value"]), "0")
    is_failed_check = pc.and_(pc.equal(metrics, _CHECKS), is_zero)
    return np.asarray(pc.or_(pc.is_in(metrics, pa.array([_REQUEST, _DROPPED])), is_failed_check))


def _is_passed_check(row: Sequence[str]) -> bool:
    """Return whether a row is a check that passed. Such rows may outnumber the requests, so they are not stored."""
    return row[0].strip().lower() == _CHECKS and not row[2].strip().startswith("0")


def _describe_failed_checks(failures: Counter[str], file_name: str) -> str:
    labels = [log_parsing.strip_url_secrets(name, is_label=True) for name, _ in failures.most_common() if name]
    names = [sanitize_name(label)[:60] for label in labels]
    listed = ", ".join(map(repr, names[:_MAX_NAMED_CHECKS])) + (", …" if len(names) > _MAX_NAMED_CHECKS else "")
    failed = f"{format_quantity(failures.total(), 'k6 check')} failed in {file_name}"
    return f"{failed}{f' ({listed})' if listed else ''}: errors count only failed requests"


def _read_json_columns(file: Path, lines: Iterable[str], tags: list[str]) -> LogColumns:
    columns, seen_tags, broken_line = ArrowColumnBuilder(file, [*_REQUIRED_COLUMNS, *tags]), set[str](), 0
    for number, text in enumerate(lines, 1):
        if not (line := text.strip()):
            continue
        if broken_line:
            break
        if not line.startswith("{"):
            columns.left_out["lines that are not JSON"] += 1
        elif not line.endswith("}"):
            broken_line = number
        elif not _WANTED_METRICS.search(line):  # Parsing the other metrics would take ten times as long.
            columns.left_out[_OTHER_METRICS] += 1
        else:
            try:
                entry = json.loads(line)
                if entry["type"].strip().lower() == "metric" or not _WANTED_METRICS.fullmatch(entry["metric"].strip()):
                    columns.left_out[_OTHER_METRICS] += 1
                    if entry["metric"] == _REQUEST:  # Each test declares this metric once, at its start.
                        columns.test_start_lines.append(number)
                    continue
                point = entry["data"]
                point_tags = {name.lower(): str(value) for name, value in (point.get("tags") or {}).items()}
                tag_values = [point_tags.get(tag, "") for tag in tags]
                row = (entry["metric"], str(point["time"]), str(point["value"]), *tag_values)
            except ValueError, KeyError, TypeError, AttributeError, RecursionError:
                broken_line = number
                continue
            if _is_passed_check(row):
                columns.left_out[_OTHER_METRICS] += 1
                continue
            seen_tags.update(point_tags)
            columns.add(row, number)
    if broken_line and (broken_line < number or text.endswith("\n")):
        raise BadInput(f"{file}, line {broken_line}: not a k6 JSON data point")
    columns.left_out[log_parsing.TRUNCATED_ROW] += bool(broken_line)
    return columns.finish([*_REQUIRED_COLUMNS, *seen_tags])
