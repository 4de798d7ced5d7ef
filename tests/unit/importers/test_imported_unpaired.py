"""A comparison of imported variants covers every request, whatever the number and length of their logs."""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner

import labkit
from benchmarks import unpaired
from labkit._internal import paths
from labkit.analysis.html_charts import ChangeChart
from labkit.cli import main
from labkit.importers.request_logs import findings, run_writer
from labkit.importers.request_logs.log_import import import_logs

pytestmark = [pytest.mark.before_release, pytest.mark.slow]

METRICS = {"requests/s": "requests_per_s", "mean, ms": "mean_ms", "p50, ms": "p50_ms", "p99, ms": "p99_ms"}
FORMATS = {
    "jmeter": ("timeStamp,elapsed,label,responseCode,threadName,success\n", "{start},{ms},search,200,users 1-1,true\n"),
    "k6": ("metric_name,timestamp,metric_value,expected_response\n", "http_req_duration,{end},{ms},true\n"),
    "pgbench": ("", "0 {number} {ms}000 0 {end_s} {end_us}\n"),
}


@pytest.fixture(autouse=True)
def own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    with paths.override_data_folder(tmp_path / "data"):
        yield


def record(side: str, logs: Sequence[Sequence[float]]) -> pd.DataFrame:
    """Return the requests of one client. Each log lists its latencies in ms, to which 10 % of noise is added."""
    rng, frames = np.random.default_rng(list(side.encode())), []
    for number, latencies in enumerate(logs):
        ms = (np.array(latencies) * rng.uniform(0.9, 1.1, len(latencies))).round().astype(int)
        start = 1_800_000_000_000 + 1_000_000 * number + ms.cumsum() - ms
        frames.append(pd.DataFrame({"time_ms": start, "latency_ms": ms, "side": side, "round": number}))
    return pd.concat(frames)


def write_logs(tool: str, requests: pd.DataFrame) -> list[str]:
    """Write a log for each side and round, and return the arguments that import them."""
    header, line = FORMATS[tool]
    for (side, log), rows in requests.groupby(["side", "round"]):
        lines = (
            line.format(number=number, start=end - ms, ms=ms, end=end, end_s=end // 1000, end_us=end % 1000 * 1000)
            for number, (end, ms) in enumerate(
                zip(rows["time_ms"] + rows["latency_ms"], rows["latency_ms"], strict=True), 1
            )
        )
        Path(f"{side}.{log}").write_text(header + "".join(lines), encoding="utf-8")
    return [f"{side}={side}.*" for side in requests["side"].unique()]


def import_requests(tool: str, *variants: pd.DataFrame) -> labkit.Run:
    requests = pd.concat(variants)
    if tool == "table":
        return labkit.from_requests(requests, baseline=requests["side"].iloc[0])
    return import_logs(tool, write_logs(tool, requests))


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(n, marks=pytest.mark.before_release) for n in range(4, 8))])
def test_variant_has_the_same_figures_alone_and_in_a_comparison(seed: int) -> None:
    rng, tool = np.random.default_rng(seed), [*FORMATS, "table"][seed % 4]
    variants = {
        side: record(side, [np.linspace(*rng.uniform(20, 400, 2), rng.integers(10, 150)).tolist() for _ in range(logs)])
        for side, logs in zip(("old", "new"), rng.choice([1, 1, 2, 3, 4, 7], 2), strict=True)
    }
    run = import_requests(tool, *variants.values())
    compared, metrics = labkit.compare.arms(run).set_index("metric"), list(METRICS.values())
    for side, column, field in (("old", "baseline", "before"), ("new", "other", "value")):
        alone, ms = import_requests(tool, variants[side]), variants[side]["latency_ms"]
        truth = pytest.approx([1000 / ms.mean(), ms.mean(), ms.median(), ms.quantile(0.99)], rel=1e-5)
        assert alone.table()[metrics].iloc[0].tolist() == truth
        assert run.table().set_index("arm")[metrics].loc[side].tolist() == truth
        assert compared[column][metrics].tolist() == truth
        assert [row[field] for row in run.answer.rows] == truth
        limits = [labkit.expect(each, f"{side}: mean < 1 s").table()[["value", "low", "high"]] for each in (alone, run)]
        pd.testing.assert_frame_equal(limits[0], limits[1])
    report = labkit.expect(run, "requests/s > -5 %", "mean < +5 %", "p50 < +5 %", "p99 < +5 %")
    for result, row in zip(report.rows, run.answer.rows, strict=True):
        assert result.value == pytest.approx(row["value"] / row["before"] - 1)
        assert row.low is None or (result.low, result.high) == pytest.approx((row.low, row.high))


