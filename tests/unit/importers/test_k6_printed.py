"""k6's printed summary, as people save it, and the run that is shown beside it."""

import json
import re

import pandas as pd
import pytest
from fixtures.command_line import invoke

import labkit
from labkit.importers.k6_summaries.summary_file import read_k6_summaries, read_k6_summary

OLD = """
     █ setup

     checks.........................: 75.00% ✓ 30      ✗ 10
     data_received..................: 28 kB  136 kB/s
   ✓ http_req_duration..............: avg=9ms    min=0s    med=5ms      max=2h0m0s p(90)=2s    p(99.9)=3m0s count=40
       { expected_response:true }...: avg=6.18ms min=900ns med=520.64µs max=1h1m2s p(90)=1.16s p(99.9)=1m2s count=32
   ✗ http_req_failed................: 20.00% ✓ 8       ✗ 32
     http_req_waiting...............: avg=1ms
       { expected_response:true }...: avg=1ms
     http_reqs......................: 40     2.5/s
     ✓ { name:/user/{id} }..........: 20     1.25/s
     iteration_duration.............: avg=9.48ms
     iterations.....................: 20     1.25/s
"""
COMPACT = """
  █ THRESHOLDS

    http_req_failed
    ✗ 'rate<0.01' rate=20.00%

  █ TOTAL RESULTS

    checks_total.......: 40     2.5/s
    checks_succeeded...: 75.00% 30 out of 40
    checks_failed......: 25.00% 10 out of 40

    HTTP
""" + re.sub("[✓✗]", " ", OLD.partition("kB/s\n")[2].replace("✗ 32", "out of 40"))
BREAKDOWN = COMPACT.partition("TOTAL RESULTS")[2].replace("40", "35")
FULL = f"{COMPACT}\n  █ SCENARIO: a{BREAKDOWN}\n    ↳ GROUP: g{BREAKDOWN.partition('iteration_')[0]}"
SAVED = {
    "plain": str.encode,
    "colours": lambda text: re.sub(r"\.+:|(?<==)\S+|TOTAL RESULTS", "\x1b[36;2m\\g<0>\x1b[0m", text).encode(),
    "progress": lambda text: f"running (01.0s), 2/2 VUs\x1b[0K\r\x1b[2A{text}".encode(),
    "notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "powershell": lambda text: text.encode().decode("cp866").encode("utf-16"),
    "ascii": lambda text: text.encode("ascii", "replace"),
    "compose": lambda text: text.replace("\n", "\nk6-1  | 2025-01-01T10:00:00.1Z ").encode(),
    "markdown": lambda text: f"# Отчёт\n```{text}```".replace("\n", "\n> ").replace(" ", "\xa0").encode(),
    "wrapped": lambda text: text.replace("p(90)", "\np(90)").encode(),
}


@pytest.fixture
def file(tmp_path):
    return tmp_path / "k6.txt"


@pytest.mark.parametrize("saved", SAVED)
def test_all_layouts_give_the_totals(file, saved):
    for layouts in ([OLD], [COMPACT], [FULL], [OLD, OLD, FULL, OLD, FULL, COMPACT]):
        file.write_bytes(SAVED[saved]("".join(layouts)))
        for found, _ in zip(read_k6_summaries(file), layouts, strict=True):
            assert (found.requests, found.errors, found.failed_checks, found.measured_s) == (40, 8, 10, 16)
            assert (found.mean_ms, found.turn_ms) == (6.18, 9.48)
            assert found.percentiles_ms == {"0": 0.0009, "50": 0.52064, "90": 1160, "99.9": 62_000, "100": 3_662_000}


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (OLD.partition("http_reqs")[0], "lacks http_reqs"),
        (OLD.partition("count=32")[2], "lacks http_req_duration"),
        (OLD.replace("http_req_failed", "other"), "lacks http_req_failed"),
        (OLD.partition(".5/s")[0], "line 11"),
        (OLD.replace("6.18", "6,18"), "line 7"),
        (OLD.replace("✓ 8", "✓ 80").replace("✗ 32", "✗ 320"), "80 failures"),
        (OLD.replace("✓ 8", "✓ 1 008"), "line 8"),
        (FULL.removeprefix(COMPACT), "lacks the totals"),
        (OLD + FULL, "2 k6 summaries"),
    ],
    ids=range(9),
)
def test_damaged_summary_is_refused_with_the_cause(file, text, cause):
    file.write_text(text, "utf-8")
    with pytest.raises(labkit.BadInput, match=cause):
        read_k6_summary(file)


