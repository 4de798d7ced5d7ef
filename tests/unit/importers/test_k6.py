"""k6 summaries: every format gives the same figures, which appear beside labkit's own."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fixtures.command_line import invoke
from hypothesis import given, settings
from hypothesis import strategies as st

from labkit._internal import paths
from labkit.analysis import export, frames
from labkit.analysis.frames.percentile_algorithms import percentiles_from_summaries
from labkit.analysis.statistics import compare
from labkit.errors import BadInput
from labkit.importers.k6_summaries import summary_file
from labkit.results.schema import SQLSTATE_UNEXPLAINED, GeneratorSummary
from labkit.results.store import Run

TIMES = {"avg": 12.5, "min": 0.5, "med": 11.0, "max": 90.0, "p(90)": 20.0, "p(95)": 25.5}
"""The trend statistics that k6 reports by default."""
METRICS: dict[str, dict[str, Any]] = {
    "http_reqs": {"count": 3000, "rate": 100.0},
    "http_req_duration": TIMES,
    "http_req_duration{expected_response:true}": TIMES | {"avg": 13.0},
    "http_req_failed": {"passes": 0, "fails": 3000, "value": 0},
    "iteration_duration": TIMES | {"avg": 14.0},
    "vus": {"value": 50, "min": 50, "max": 50},
}


def write_summary_export(file: Path, metrics: dict[str, dict[str, Any]]) -> Path:
    """Write the `--summary-export` format, which stores a metric's thresholds among its values."""
    judged = {name: values | {"thresholds": {"max<100": False}} for name, values in metrics.items()}
    file.write_text(json.dumps({"root_group": {"checks": {}}, "metrics": judged}), encoding="utf-8")
    return file


def write_handle_summary(file: Path, metrics: dict[str, dict[str, Any]]) -> Path:
    """Write the format that a script's `handleSummary` receives."""
    apart = {name: {"type": "trend", "contains": "time", "values": values} for name, values in metrics.items()}
    content = {"metrics": apart, "state": {"testRunDurationMs": 30_000.0}, "options": {"summaryTimeUnit": "us"}}
    file.write_text(json.dumps(content), encoding="utf-8")
    return file


def write_machine_readable(file: Path, metrics: dict[str, dict[str, Any]]) -> Path:
    """Write the `--new-machine-readable-summary` format. JavaScript receives `p90` where Go has `p(90)`."""

    def new(values: dict[str, Any]) -> dict[str, Any]:
        if "passes" in values:
            return {"matches": values["passes"], "total": values["passes"] + values["fails"], "rate": 0}
        return {name.replace("p(90)", "p90"): value for name, value in values.items() if name != "rate"}

    every = [
        {"name": name.replace("checks", "checks_succeeded"), "values": new(each)} for name, each in metrics.items()
    ]
    checks = [each for each in every if each["name"].startswith("checks")]
    results = {"metrics": [each for each in every if each not in checks], "checks": {"metrics": checks}}
    file.write_text(json.dumps({"config": {"duration": 30.0}, "results": results}), encoding="utf-8")
    return file


@pytest.mark.parametrize("write_summary", [write_summary_export, write_machine_readable])
def test_iteration_duration_is_not_reported_as_latency(tmp_path: Path, write_summary: Callable[..., Path]) -> None:
    metrics = {
        "iterations": {"count": 300, "rate": 10},
        "iteration_duration": TIMES,
        "checks": {"passes": 293, "fails": 7},
    }
    shown = invoke("import", "k6", str(write_summary(tmp_path / "sql.json", metrics)), "--json")
    row = json.loads(shown.stdout)[0]
    assert (row["counted"], row["requests"], row["errors"]) == ("iterations", 300, 7)
    assert {value for name, value in row.items() if name.endswith("_ms")} == {None}
    assert re.search(r"sql\.json.*no HTTP requests", shown.stderr)


@pytest.mark.parametrize("write_summary", [write_summary_export, write_handle_summary, write_machine_readable])
def test_all_summary_formats_give_the_same_figures(tmp_path: Path, write_summary: Callable[..., Path]) -> None:
    found = summary_file.read_k6_summary(write_summary(tmp_path / "summary.json", METRICS))
    assert (found.measured_s, found.requests, found.errors) == (30.0, 3000, 0)
    assert found.percentiles_ms == {"0": 0.5, "50": 11.0, "90": 20.0, "95": 25.5, "100": 90.0}
    assert (found.mean_ms, found.turn_ms) == (12.5, 14.0)


