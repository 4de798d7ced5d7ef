"""Read what k6 writes with `--out csv` or `--out json`.

https://grafana.com/docs/k6/latest/results-output/real-time/: "CSV", "JSON".
"""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import TextIO

import numpy as np

from labkit._internal.units import count
from labkit.errors import BadInput
from labkit.experiments.imported import over_http, texts
from labkit.experiments.imported.recording import Log
from labkit.experiments.imported.texts import ColumnBuilder, LogColumns

_REQUEST, _DROPPED = "http_req_duration", "dropped_iterations"
_NEEDED = ["metric_name", "timestamp", "metric_value"]
_OTHER_METRICS = "other metrics than a request's duration"
_JSON_LINE = re.compile(r'^\s*\{(?=.*"metric"\s*:\s*").*"type"\s*:\s*"(Metric|Point)"', re.MULTILINE)
_WANTED = re.compile(f"{_REQUEST}|{_DROPPED}", re.IGNORECASE)
_HEAD_LINES = 40  # on standard output, k6's banner comes first


def is_json_log(head: str) -> bool:
    """Return whether a file that begins so was written by `--out json`."""
    return _JSON_LINE.search(head) is not None


def read(file: Path, text: TextIO, by: str = "") -> Log:
    """A point of `http_req_duration` is a request, and its time is when that ended. Raises BadInput."""
    lines = texts.lines(file, text)
    head = list(itertools.islice(lines, _HEAD_LINES))
    lines = itertools.chain(head, lines)
    tags = list(dict.fromkeys(["expected_response", "status", "error", "group", *[by] * bool(by)]))
    if is_json_log("".join(line[:4096] for line in head)):
        found = _from_json(file, lines, tags)
    else:
        what, wanted = "what `k6 run --out csv=FILE` or `--out json=FILE` writes", {_REQUEST, _DROPPED}
        found = texts.cells(file, lines, _NEEDED, tags, what=what, wanted=(wanted, _OTHER_METRICS))
    is_dropped = found.matches("metric_name", f"(?i){_DROPPED}")
    dropped = int(np.nansum(found.numbers("metric_value")[is_dropped]))
    found = found.without(is_dropped, _OTHER_METRICS)
    found.check_not_empty(_REQUEST)
    judged = bool((found.rows["expected_response"] != "").any())
    succeeded = found.truths("expected_response") if judged else np.ones(len(found.rows), bool)
    outside_load = found.matches("group", r"::(setup|teardown)(::|$)")
    found = found.without(outside_load, "requests of setup and teardown, which are not part of the load")
    found.check_not_empty(f"{_REQUEST} outside setup and teardown")
    times = found.times_ns("timestamp"), found.latencies_ns("metric_value")
    log = over_http.log(
        found, by, *times, succeeded[~outside_load], ("status", "error"), time_is_end=True, errors_recorded=judged
    )
    if dropped:
        log = log.with_doubt(
            f"k6 dropped {count(dropped, 'iteration')} in {found.name}: latency and errors leave them out"
        )
    if failed := int((outside_load & ~succeeded).sum()):
        doubt = f"{count(failed, 'request')} of setup or teardown failed in {found.name}: errors leave them out"
        log = log.with_doubt(doubt, undecided=("errors",))
    return log


def _from_json(file: Path, lines: Iterable[str], tags: list[str]) -> LogColumns:
    columns, seen_tags, broken = ColumnBuilder(file, [*_NEEDED, *tags]), set[str](), 0
    for number, text in enumerate(lines, 1):
        if not (line := text.strip()):
            continue
        if broken:
            break
        if not line.startswith("{"):
            columns.left_out["lines that are not JSON"] += 1
        elif not line.endswith("}"):
            broken = number
        elif not _WANTED.search(line):  # parsing the other metrics would take ten times as long
            columns.left_out[_OTHER_METRICS] += 1
        else:
            try:
                entry = json.loads(line)
                if entry["type"].strip().lower() == "metric" or not _WANTED.fullmatch(entry["metric"].strip()):
                    columns.left_out[_OTHER_METRICS] += 1
                    if entry["metric"] == _REQUEST:  # each test declares the metric once
                        columns.restarts.append(number)
                    continue
                point = entry["data"]
                own = {name.lower(): str(value) for name, value in (point.get("tags") or {}).items()}
                row = (entry["metric"], str(point["time"]), str(point["value"]), *(own.get(tag, "") for tag in tags))
            except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
                broken = number
                continue
            seen_tags.update(own)
            columns.add(row, number)
    if broken and (broken < number or text.endswith("\n")):
        raise BadInput(f"{file}, line {broken}: it is not a point of k6 in JSON")
    columns.left_out[texts.CUT_OFF] += bool(broken)
    return columns.finish([*_NEEDED, *seen_tags])
