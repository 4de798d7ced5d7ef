"""`labkit import` names the load generator whose output it cannot read, and the manual's recipes import its log."""

import gzip
import re
from pathlib import Path

import pandas as pd
import pytest
from fixtures.command_line import invoke

import labkit
from labkit._internal import paths
from labkit.importers.request_logs.log_import import READERS

REQUEST_LOGS = {  # the header, a successful request and a failed one; each takes 25 ms and starts at second {0}
    "Locust": (
        "timestamp,request_type,name,response_time_ms,response_length,status_code,exception\n",
        "18000000{0}.5,GET,/,25.0,2,200,\n",
        "18000000{0}.5,GET,/,25.0,2,500,HTTPError\n",
    ),
    "hey": (
        "response-time,DNS+dialup,DNS,Request-write,Response-delay,Response-read,status-code,offset\n",
        "0.0250,0.0003,0.0000,0.0001,0.0212,0.0001,200,{0}.5\n",
        "0.0250,0.0003,0.0000,0.0001,0.0212,0.0001,500,{0}.5\n",
    ),
    "ab": (
        "starttime\tseconds\tctime\tdtime\tttime\twait\n",
        *["Fri Jan 15 08:00:{0} 2027\t18000000{0}\t1\t24\t25\t23\n"] * 2,
    ),
    "vegeta": (
        "",
        '{{"attack":"","seq":{0},"code":200,"timestamp":"2027-01-15T08:00:{0}.5+03:00","latency":25000000,"error":""}}\n',
        '{{"attack":"","seq":{0},"code":0,"timestamp":"2027-01-15T08:00:{0}.5+03:00","latency":25000000,"error":"EOF"}}\n',
    ),
    "Yandex.Tank": (
        "",
        "18000000{0}.500\t\t25000\t90\t20\t24800\t90\t24900\t40\t120\t0\t200\n",
        "18000000{0}.500\t#1\t25000\t90\t20\t24800\t90\t24900\t40\t0\t110\t0\n",
    ),
}
OUTPUTS = [
    *((tool, header + request.format(10)) for tool, (header, request, _) in REQUEST_LOGS.items()),
    ("wrk", "Running 1s test @ http://127.0.0.1/\n  1 threads and 2 connections\n"),
    ("Locust", "[2027-01-15 08:00:00,616] vm/INFO/locust.main: Starting Locust 2.47.0\n"),
    ("Locust", "Type     Name      # reqs      # fails |    Avg     Min     Max    Med |   req/s  failures/s\n"),
    ("Locust", "Type,Name,Request Count,Failure Count,Median Response Time\nGET,/,63,7,30\n"),
    ("Locust", "Timestamp,User Count,Type,Name,Requests/s\n1800000000,2,,Aggregated,0.0\n"),
    ("Locust", '[\n    {\n        "name": "/",\n        "num_none_requests": 0\n    }\n]\n'),
    ("Locust", "<!DOCTYPE html>\n<html>\n<title>Locust</title>\n"),
    ("hey", "\nSummary:\n  Total:\t0.2736 secs\n  Slowest:\t0.0414 secs\n"),
    ("ab", "This is ApacheBench, Version 2.3\n"),
    ("ab", "Percentage served,Time in ms\n0,21.048\n"),
    ("vegeta", "Requests      [total, rate, throughput]  200, 50.25, 45.00\n"),
    ("vegeta", '{"latencies":{"total":50,"mean":25},"requests":2}\n'),
    ("vegeta", "1800000000500000000,200,25000000,0,2,,b2s=,,0\n"),
    (
        "vegeta",
        "\xff\x8f\x7f\x03\x01\x01\x06Result\x01\xff\x80\x00\x01\x0c\x01\x06Attack\x01\x0c\x00\x01\x03Seq\x01\x06\x00"
        "\x01\x04Code\x01\x06\x00\x01\tTimestamp\x01\xff\x82\x00\x01\x07Latency\x01\x04\x00\x01\x08BytesOut\x01\x06\x00"
        "\x01\x07BytesIn\x01\x06\x00\x01\x05Error\x01\x0c\x00\x01\x04Body\x01\n\x00\x01\x06Method\x01\x0c\x00"
        "\x01\x03URL\x01\x0c\x00\x01\x07Headers\x01\xff\x86\x00\x00\x00",
    ),
    ("Gatling", "RUN\tshop.Browse\tbrowse\t1800000000000\t \t3.9.5\n"),
    ("Gatling", "\0\0\0\0\x063.13.5\0\0\0\0\x0bshop.Browse\0\0\0\x01\xa3"),
    ("Gatling", f"{'=' * 80}\n---- Global Information {'-' * 56}\n> request count  20 (OK=20  KO=0 )\n"),
    ("Gatling", '{\n"name": "All Requests",\n"meanNumberOfRequestsPerSecond": {"total": 2}\n}\n'),
    ("Yandex.Tank", "2027-01-15 08:00:00,949 [INFO] yandextank.core.tankcore tankcore.py:190\tLoading plugins...\n"),
    ("Yandex.Tank", '{"data": {"ts": 1800000000, "overall": {"interval_real": {"len": 2}}}, "stats": {}}\n'),
]


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with paths.override_data_folder(tmp_path / "data"):
        yield


def assert_every_reader_names(tool, content):
    Path("out").write_bytes(content)
    for words in [*((reader, "out") for reader in READERS), ("k6", "before=out")]:
        done = invoke("import", *words)
        assert done.exit_code == 2
        assert f" of {tool}" in done.output, words


@pytest.mark.parametrize(("tool", "text"), OUTPUTS, ids=[tool for tool, _ in OUTPUTS])
def test_output_of_another_tool_is_refused_with_the_name_of_the_tool(tool, text):
    assert_every_reader_names(tool, text.encode("latin-1"))


@pytest.mark.parametrize("save", [lambda text: text.encode("utf-16"), lambda text: gzip.compress(text.encode())])
def test_tool_is_named_for_output_that_is_compressed_or_redirected_by_powershell(save):
    assert_every_reader_names("hey", save("\r\nSummary:\r\n  Total:\t0.2736 secs\r\n"))


def test_valid_log_that_quotes_another_tool_is_imported():
    rows = (f"{1_800_000_000_000 + 100 * n},25,<title>Locust</title>,true\n" for n in range(20))
    Path("out").write_text("".join(["timeStamp,elapsed,label,success\n", *rows]))
    assert invoke("import", "jmeter", "out", "--no-report").exit_code == 0


@pytest.mark.parametrize("tool", REQUEST_LOGS)
def test_recipe_of_the_manual_imports_the_request_log(tool):
    header, succeeded, failed = REQUEST_LOGS[tool]
    Path("out").write_text(header + "".join((succeeded if n % 10 else failed).format(n) for n in range(10, 50)))
    manual = (paths.docs_folder() / "import_export.md").read_text(encoding="utf-8")
    ((frame, arguments),) = re.findall(rf"^\| {tool} \|.*\| `(.*)` \| `(.*)` \|$", manual, re.MULTILINE)
    run = eval(f"labkit.from_requests({frame}, {arguments})", {"labkit": labkit, "pd": pd, "file": "out"})
    (figures,) = labkit.headline(run).to_dict("records")
    assert (figures["requests"], figures["p50_ms"]) == pytest.approx((40, 25))
    assert pd.isna(figures["errors"]) if tool == "ab" else figures["errors"] == 4