def test_dropped_iterations_are_named_for_their_own_summary(file, caplog):
    line = "dropped_iterations...: {} 2.5/s\n"
    old = OLD.replace("data_received", line.format(11) + "data_received")
    without_checks = line.format("1,200") + OLD.partition("kB/s\n")[2]
    full = FULL.replace("iteration_duration", line.format(33) + "iteration_duration")
    edited = OLD.replace("data_received", line.format("some") + "data_received")
    file.write_text(old + without_checks + OLD + full + edited + "As I said:\n" + line.format(11), "utf-8")
    assert [found.requests for found in read_k6_summaries(file)] == [40] * 5
    assert re.findall(r"dropped (\S+) .* #(\d)", caplog.text) == [("11", "1"), ("1,200", "2"), ("33", "4")]


def test_quoted_line_of_dropped_iterations_does_not_split_the_next_summary(file):
    dropped = "dropped_iterations...: 11 2.5/s\n"
    without_checks = OLD.partition("kB/s\n")[2].replace("iteration_duration", dropped + "iteration_duration")
    file.write_text(dropped + "Full output:\n" + without_checks, "utf-8")
    assert [found.requests for found in read_k6_summaries(file)] == [40]


def test_times_in_seconds_cause_a_warning_and_are_never_zero(file, caplog):
    text = """
        http_req_duration...: avg=0.00s min=0.00s med=0.00s max=0.25s
        http_req_failed.....: 10.00% ✓ 1,200 ✗ 10,800
        http_reqs...........: 12,000 100/s"""
    file.write_text(text + OLD, "utf-8")
    shown = invoke("import", "k6", str(file))
    assert "line 2 to 10 ms" in shown.stderr + caplog.text
    assert shown.stdout.count(file.name) == 1
    assert shown.stdout.splitlines()[1].split()[:2] == ["#1", "#2"]
    found = read_k6_summaries(file)[0]
    assert (found.requests, found.errors, found.mean_ms, found.percentiles_ms) == (12_000, 1200, None, {"100": 250})


def test_summary_is_shown_beside_the_users_run_or_a_named_sample(file, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "data"))
    text = """
        http_req_duration...: avg=336.1ms min=1.87ms med=311.17ms max=3.02s p(90)=481.86ms p(95)=580.42ms
        http_req_failed.....: 0.00% ✓ 0 ✗ 856449
        http_reqs...........: 856449 2853.000732/s"""
    file.write_text(text + FULL, "utf-8")
    shown = invoke("import", "k6", str(file), "--json")
    assert "not one of your runs" in shown.stderr + caplog.text
    first, second, *_, original, _ = json.loads(shown.stdout)
    assert (second["source"], second["requests"]) == (f"{file} #2", 40)
    for figure in ("requests", "requests_per_s", "mean_ms", "p50_ms", "p90_ms", "p95_ms", "max_ms"):
        assert first[figure] == pytest.approx(original[figure])
    own = labkit.from_requests(
        pd.DataFrame({"t": range(60), "ms": 5}), time="t", latency="ms", unit="ms", time_unit="s"
    )
    rows = json.loads(invoke("import", "k6", str(file), "--json").stdout)
    assert [row["source"] for row in rows[2:]] == [own.id, "original", "original"]


def test_summaries_can_be_named(file, tmp_path):
    file.write_text("running (01.0s), 2/2 VUs\n" * 500 + OLD, "utf-16")
    exported = tmp_path / "export.json"
    exported.write_text(json.dumps({"metrics": {"http_reqs": {"count": 70, "rate": 7}}}), "utf-8")
    rows = json.loads(invoke("import", "k6", f"before={file}", f"after={tmp_path}/*.json", str(file), "--json").stdout)
    assert [(row["source"], row["requests"]) for row in rows[:3]] == [
        ("before", 40),
        ("after #1", 70),
        ("after #2", 40),
    ]
    file.write_text(OLD.partition("http_reqs")[0], "utf-8")
    assert "lacks http_reqs" in invoke("import", "k6", f"before={file}").stderr


def test_summary_before_k6_0_31_has_unknown_errors_unless_it_has_checks(file):
    with_checks = re.sub(r".*(http_req_failed|expected_response).*\n", "", OLD)
    without_checks = re.sub(r".*checks.*\n", "", with_checks)
    file.write_text(without_checks + with_checks + without_checks, "utf-8")
    shown = invoke("import", "k6", str(file), "--json")
    figures = [(row["requests"], row["mean_ms"], row["errors"]) for row in json.loads(shown.stdout)[:3]]
    assert figures == [(40, 9, None), (40, 9, 10), (40, 9, None)]
    assert shown.stderr.count("errors are unknown") == 2
