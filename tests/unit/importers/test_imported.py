"""Importing external measurements as a run: from a DataFrame, and from pgbench, k6 and JMeter logs."""

import gzip
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner, Result
from hypothesis import given, settings
from hypothesis import strategies as st

import labkit
from benchmarks import pieces
from labkit._internal import paths
from labkit.analysis.export import export_run
from labkit.analysis.frames import measured_blocks
from labkit.analysis.html_charts import ChangeChart
from labkit.analysis.statistics import intervals, segment_ranges
from labkit.analysis.summaries import run_comparison
from labkit.cli import main
from labkit.importers.request_logs import findings
from labkit.importers.request_logs.log_import import import_logs, read_log

pytestmark = pytest.mark.slow

EPOCH = 1_800_000_000


@pytest.fixture(autouse=True)
def own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    with paths.override_data_folder(tmp_path / "data"):
        yield


def invoke(*words: str) -> Result:
    return CliRunner().invoke(main, words, catch_exceptions=False)


def table(ms: float = 5, *, seed: int = 0, begins: float = 0, seconds: float = 30, **more: Any) -> pd.DataFrame:
    """Return 100 requests a second with a median latency of `ms`."""
    rng, n = np.random.default_rng(seed), round(100 * seconds)
    time = begins + np.sort(rng.uniform(0, seconds, n))
    return pd.DataFrame({"time": time, "latency_ms": ms * rng.lognormal(0, 0.3, n), **more})


def test_interleaved_import_is_compared_by_round_and_supports_reports_and_exports() -> None:
    turns = [table(5 + n % 2, seed=n, begins=5 * n, seconds=5, side=("old", "<b>new")[n % 2]) for n in range(8)]
    frame = pd.concat(turns).assign(ok=True)
    run = labkit.from_requests(frame)
    p50 = next(row for row in run.answer.rows if row.measure == "p50, ms")
    assert run.passed
    assert len(p50.rounds) == 4
    assert p50.low is not None
    assert p50.high is not None
    assert 0 < p50.low < 0.2 < p50.high
    assert "higher median latency" in run.answer.says
    figures = run.table().set_index("arm")
    assert figures["p99_ms"].to_dict() == pytest.approx(frame.groupby("side")["latency_ms"].quantile(0.99).to_dict())
    assert figures["requests_per_s"].tolist() == pytest.approx([100, 100], rel=0.01)
    page = run.report().read_text(encoding="utf-8")
    assert "Each round" in page
    assert "&lt;b&gt;new" in page
    assert "<b>new" not in page
    assert not re.search("other programs|Replication lag|CPU of|vacuum", page)
    assert run.answer.short[:20] in invoke("runs", "-n", "1").output
    again = labkit.from_requests(run.requests())
    assert again.table()["p99_ms"].tolist() == pytest.approx(figures["p99_ms"].tolist())
    assert invoke("export", run.id, "--format", "blocks").exit_code == 0


def test_imported_runs_are_compared_with_each_other() -> None:
    a, b = ([labkit.from_requests(table(ms, seed=ms + n, seconds=3)) for n in range(3)] for ms in (5, 10))
    assert labkit.compare(a, b)["relative_low"]["p50_ms"] > 0.8
    shown = invoke("compare", *(",".join(run.id for run in side) for side in (a, b)), "--no-report")
    assert shown.exit_code == 0
    assert "higher p99 latency" in shown.output
    assert "loads seem to differ" not in shown.output
    canary = run_comparison.summarize_comparison(
        a, [labkit.from_requests(table(seed=5 + n, seconds=3)[::2]) for n in range(3)]
    )
    assert "throughput" not in canary.heading
    assert [doubt.tag for doubt in canary.doubts] == ["other loads"]


def test_metrics_missing_from_the_source_are_omitted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(measured_blocks, "ROWS_PER_PASS", 1000)  # as in a long run
    run = labkit.from_requests(table())
    assert {"errors", "service_p50_ms", "offered_per_s"}.isdisjoint(run.table())
    assert labkit.frames.blocks(run)[["errors", "nodes"]].isna().all(axis=None)
    assert "checks" not in json.loads(export_run(run, "k6").read_text(encoding="utf-8"))["metrics"]
    assert run.per_second()[["errors_per_minute", "wait_p50_ms"]].isna().all(axis=None)
    assert [row.verdict for row in labkit.expect(run, "errors < 1 %", "p50 < 9 ms").rows] == ["cannot tell", "held"]
    assert run.table()["p50_ms"].item() == pytest.approx(table()["latency_ms"].median())


