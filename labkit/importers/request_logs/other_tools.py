"""Recognition of the output of load generators that `labkit import` has no reader for."""

import re
from pathlib import Path
from typing import Any, TextIO

from labkit._internal import paths
from labkit.importers.request_logs.log_parsing import NotARequestLog

_HEAD_BYTES = 8192
_USE_ANOTHER_TOOL = (
    "repeat the test with `k6 run --out csv=FILE`, `jmeter -l FILE` or `labkit.load_test`, which record every request"
)
_TO_DATAFRAME = "read that file with pandas, and pass it to `labkit.from_requests`"
_SUMMARIES = {
    r"^Running \w+ test @ |^ +Thread Stats +Avg +Stdev": ("wrk", _USE_ANOTHER_TOOL),
    r"/locust\.(main|runners): |# reqs +# fails|<title>(Locust<|Test Report for )|\"num_none_requests\":"
    r"|\A\W?(Type\W+Name\W+Request Count|Timestamp\W+User Count|Method\W+Name\W+Error\W+Occurrences"
    r"|Count\W+Message\W+Traceback\W+Nodes)": ("Locust", f"log each request with `CsvRequestLogger`, {_TO_DATAFRAME}"),
    r"^Summary:\s+Total:\s+[\d.]+ secs": ("hey", f"record with `hey -o csv`, {_TO_DATAFRAME}"),
    r"^ ?This is ApacheBench|^Concurrency Level: +\d|\APercentage served,Time in ms": (
        "ab (ApacheBench)",
        f"record with `ab -g FILE`, {_TO_DATAFRAME}",
    ),
    r'^Requests +\[total, rate|\A\{\s*"latencies":\s*\{|\ABucket +# +% +Histogram|\AValue\(ms\) +Percentile'
    r"|<title>Vegeta Plot": ("vegeta", f"convert the attack's results with `vegeta encode`, {_TO_DATAFRAME}"),
    r'^---- (Global Information|Requests) -{9}|^Simulation \S+ started|"meanNumberOfRequestsPerSecond"'
    r"|<title>Gatling Stats": (
        "Gatling",
        f"if its simulation.log is text, {_TO_DATAFRAME}; otherwise {_USE_ANOTHER_TOOL}",
    ),
    r'\] yandextank\.\w|\A\{"(data|stats)": \{.*"interval_real":': (
        "Yandex.Tank",
        f"the requests are in its phout log; {_TO_DATAFRAME}",
    ),
}
"""Output without individual requests, as {regex that detects it: (the tool, how to get the requests)}."""
_REQUEST_LOGS = {
    r"\Atimestamp,request_type,name,response_time_ms": ("Locust", _TO_DATAFRAME),
    r"\Aresponse-time,DNS\+dialup": ("hey", _TO_DATAFRAME),
    r"\Astarttime\tseconds\tctime": ("ab (ApacheBench)", _TO_DATAFRAME),
    r'\A\{"attack":.*"seq":': ("vegeta", _TO_DATAFRAME),
    r"\A\d{19},\d{1,3},\d+,\d+,\d+,|\A[\s\S]{0,40}\x06Attack\x01\x0c\x00\x01\x03Seq": (  # CSV, or Go's binary gob
        "vegeta",
        f"convert it to JSON with `vegeta encode`, {_TO_DATAFRAME}",
    ),
    r"^RUN\t.*\t\d{13}\t|^REQUEST\t.*\t\d{13}\t(OK|KO)\t": ("Gatling", _TO_DATAFRAME),
    r"\A\0{4}[\x05-\x20]\d\.\d+\.\d": ("Gatling", f"this binary format is internal to Gatling; {_USE_ANOTHER_TOOL}"),
    r"\A\d{10}\.\d+\t[^\t\n]*(\t-?\d+){10}\r?$": ("Yandex.Tank", _TO_DATAFRAME),
}
"""Output with individual requests, as {regex that detects it: (the tool, how to import the requests)}."""


def peek_head(text: TextIO, size: int = _HEAD_BYTES) -> str:
    """Return the beginning of a stream from `open_text` without consuming it, because a pipe can be read only once."""
    buffer: Any = text.buffer
    return bytes(buffer.peek(size)[:size]).decode(text.encoding, "replace")


def identify_other_tool(file: Path, head: str) -> NotARequestLog | None:
    """Return an error that names the tool that wrote `head`, the beginning of `file`; None if the tool is unknown."""
    for formats, description in (
        (_REQUEST_LOGS, "a request log of {}, which `labkit import` does not read"),
        (_SUMMARIES, "output of {}, which has no individual requests"),
    ):
        for pattern, (tool, advice) in formats.items():
            if re.search(pattern, head, re.MULTILINE):
                manual = f'See "Other load generators" in {paths.docs_folder() / "import_export.md"}'
                return NotARequestLog(f"{file} is {description.format(tool)}; {advice}. {manual}")
    return None