@pytest.mark.parametrize("write_summary", [write_summary_export, write_machine_readable])
def test_latencies_come_from_successful_requests_only(tmp_path: Path, write_summary: Callable[..., Path]) -> None:
    some = METRICS | {"http_req_failed": {"passes": 30, "fails": 2970}}
    found = summary_file.read_k6_summary(write_summary(tmp_path / "some.json", some))
    assert (found.errors, found.mean_ms) == (30, 13.0)
    every = METRICS | {"http_req_failed": {"passes": 3000, "fails": 0}}
    found = summary_file.read_k6_summary(write_summary(tmp_path / "every.json", every))
    assert (found.successes, found.mean_ms, found.percentiles_ms) == (0, None, {})


@pytest.mark.parametrize(
    ("metrics", "names"),
    [
        ({"http_reqs": {"count": 5}}, "metrics.http_reqs.rate is missing"),
        ({"http_reqs": {"count": "many", "rate": 1}}, "metrics.http_reqs.count is 'many'"),
        ({"http_reqs": {"count": 0, "rate": 0}}, "metrics.http_reqs: no request was made"),
        ({"http_reqs": [1]}, "metrics.http_reqs is [1], not a JSON object"),
        (METRICS | {"http_req_duration": TIMES | {"p(90)": -1}}, "metrics.http_req_duration.p(90) is -1"),
        ({"vus": {"value": 1}}, "neither http_reqs nor iterations"),
    ],
)
def test_invalid_summary_is_refused_with_file_and_field(tmp_path: Path, metrics: dict[str, Any], names: str) -> None:
    file = tmp_path / "summary.json"
    file.write_text(json.dumps({"metrics": metrics}), encoding="utf-8")
    with pytest.raises(BadInput, match=re.escape(str(file))) as refused:
        summary_file.read_k6_summary(file)
    assert names in str(refused.value)


@pytest.mark.parametrize("content", ["", "{", "[]", '{"metrics": 3}', '{"results": {"metrics": [3]}}'])
def test_file_that_is_not_a_k6_summary_is_refused(tmp_path: Path, content: str) -> None:
    (tmp_path / "summary.json").write_text(content, encoding="latin-1")
    with pytest.raises(BadInput, match=r"summary\.json .* k6"):
        summary_file.read_k6_summary(tmp_path / "summary.json")


def test_k6_export_round_trips_through_the_summary_reader(make_run: Callable[..., Run]) -> None:
    run = make_run(failures={("get-user", "primary-only"): 7})
    file = export.export_run(run, "k6")
    for row in frames.headline(run).itertuples():
        found = summary_file.read_k6_summary(file, f"workload:{row.workload},arm:{row.arm}")
        assert (found.requests, found.errors) == (row.requests, row.errors)
        assert found.measured_s == pytest.approx(row.measured_s)
        summary = [found.mean_ms, *(found.percentiles_ms[percent] for percent in ("50", "90", "95", "99", "100"))]
        assert summary == pytest.approx([row.mean_ms, row.p50_ms, row.p90_ms, row.p95_ms, row.p99_ms, row.max_ms])


def reported(latencies_ms: np.ndarray[Any, Any], **facts: Any) -> GeneratorSummary:
    """Return a generator's summary, with every percentile, of these successful requests in two seconds."""
    percents = [*range(100), *np.arange(99.1, 100, 0.1), 100]
    found = np.percentile(latencies_ms, percents).tolist()
    listed = {f"{percent:g}": value for percent, value in zip(percents, found, strict=True)}
    whole = {"measured_s": 2.0, "requests": len(latencies_ms), "errors": 0, "mean_ms": float(latencies_ms.mean())}
    return GeneratorSummary(**whole | {"percentiles_ms": listed, "turn_ms": whole["mean_ms"]} | facts)


@settings(max_examples=30, deadline=None)
@given(st.lists(st.tuples(st.integers(200, 2000), st.floats(1, 50)), min_size=1, max_size=4), st.integers(0, 99))
def test_percentiles_of_rounds_are_pooled_and_not_averaged(rounds: list[tuple[int, float]], seed: int) -> None:
    rng = np.random.default_rng(seed)
    latencies = [rng.gamma(4, scale, size) for size, scale in rounds]
    together = np.concatenate(latencies)
    found = percentiles_from_summaries([reported(each) for each in latencies], (50, 90, 99, 100))
    for percent, value in zip((50, 90, 99, 100), found, strict=True):
        # A pooled percentile is only accurate to the neighbouring listed percentiles.
        low, high = np.percentile(together, [max(percent - 1, 0), min(percent + (1 if percent < 99 else 0.5), 100)])
        assert low <= value * (1 + 1e-9)
        assert value <= high * (1 + 1e-9)


