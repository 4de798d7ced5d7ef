"""The negative durations that k6 reports after a step of the clock, in each of its formats."""

import json

import numpy as np
import pytest
from fixtures.command_line import invoke

import labkit
from labkit.analysis.frames.percentile_algorithms import percentiles_from_summaries
from labkit.importers.k6_summaries.summary_file import read_k6_summary
from labkit.importers.request_logs.log_import import import_logs

TIMES = {"avg": 4.2, "min": -0.5, "med": 3.1, "max": 88.4}
METRICS = {"http_req_duration": TIMES, "iteration_duration": TIMES, "http_reqs": {"count": 300, "rate": 10}}
LISTED = [{"name": name, "values": values} for name, values in METRICS.items()]
PRINTED = """
    http_req_duration....: avg=4.2ms min={0} med=3.1ms max=88.4ms
    http_reqs............: 300 10/s
    iteration_duration...: avg=4.2ms min={0} med=3.1ms max=88.4ms
"""
SUMMARIES = {
    **{minimum: PRINTED.format(minimum) for minimum in ("-512345ns", "-512.34µs", "-0.51ms", "-1m2s", "-0.00s")},
    "k6 1.0": "█ TOTAL RESULTS\n\n    HTTP" + PRINTED.format("-512345ns"),
    "summary-export": json.dumps({"metrics": METRICS}),
    "handleSummary": json.dumps({"metrics": {name: {"values": values} for name, values in METRICS.items()}}),
    "machine-readable": json.dumps({"config": {"duration": 30}, "results": {"metrics": LISTED}}),
}


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "data"))
    return tmp_path / "k6.txt"


@pytest.mark.parametrize("form", SUMMARIES)
def test_negative_minimum_is_unknown(file, form, caplog):
    file.write_text(SUMMARIES[form], "utf-8")
    found = read_k6_summary(file)
    assert (found.requests, found.measured_s, found.mean_ms, found.turn_ms) == (300, 30, 4.2, 4.2)
    assert found.percentiles_ms == {"50": 3.1, "100": 88.4}
    assert len(caplog.records) == (0 if form == "-0.00s" else 1)


def test_rounds_of_a_k6_load_are_pooled_despite_a_negative_p0(file):
    rounds, summaries = [np.linspace(1, 10, 300), np.r_[-900, np.linspace(5, 20, 299)]], []
    for times in rounds:
        trend = {f"p({percent})": np.percentile(times, percent) for percent in range(101)}
        file.write_text(json.dumps({"metrics": METRICS | {"http_req_duration": trend}}), "utf-8")
        summaries.append(read_k6_summary(file))
    expected = np.percentile(rounds, [50, 95, 99])
    assert percentiles_from_summaries(summaries, [50, 95, 99]) == pytest.approx(expected, rel=0.01)


def test_mean_that_a_long_step_made_negative_is_unknown(file):
    file.write_text(PRINTED.format("-3600000000000ns").replace("4.2ms", "-11995800000ns"), "utf-8")
    row = json.loads(invoke("import", "k6", str(file), "--json").stdout)[0]
    assert (row["requests"], row["mean_ms"], row["p50_ms"]) == (300, None, 3.1)


@pytest.mark.parametrize("form", ["csv", "json"])
def test_logged_request_with_a_negative_duration_is_counted(file, form):
    lines = ["metric_name,timestamp,metric_value,expected_response"] if form == "csv" else []
    for number in range(101):
        time = f"2025-01-01T10:00:{number / 10:06.3f}Z"
        ms, ok = {50: (-900, "true"), 51: (-0.5, "false")}.get(number, (5, "true"))
        data = {"time": time, "value": ms, "tags": {"expected_response": ok}}
        point = {"metric": "http_req_duration", "type": "Point", "data": data}
        lines.append(f"http_req_duration,{time},{ms},{ok}" if form == "csv" else json.dumps(point))
    file.write_text("\n".join(lines) + "\n", "utf-8")
    run = import_logs("k6", [str(file)])
    found = labkit.headline(run).iloc[0]
    assert found[["requests", "errors", "mean_ms"]].tolist() == pytest.approx([101, 1, 4.95])
    assert "negative duration for 2 requests" in str(run.answer)