@pytest.mark.before_release
def test_drifting_recording_is_split_into_rounds_and_gets_wider_intervals() -> None:
    drifting = table(side="a").assign(latency_ms=lambda rows: rows["latency_ms"] * (1 + rows["time"] / 60))
    run = labkit.from_requests(pd.concat([drifting, table(seed=1, begins=40, side="b")]))
    rounds = labkit.frames.rounds(run).pivot_table("p50_ms", "round", "arm")
    _, low, high = intervals.paired_ratio(rounds["a"], rounds["b"])
    p50 = next(row for row in run.answer.rows if row.measure == "p50, ms")
    assert len(rounds) == 6
    assert high < 1
    assert p50.significant_direction == "nothing"
    assert p50.low is not None
    assert p50.low < low - 1
    assert {"pieces", "not in turns"} <= {doubt.tag for doubt in run.answer.doubts}
    assert [row.verdict for row in labkit.expect(run, "p50 < +0 %").rows] == ["cannot tell"]
    alone = [labkit.from_requests(side.drop(columns="side")) for side in (drifting, table(seed=1, side="b"))]
    with pytest.warns(UserWarning, match="three runs"):
        assert labkit.compare(*alone)["relative_high"]["p50_ms"] > 0


def one_client(side: str, ms_by_ten_seconds: list[float], begins: float) -> pd.DataFrame:
    """Return the requests of a client that never pauses."""
    ms = np.concatenate([np.full(round(10_000 / typical), typical) for typical in ms_by_ten_seconds])
    ms *= np.random.default_rng(0).uniform(0.9, 1.1, len(ms))
    return pd.DataFrame({"time": begins + (ms.cumsum() - ms) / 1000, "latency_ms": ms, "side": side})


@pytest.mark.before_release
def test_logs_that_are_far_apart_differ_despite_their_trends_and_keep_their_names() -> None:
    logs = one_client("50", [20.0] * 5 + [50], 0), one_client("250", [90.0, 130, 170, 250, 330, 480], 100)
    run = labkit.from_requests(pd.concat(logs), baseline="50")
    assert run.answer.says.startswith("Yes: ")
    assert [row.significant_direction for row in run.answer.rows] == ["worse"] * 4
    assert "range of the logs' pieces, not a 95 % CI" in ChangeChart(run.answer.rows, run.answer.sides).list_notes()[0]
    assert "95 % interval or range" in findings.tabulate_results(run)
    assert any("range of two imported logs" in note for note in labkit.tables.side_by_side(run).attrs["notes"])
    report = labkit.expect(run, "requests/s > -30 %", "p50 < 70 ms", "250: p50 < 200 ms")
    verdicts = [("250", "broken"), ("50", "held"), ("250", "broken"), ("250", "cannot tell")]
    assert [(row.subject, row.verdict) for row in report.rows] == verdicts
    assert report.rows[0].remark == "against 50; the limits are the range of the pieces"


@pytest.mark.parametrize(
    ("rates", "latencies", "pairs"),
    [
        ([[10, 12, 14], [21, 30, 40]], [[9, 8, 6], [4, 3, 2]], "all"),
        ([[10, 12, 14], [20, 30, 40]], [[9, 8, 6], [4, 3, 2]], None),
        ([[0, 10, 50], [20, 100, 500]], [[np.nan, 90, 90], [9, 9, 9]], None),  # too few latencies
        ([[2, 10, 50], [20, 100, 500]], [[10, 50, 200], [1, 5, 20]], "same position"),  # a ramp-up
        ([[10, 10, 10], [10, 10, 10]], [[90, 90, 90], [9, 9, 9]], None),  # paced
        ([[10, 10, 10], [99, 99, 99]], [[9, 9, 9], [90, 90, 90]], None),  # more users
        ([[10, 10, 10], [99, 0, 99]], [[90, 90, 90], [9, np.nan, 9]], None),  # an outage
    ],
)
def test_one_log_must_lead_throughout_in_throughput_and_latency(rates: Any, latencies: Any, pairs: str | None) -> None:
    assert segment_ranges.find_separating_pairs(rates, latencies) == pairs
    assert segment_ranges.find_separating_pairs(rates[::-1], latencies[::-1]) == pairs