def test_percentiles_missing_from_a_summary_stay_unknown() -> None:
    plain = reported(np.arange(1.0, 101.0)).with_changes(percentiles_ms={"50": 11.0, "90": 20.0, "100": 90.0})
    assert percentiles_from_summaries([plain], (50, 90, 99)) == pytest.approx([11, 20, np.nan], nan_ok=True)
    assert np.isnan(percentiles_from_summaries([plain, plain], (50,))).all()


def test_block_with_only_a_generator_summary_appears_in_the_tables(make_run: Callable[..., Run]) -> None:
    run = make_run(workloads=("get-user",), arms=("primary-only",), rounds=2)
    latencies = np.random.default_rng(1).gamma(20, 5.0, 1000)
    summary = reported(latencies, errors=10, turn_ms=100.0)
    run.update(blocks=[block.with_changes(reported=summary) for block in run.blocks])
    for part in (run.path / "ops").iterdir():
        part.unlink()
    (head,) = frames.headline(run).itertuples()
    assert (head.requests, head.errors, head.requests_per_s) == (2000, 20, pytest.approx(1980 / 4))
    assert head.p99_ms == pytest.approx(np.percentile(latencies, 99), rel=1e-6)
    assert np.isnan(head.service_p50_ms)
    assert frames.errors(run)["sqlstate"].tolist() == [SQLSTATE_UNEXPLAINED]
    assert frames.littles_law(run)["in_flight"].tolist() == pytest.approx([50])
    assert frames.per_second(run).empty


@pytest.mark.slow
def test_import_command_shows_a_k6_summary_beside_a_run_and_the_reference_report(
    tmp_path: Path, recorded_run: Run
) -> None:
    file = write_summary_export(tmp_path / "mine.json", METRICS)
    shown = invoke("import", "k6", str(file), "--run", str(recorded_run.path))
    assert shown.exit_code == 0
    assert "2,850" in shown.output
    assert "mine.json" in shown.output
    rows = json.loads(invoke("import", "k6", str(file), "--run", str(recorded_run.path), "--json").output)
    assert [row["source"] for row in rows] == [str(file), *2 * [recorded_run.id], "original", "original"]
    assert rows[0]["p90_ms"] == 20
    assert rows[0]["p99_ms"] is None
    through = str(max((paths.sample_runs_folder() / "service").iterdir()))
    shown = invoke("import", "k6", str(file), "--workload", "search-users", "--run", through, "--json")
    assert [row["arm"] for row in json.loads(shown.output)] == ["", *2 * compare.ARMS]
    assert "larger than 16 MiB" in invoke("import", "k6", "/dev/zero").stderr
    refused = invoke("import", "k6", str(tmp_path / "missing.json"))
    assert refused.exit_code == 2
    assert "missing.json" in refused.output


@pytest.mark.parametrize("write_summary", [write_summary_export, write_handle_summary, write_machine_readable])
def test_failed_checks_of_a_summary_are_shown(tmp_path: Path, write_summary: Callable[..., Path]) -> None:
    file = write_summary(tmp_path / "summary.json", METRICS | {"checks": {"passes": 2993, "fails": 7}})
    assert "7 k6 checks failed" in invoke("import", "k6", str(file)).stderr


@pytest.mark.parametrize("write_summary", [write_summary_export, write_handle_summary, write_machine_readable])
@pytest.mark.parametrize("count", [6000, 0, "many"])
def test_dropped_iterations_of_a_summary_cause_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, write_summary: Callable[..., Path], count: object
) -> None:
    file = write_summary(tmp_path / "summary.json", METRICS | {"dropped_iterations": {"count": count, "rate": 1}})
    assert summary_file.read_k6_summaries(file)[0].requests == 3000
    assert ["6,000 iterations" in message for message in caplog.messages] == ([True] if count == 6000 else [])


@pytest.mark.parametrize("words", [["import", "k6"], ["import", "pgbench"], ["show"]], ids=" ".join)
def test_argument_too_long_for_a_file_name_is_bad_input(words: list[str]) -> None:
    assert invoke(*words, "x" * 300).exit_code == 2