def test_log_with_few_requests_does_not_shorten_the_other() -> None:
    run = import_requests("jmeter", record("old", [[900] * 66]), record("new", [[20] * 1500 + [400] * 75]))
    shown = {row.measure: row["value"] for row in run.answer.rows}
    assert round(shown["requests/s"]) == 26
    assert shown["p99, ms"] > 400
    assert run.answer.says.startswith("Yes: 98 % lower median latency")
    assert "stall" not in run.answer.heading
    assert ChangeChart(run.answer.rows, run.answer.sides).compute_scale().high > 22


@pytest.mark.parametrize(
    ("latencies_ms", "verdict", "exit_code", "says"),
    [
        ([50] * 6, "held", 0, "About the same"),
        ([50] * 3 + [250] * 3, "cannot tell", 1, "Inconclusive: 40 % lower throughput overall"),
        ([250] * 6, "broken", 1, "Yes: "),
    ],
)
def test_all_six_logs_decide_against_three(latencies_ms: list[int], verdict: str, exit_code: int, says: str) -> None:
    requests = pd.concat(
        [record("old", [[50] * 200] * 3), record("new", [[ms] * (10_000 // ms) for ms in latencies_ms])]
    )
    options = ["--json", "--no-report", "--expect", "requests/s > -5 %"]
    result = CliRunner().invoke(main, ["import", "jmeter", *write_logs("jmeter", requests), *options])
    run = labkit.open_run(json.loads(result.stdout)["id"])
    (row,) = labkit.expect(run, options[-1]).rows
    assert (row.verdict, result.exit_code) == (verdict, exit_code)
    assert row.value == pytest.approx(np.mean(50 / np.array(latencies_ms)) - 1, abs=0.01)
    assert run.answer.says.startswith(says)
    assert "unpaired" in run.answer.setup
    assert labkit.compare.arms(run, ["max_ms"])["relative_low"].isna().all()


def test_rounds_with_equal_p99_are_not_said_to_disagree() -> None:
    run = import_requests("table", record("old", [[20] * 200] * 3), record("new", [[50] * 200] * 4))
    assert run.answer.heading.endswith("The p99 latency was 55 ms instead of 22 ms.")


def test_only_variants_with_matching_rounds_are_paired() -> None:
    logs = [[50] * 30] * 3
    old, equal, longer = record("old", logs), record("equal", logs), record("longer", [[50] * 60] * 3)
    shifted = record("shifted", logs).assign(round=lambda rows: rows["round"] + 1)
    run = import_requests("table", old, equal, longer, shifted, record("split", [[50] * 75]))
    assert sorted(findings.list_unpaired_variants(run)) == ["longer", "shifted", "split"]


def test_variant_keeps_its_clock_resolution_beside_a_finer_one() -> None:
    coarse = record("old", [[50] * 90]).assign(time_ms=lambda rows: rows["time_ms"] // 1000 * 1000)
    runs = import_requests("table", coarse), import_requests("table", coarse, record("new", [[50] * 90]))
    assert [run.table()["requests_per_s"][0] for run in runs] == pytest.approx([20, 20], rel=0.02)


def test_workload_that_the_baseline_lacks_is_named_and_leaves_its_threshold_undecided() -> None:
    old, new = (record(side, [[50] * 50] * 3).assign(workload="search") for side in ("old", "new"))
    run = import_requests("table", old, new, new.assign(workload="login"))
    assert "login" in run.answer.doubts[0].phrase
    assert [row.verdict for row in labkit.expect(run, "mean < +20 %").rows] == ["held", "cannot tell"]


def test_run_that_was_stored_as_paired_keeps_its_verdict_and_warns(monkeypatch: pytest.MonkeyPatch) -> None:
    variants = record("old", [[50] * 50] * 3), record("new", [[50] * 50] * 3 + [[250] * 10] * 3)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(run_writer, "_can_pair", lambda *_: True)
        stored = import_requests("table", *variants)
    for run, verdict, warns in ((stored, "held", True), (import_requests("table", *variants), "cannot tell", False)):
        assert labkit.expect(run, "requests/s > -20 %").rows[0].verdict == verdict
        assert (run.answer.short_warning == "not compared") == warns


def test_interval_of_one_log_against_six_keeps_coverage() -> None:
    assert min(unpaired.simulate_coverage("1 log, 6 logs", 20).values()) > 90