@pytest.mark.before_release
def test_one_marginal_difference_among_many_comparisons_is_reported_as_tentative() -> None:
    factors = {"a": [1, 1, 1, 1], "b": [1.08, 1.12, 1.16, 1.25], "c": [0.99, 1.01, 0.98, 1.02], "d": [1, 1.01, 0.99, 1]}
    rounds = {
        side: pd.concat(table(5 * by, begins=n, seconds=0.3, side=side, round=n) for n, by in enumerate(each))
        for side, each in factors.items()
    }
    change = rounds["b"]["latency_ms"].median() / rounds["a"]["latency_ms"].median() - 1
    says = labkit.from_requests(pd.concat(rounds.values())).answer.says
    assert says.startswith(f"Perhaps: {100 * change:.0f} % higher median latency")


@pytest.mark.before_release
def test_heading_reports_throughput_only_when_latency_explains_the_change() -> None:
    def heading(b: Callable[[pd.DataFrame], pd.DataFrame]) -> str:
        a = pd.concat(table(50, seed=n, seconds=3, round=n) for n in range(4)).assign(time=[*np.arange(300) / 100] * 4)
        return labkit.from_requests(pd.concat([a.assign(side="a"), b(a).assign(side="b")])).answer.heading

    def stalling(a: pd.DataFrame) -> pd.DataFrame:
        return a.assign(time=1.5 * a["time"], latency_ms=a["latency_ms"].mask(a.index % 10 == 0, 400))

    assert heading(lambda a: a.iloc[::2]).startswith("Median latency: about the same")
    assert "throughput" not in heading(lambda a: a.assign(latency_ms=2 * a["latency_ms"]))
    assert re.match(r"Yes: 3\d % lower throughput", heading(stalling))


def test_the_baseline_does_not_depend_on_the_order_of_rows() -> None:
    frame = pd.concat([table(seconds=0.3, begins=1, side="new"), table(seconds=0.3, side="old")])
    assert labkit.from_requests(frame).answer.sides == ("old", "new")
    ordered = frame.astype({"side": pd.CategoricalDtype(["unused", "new", "old"], ordered=True)})
    assert labkit.from_requests(ordered).answer.sides == ("new", "old")


@pytest.mark.parametrize(
    ("time", "latency", "arguments", "message"),
    [
        ([0, 20], "latency", {"unit": "ms"}, "time_unit="),
        ([3 * 10**12, 4 * 10**12], "latency_ms", {}, "time_unit="),
        ([0, 20], "latency_ms", {"unit": "s"}, "contradicts"),
    ],
)
def test_ambiguous_or_contradictory_unit_is_refused(
    time: list[int], latency: str, arguments: dict[str, Any], message: str
) -> None:
    with pytest.raises(labkit.BadInput, match=message):
        labkit.from_requests(pd.DataFrame({"time": time, latency: 5}), **arguments)


@pytest.mark.before_release
def test_widened_intervals_keep_coverage_under_correlated_noise() -> None:
    held = pieces.simulate_coverage(pieces.NOISES["10 s"], recordings=60)
    assert held["ratio of p50, not widened"] < 88
    assert held["ratio of p50"] > 93


@pytest.mark.parametrize(
    ("written", "arguments"),
    [
        (lambda f: f.assign(time=pd.to_datetime(f["time"], unit="s", utc=True).dt.as_unit("us")), {}),
        (lambda f: f.set_index(pd.to_datetime(f["time"], unit="s").rename(None)).drop(columns="time"), {}),
        (lambda f: f.assign(time=pd.to_datetime(f["time"], unit="s").astype(str)), {}),
        (lambda f: f.assign(time=(1000 * f["time"]).astype(int)).sample(frac=1, random_state=0), {}),
        (lambda f: f.assign(latency_ms=pd.to_timedelta(f["latency_ms"], unit="ms")), {}),
        (lambda f: f.assign(latency_ms=pd.to_timedelta(f["latency_ms"], unit="ms").astype(str)), {}),
        (lambda f: f.assign(time=1000 * (f["time"] - EPOCH), n=0).set_index(["n", "time"]), {"time_unit": "ms"}),
        (lambda f: pd.DataFrame({0: f["time"], 1: f["latency_ms"] / 1e3}), {"time": 0, "latency": 1, "unit": "s"}),
    ],
)
def test_times_are_accepted_as_datetimes_strings_numbers_or_index(
    written: Callable[[Any], Any], arguments: dict[str, Any]
) -> None:
    frame = table(begins=EPOCH, seconds=0.5)
    found = labkit.headline(labkit.from_requests(written(frame), **arguments)).iloc[0]
    seconds = (frame["time"] + frame["latency_ms"] / 1e3).max() - frame["time"].min()
    assert found[["requests_per_s", "p50_ms"]].tolist() == pytest.approx(
        [50 / seconds, frame["latency_ms"].median()], rel=0.005
    )


@pytest.mark.before_release
def test_coarse_timestamps_still_give_the_rate_and_tell_interleaved_from_concurrent_arms() -> None:
    def imported(tick_s: int, *parts: pd.DataFrame) -> labkit.Run:
        rows = pd.concat(parts).sort_values("side", kind="stable")
        return labkit.from_requests(rows.assign(time=rows["time"] // 1 * tick_s))

    together = imported(60, *(table(begins=0.7, seconds=4.5, side=side) for side in "ab"))
    assert together.table()["requests_per_s"].tolist() == pytest.approx([100 / 60] * 2, rel=0.05)
    assert not any("No request" in doubt.phrase for doubt in together.answer.doubts)
    in_turns = imported(1, *(table(seed=n, begins=0.5 + 3 * n, seconds=3, side="ab"[n % 2]) for n in range(6)))
    assert in_turns.answer.setup == "table, 3 rounds"


def test_invalid_table_reports_all_problems_at_once_and_creates_no_run() -> None:
    frame = pd.DataFrame({"time": [1, None], "latency": [3, -1], "ok": ["yes", "perhaps"]})
    with pytest.raises(labkit.BadInput) as refused:
        labkit.from_requests(frame, side="version", baseline="v1")
    named = [problem.partition(":")[0] for problem in refused.value.problems]
    assert sorted(named) == ["baseline", "latency", "latency", "ok", "side", "time"]
    with pytest.raises(labkit.BadInput, match="warm-up"):
        labkit.from_requests(table(), warmup_s=60)
    assert not labkit.runs()


def log(name: str, *, begins: int = 0, client: int = 0, us: int = 1000, every: int = 1, more: str = "") -> Path:
    """Write a pgbench log of one client: two seconds at 100 transactions a second."""
    lines = [
        f"{client} {n + 1} {us + (n * 7 + begins) % 50} 0 {EPOCH + begins + n // 100} {n % 100 * 10_000}{more}\n"
        for n in range(0, 200, every)
    ]
    Path(name).write_text("".join(lines), encoding="utf-8")
    return Path(name)


def test_pgbench_log_files_are_grouped_by_round_and_merged_across_threads() -> None:
    for n in range(3):
        for side, us in (("a", 1000), ("b", 3000)):
            for thread, ending in enumerate(("", ".1")):
                log(
                    f"{side}.{900 - n}{ending}",
                    begins=6 * n + 3 * (side == "b"),
                    client=thread,
                    us=us + thread + n,
                    more=" 60",
                )
    Path("a.sql").write_text("SELECT 1;\n", encoding="utf-8")
    demands = ["--label", "index", "--expect", "p50 < +10 %"]
    shown = invoke("import", "pgbench", "before=a.*", "after=b.*", "--json", "--no-report", *demands)
    found = json.loads(shown.stdout)
    assert [round(row["requests_per_s"], -1) for row in found["headline"]] == [200, 200]
    assert "2.9 times" in found["answer"]["says"]
    assert found["answer"]["setup"] == "pgbench, 3 rounds"
    assert shown.exit_code == 1
    assert labkit.open_run("index").id == found["id"]
    assert "a.sql" in shown.stderr
    assert found["headline"][0]["service_p50_ms"] == pytest.approx(found["headline"][0]["p50_ms"] - 0.06)


@pytest.mark.before_release
def test_rate_limit_that_neither_arm_reaches_gives_no_warning_of_different_loads() -> None:
    for n in range(3):
        for side, per_s, us in (("a", 50, 30_000), ("b", 100, 10_000)):
            ends = (divmod(i * 10**6 // per_s, 10**6) for i in range(2 * per_s))
            lines = (
                f"0 {i} {us + n} 0 {EPOCH + 6 * n + 3 * (side == 'b') + s} {part} 9000\n"
                for i, (s, part) in enumerate(ends)
            )
            Path(f"{side}.{n}").write_text("".join(lines), encoding="utf-8")
    found = import_logs("pgbench", ["a=a.*", "b=b.*"]).answer
    assert "lower median latency" in found.says
    assert not found.doubts


def test_pgbench_sampling_rate_is_inferred_from_transaction_numbers() -> None:
    run = import_logs("pgbench", [str(log("sampled", every=4))])
    assert run.table()["requests"].item() == 50
    assert run.table()["requests_per_s"].item() == pytest.approx(100, rel=0.03)
    assert run.per_second()["requests_per_s"].mean() == pytest.approx(100, rel=0.03)


def test_failed_transactions_are_errors_without_latency_and_retries_are_not_lag() -> None:
    with log("late", more=" 60 0").open("a", encoding="utf-8") as file:
        file.writelines(
            f"1 {n} {word} 0 {EPOCH + 1} 5 0 2\n" for n, word in enumerate(["skipped", "failed", "deadlock"])
        )
    run = import_logs("pgbench", ["late"])
    assert sorted(labkit.frames.errors(run)["sqlstate"]) == ["40P01", "LK002", "LK007"]
    assert run.requests()["latency_ms"].isna().sum() == 3
    assert not run.passed
    assert not read_log("pgbench", log("retried", more=" 1")).tests[0].is_fixed_rate


def test_invalid_logs_are_refused_together_with_one_cause_each() -> None:
    Path("sums").write_text(f"{EPOCH} 100 5000 90000 10 99 0 0 0 0 0 0 0 0 0\n", encoding="utf-8")
    text = log("good").read_text(encoding="utf-8")
    for name, content in {"twice": text + text, "copy": text, "torn": text.replace("\n0 7 ", "\n0 x ")}.items():
        Path(name).write_text(content, encoding="utf-8")
    refused = invoke("import", "pgbench", "a=good", "sums", "twice", "torn", "b=copy", "c=none.*")
    causes = ("--aggregate-interval", "transaction twice", "torn, line 7", "same requests as", "no file matches")
    assert refused.exit_code == 2
    assert all(cause in refused.stderr for cause in causes)
    assert not labkit.runs()


def test_truncated_or_corrupted_log_is_read_or_raises_bad_input_naming_the_file() -> None:
    text = log("whole", every=50, more=" 60").read_text(encoding="utf-8")

    @settings(max_examples=40, derandomize=True, deadline=None)
    @given(st.integers(0, len(text)), st.text(" \n-.9xé٣", max_size=2), st.booleans())
    def check(place: int, other: str, cut: bool) -> None:
        Path("changed").write_text(text[:place] + ("" if cut else other + text[place + 1 :]), encoding="utf-8")
        try:
            assert 1 <= len(read_log("pgbench", Path("changed")).tests[0].rows) <= 4
        except labkit.BadInput as error:
            assert "changed" in error.reason  # noqa: PT017

    check()


def k6_csv() -> str:
    """Return a k6 CSV of 40 requests a second, with whole-second timestamps and partial first and last seconds."""
    lines = ["metric_name,timestamp,metric_value,error,expected_response,group,name,status"]
    lines += [
        f"http_req_duration,{EPOCH - 50},900,,true,::setup,http://h/login,200",
        f"dropped_iterations,{EPOCH},1,,,,,",
    ]
    for n in range(30, 330):
        tags = f",{str(n != 35).lower()},,http://me:secret@h/é?token=secret,{200 if n != 35 else 503}"
        lines += [f"http_reqs,{EPOCH + n // 40},1,{tags}", f"http_req_duration,{EPOCH + n // 40},{n % 7}.5,{tags}"]
    return "\n".join(lines) + "\n"


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: gzip.compress(text.encode()),
        lambda text: text.replace(",", "\t").replace("\n", "\r\n\r\n").encode("utf-16"),
        lambda text: ("My test\n" + text.replace(",", ";").replace(".5", ",5").replace("true", "TRUE")).encode(
            "cp1252"
        ),
    ],
)
def test_k6_rate_uses_complete_seconds_and_latency_uses_all_requests(saved: Callable[[str], bytes]) -> None:
    Path("k6.csv").write_bytes(saved(k6_csv()))
    run = import_logs("k6", ["k6.csv"], by="name")
    found = labkit.headline(run).iloc[0]
    assert found[["workload", "requests", "requests_per_s", "p50_ms", "errors"]].tolist() == [
        "http://h/é",
        300,
        40,
        3.5,
        1,
    ]
    assert "dropped 1 iteration" in run.answer.doubts[0].phrase
    assert "secret" not in (run.path / "run.json").read_text("utf-8")


def test_error_count_stays_unknown_when_k6_logs_without_status_are_merged() -> None:
    for name, text in {"a.csv": k6_csv(), "b.csv": k6_csv().replace(".5", ".6")}.items():
        Path(name).write_text(text.replace("expected_response", "other"), encoding="utf-8")
    assert "errors" not in import_logs("k6", ["a.csv", "b.csv"]).table()


def test_jmeter_counts_each_sample_once_in_csv_and_xml() -> None:
    rows, xml = [], ['<?xml version="1.0"?>', "<testResults>"]
    for ms in range(EPOCH * 1000, EPOCH * 1000 + 2000, 100):
        rows += [f"{ms},100,go,200,OK,t 1,text,true", f"{ms},40,go-0,302,Found,t 1,text,true"]
        rows += [f'{ms},100,all,200,"Number of samples in transaction : 1, number of failing samples : 0",t 1,,true']
        xml += [f'<httpSample t="100" ts="{ms}" s="true" lb="go"><httpSample t="40" ts="{ms}" s="true"/></httpSample>']
    header = "timeStamp,elapsed,label,responseCode,responseMessage,threadName,dataType,success"
    for lines in ([header, *rows], rows, [*xml, "</testResults>"]):
        Path("r.jtl").write_text("\n".join(lines), encoding="utf-8")
        found = labkit.headline(import_logs("jmeter", ["r.jtl"])).iloc[0]
        assert found[["requests", "requests_per_s", "mean_ms"]].tolist() == pytest.approx([20, 10, 100])


def import_with_one_failure(tool: str, elapsed_ms: int, status: str, message: str) -> labkit.Run:
    """Import 299 requests of 6 to 10 ms, and one that failed in the middle of the test."""
    header = {
        "k6": "metric_name,timestamp,metric_value,expected_response,status,error",
        "jmeter": "label,timeStamp,elapsed,success,responseCode,responseMessage",
    }[tool]
    results = [f"{10 - n % 5},true,200," for n in range(300)]
    results[100] = f"{elapsed_ms},false,{status},{message}"
    rows = [f"http_req_duration,{EPOCH * 1000 + 20 * n},{result}" for n, result in enumerate(results)]
    Path("log.csv").write_text("\n".join([header, *rows]) + "\n", encoding="utf-8")
    return import_logs(tool, ["log.csv"])


@pytest.mark.parametrize(
    ("tool", "elapsed_ms", "status", "message", "max_ms", "verdict"),
    [
        ("k6", 1000, "0", "request timeout", 1000, "broken"),
        ("k6", 0, "0", "dial: i/o timeout", 10, "cannot tell"),
        ("k6", 1000, "504", "", 1000, "broken"),
        ("k6", 1000, "500", "", 10, "held"),
        ("jmeter", 1000, "Non HTTP response code: java.net.SocketTimeoutException", "Read timed out", 1000, "broken"),
        ("jmeter", 1000, "", "", 10, "cannot tell"),
        ("jmeter", 20, "Non HTTP response code: java.net.SocketException", "Connection reset", 10, "held"),
    ],
)
def test_timeouts_in_a_log_count_as_latency(
    tool: str, elapsed_ms: int, status: str, message: str, max_ms: int, verdict: str
) -> None:
    run = import_with_one_failure(tool, elapsed_ms, status, message)
    assert run.table()[["errors", "max_ms"]].iloc[0].tolist() == [1, max_ms]
    assert [(row.verdict, row.value) for row in labkit.expect(run, "max < 500 ms").rows] == [(verdict, max_ms)]


@pytest.mark.before_release
@pytest.mark.parametrize(("elapsed_ms", "message"), [(1000, "request timeout"), (0, "dial: i/o timeout")])
def test_only_latencies_that_do_not_reach_a_timeout_can_hold(elapsed_ms: int, message: str) -> None:
    run = import_with_one_failure("k6", elapsed_ms, "0", message)
    rows = labkit.expect(run, "max < 1 min", "mean < 1 min", "p50 < 1 min").rows
    assert [row.verdict for row in rows] == ["cannot tell", "cannot tell", "held"]
