"""Thresholds and labels, on synthetic runs with known values."""

import json
from pathlib import Path
from xml.etree import ElementTree

import numpy as np
import pytest
from fixtures.command_line import invoke
from fixtures.synthetic_runs import ARMS, MakeRun, sample_of, shares_samples
from hypothesis import given, settings
from hypothesis import strategies as st

import labkit
from benchmarks import verdicts
from labkit.analysis.report.page import ReportFrontMatter, render_page
from labkit.analysis.statistics import compare
from labkit.analysis.thresholds import parser
from labkit.analysis.thresholds.estimates import MIN_RUN_NOISE
from labkit.analysis.thresholds.results import ThresholdReport
from labkit.errors import BadInput, RunError, RunNotFound
from labkit.results import run_labels
from labkit.results.schema import HostCpu, NonDefaultSetting, ServerConfiguration
from labkit.results.store import Run

pytestmark = pytest.mark.slow

ONE = ("get-user",)
PRIMARY, REPLICAS = (("get-user", arm) for arm in ARMS)


@pytest.fixture(autouse=True)
def _own_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))


def verdicts_of(found: ThresholdReport) -> list[str]:
    return [row.verdict for row in found.rows]


@pytest.mark.parametrize(
    ("text", "limit", "of"),
    [
        ("p(95)<200", 200, "value"),
        (" P99.9  ≤ 1.5 S ", 1500, "value"),
        ("p50 < 300 µs", 0.3, "value"),
        ("example:orders, replicas: requests/s > 12,500", 12_500, "value"),
        ("requests/s > −5\N{NO-BREAK SPACE}%", -0.05, "change"),
        ("errors<0.1%", 0.001, "share"),
        ("errors == 0 %", 0, "value"),
    ],
)
def test_threshold_parser_accepts_common_notations(text: str, limit: float, of: str) -> None:
    (found,), _ = parser.parse_thresholds([text])
    assert (found.limit, found.of) == (pytest.approx(limit), of)


@settings(max_examples=150, derandomize=True, deadline=None)
@given(st.lists(st.sampled_from([*"<>=+-%:,.e01 ", "p", "p99", "errors", "lost", "ms", "1e999", "٣"]), max_size=8))
def test_any_text_parses_to_one_threshold_or_one_error(parts: list[str]) -> None:
    found, problems = parser.parse_thresholds(["".join(parts)])
    assert len(found) + len(problems) == 1


def test_all_threshold_problems_are_reported_before_the_run_starts(tmp_path: Path) -> None:
    bad = ["p99 < 10 %", "p99 < 1,5 ms", "errors < 0.01", "lost = 0", "replica: p50 < 1", "primary: p50 < +1 %", "p99"]
    words = [word for text in bad for word in ("--expect", text)]
    done = invoke("run", "read-scaling", *words, "--expect", "p99 < 5 ms", "--label", "latest")
    assert done.exit_code == 2
    assert "8 problems" in done.stderr
    assert all(repr(text) in done.stderr for text in bad)
    with pytest.raises(BadInput, match="set rounds to 3"):
        labkit.run("read-scaling", rounds=2, expect="p99 < 5 ms")
    assert not (tmp_path / "runs").exists()


def test_verdicts_follow_the_interval_and_set_exit_code_and_junit_report(make_run: MakeRun, tmp_path: Path) -> None:
    with run_labels.label_new_runs("<b> & co"):
        run = make_run(workloads=ONE, rates={REPLICAS: 1500})
    p50 = run.table()["p50_ms"][0]
    texts = ["replicas: requests/s > +20 %", f"primary: p50 < {p50:.3f} ms", "primary: requests/s > 1200"]
    assert verdicts_of(labkit.expect(run, *texts)) == ["held", "cannot tell", "broken"]
    assert labkit.expect(run, texts[0])
    assert not labkit.expect(run, *texts, strict=False)
    file = tmp_path / "new" / "junit.xml"
    words = [word for text in texts for word in ("--expect", text)]
    done = invoke("report", "<b> & co", *words, "--junit", str(file), "--no-report", "--json")
    assert (done.exit_code, json.loads(done.stdout)["thresholds"]["passed"]) == (1, False)
    assert not run.report_path.exists()
    suite = ElementTree.parse(file).getroot()[0]
    assert (suite.get("name"), suite.get("failures"), suite.get("skipped")) == ("labkit <b> & co", "2", "0")
    assert invoke("report", run.id, "--expect", "p99 < soon", "--junit", str(file)).exit_code == 2
    assert not file.exists()
    file.write_text("<project/>")
    assert invoke("report", run.id, *words, "--junit", str(file)).exit_code == 2
    assert file.read_text() == "<project/>"
    with pytest.raises(RunError, match="broken"):
        labkit.run("read-scaling", run_id=run.id, expect=texts)


def test_inconclusive_threshold_fails_everywhere_unless_strict_is_off(make_run: MakeRun, tmp_path: Path) -> None:
    run, file = make_run(workloads=ONE, arms=ARMS[:1]), tmp_path / "junit.xml"
    text = f"p50 < {run.table()['p50_ms'][0]:.3f} ms"
    assert labkit.expect(run, text).heading == "Failed: 1 cannot tell."
    assert not labkit.expect(run, text)
    assert labkit.expect(run, text, strict=False)
    with pytest.raises(RunError, match="cannot tell"):
        labkit.run("read-scaling", run_id=run.id, expect=text)
    assert labkit.run("read-scaling", run_id=run.id, expect=text, strict=False).id == run.id
    for options, exit_code, result in (([], 1, "failure"), (["--no-strict"], 0, "skipped")):
        done = invoke("report", run.id, "--no-report", "--expect", text, "--junit", str(file), *options)
        assert done.exit_code == exit_code
        assert [element.tag for element in ElementTree.parse(file).findall(".//testcase/*")] == [result]
    assert "--no-strict needs --expect" in invoke("report", run.id, "--no-strict").stderr


def test_error_threshold_overrides_only_the_default_error_limit(make_run: MakeRun) -> None:
    run = make_run(workloads=ONE, failures={REPLICAS: 60})
    assert run.answer.problems
    done = invoke("report", run.id, "--no-report", "--expect", "errors < 5 %", "--strict")
    assert (done.exit_code, "Not valid" in done.stdout) == (0, False)
    assert "Allowed" in done.stdout
    assert "Passed: 2 held" in render_page(
        {"cells": [], "metadata": {}}, ReportFrontMatter(thresholds=labkit.expect(run, "errors < 5 %"))
    )
    assert verdicts_of(labkit.expect(run, "replicas: errors < 2 %")) == ["broken"]
    assert not labkit.expect(run, "primary: errors < 5 %")
    assert verdicts_of(labkit.expect(run, "replicas: p99 < 1 s")) == ["cannot tell"]
    assert not labkit.expect(make_run(workloads=ONE, wrong=1), "errors < 5 %")


def test_comparison_by_label_fails_on_a_regression(make_run: MakeRun) -> None:
    def runs(label: str, rate: float, server: ServerConfiguration) -> list[Run]:
        with run_labels.label_new_runs(label):
            made = [make_run(workloads=ONE, arms=ARMS[:1], block_s=1.0, rate=rate, seed=n) for n in range(3)]
        for run in made:
            run.update(configured={"pg1": server})
        return made

    plain = ServerConfiguration(version="15.4", tls=False, settings={}, indexes={})
    tuned = {"work_mem": NonDefaultSetting(value="64MB", default="4MB")}
    old = runs("with index, 15", 1000, plain.with_changes(indexes={"public.by_day": "orders (day)"}, settings=tuned))
    new = runs("main", 500, plain)
    assert labkit.open_run("main").label == "main"
    assert "with index, 15" in invoke("runs", "-n", "6").stdout
    done = invoke("compare", "with index, 15", "main", "--expect", "requests/s > -5 %", "--no-report")
    assert done.exit_code == 1
    printed = " ".join(done.stdout.split())
    assert "“main” has 50 % lower throughput" in printed
    assert "index by_day (orders (day) → none), work_mem (64MB → 4MB)" in printed
    # With one run per side, only a change larger than the noise between runs is significant.
    assert verdicts_of(labkit.expect(new[0], "requests/s > -5 %", against=old[0])) == ["broken"]
    assert verdicts_of(labkit.expect(old[1], "requests/s > -5 %", against=old[0])) == ["cannot tell"]
    full = invoke("compare", old[0].id, new[0].id, "--expect", "requests/s > -5 %", "--no-report", "--full").stdout
    assert "“main” breaks requests/s > -5 %. That assumes 10 %" in " ".join(full.split())
    assert not {"Inconclusive", "Inconclusive.", "A", "B"} & set(full.split())
    with pytest.raises(BadInput, match="named twice"):
        labkit.expect(old[0], "requests/s > -5 %", against=old[0])


def test_label_resolves_to_its_newest_run_and_cannot_shadow_a_run_id(make_run: MakeRun) -> None:
    with run_labels.label_new_runs("main"):
        old, _ = (make_run(workloads=ONE, arms=ARMS[:1], block_s=1.0, rate=rate) for rate in (2000, 500))
    assert verdicts_of(labkit.expect("main", "requests/s > 900")) == ["broken"]
    assert run_labels.validate_label_and_note(old.id)
    assert run_labels.validate_label_and_note(old.id[-6:])


def test_thresholds_never_fall_back_to_a_sample_or_a_partial_id(make_run: MakeRun) -> None:
    sample = sample_of("durability-matrix")
    for name in ("latest", "durability-matrix/latest", sample.id[-5:], sample.id[-3:]):
        done = invoke("report", name, "--no-report", "--expect", "outage < 10 min")
        assert done.exit_code == 2
        assert "no run" in done.stderr
    assert labkit.open_run(sample.id[-5:]).id == sample.id
    run = make_run(workloads=ONE, arms=ARMS[:1], block_s=1.0)
    assert labkit.expect(run.id[-6:], "p50 < 1 min")
    assert invoke("compare", "read", run.id, "--no-report", "--expect", "p50 < +1 %").exit_code == 2
    with pytest.raises(RunNotFound):
        labkit.run("read-scaling", run_id=run.id[-5:], expect="p50 < 1 min")


def test_comparison_lists_script_version_and_setting_changes_without_guessing_defaults(make_run: MakeRun) -> None:
    old, new = (make_run(workloads=ONE, arms=ARMS[:1], block_s=1.0) for _ in range(2))
    tuned = {
        "effective_io_concurrency": NonDefaultSetting(value="16", default="1")
    }  # 16 is the default of PostgreSQL 18
    ssl = {"ssl": NonDefaultSetting(value="on", default="off")}
    for run, version, settings_, digit in ((old, "15.4", tuned, "a"), (new, "18.1", ssl, "b")):
        server = ServerConfiguration(version=version, tls="ssl" in settings_, settings=settings_)
        run.update(configured={"pg1": server}, scripts={"my.sql": f"sha256:{digit * 64}"})
    assert compare.parameters(old, new).to_numpy().tolist() == [
        ["text of my.sql", "aaaaaa", "bbbbbb"],
        ["PostgreSQL", "15.4", "18.1"],
        ["TLS", "off", "on"],
        ["effective_io_concurrency", "16", "default"],
    ]


def test_other_programs_widen_a_change_by_their_share_of_the_cores(make_run: MakeRun) -> None:
    busy = HostCpu(cores=8, servers={}, generator=1.0, lab=0.0, kernel=0.0, others=2.0, idle=5.0, stolen=0.0)
    fast = make_run(workloads=ONE, arms=ARMS[:1], rate=1000)
    slow, disturbed = (make_run(workloads=ONE, arms=ARMS[:1], rate=100, **cpu) for cpu in ({}, {"host_cpu": busy}))

    def measure_ratio_limits(after: Run, before: Run, text: str) -> np.ndarray:
        (row,) = labkit.expect(after, text, against=before).rows
        return 1 + np.array([row.low, row.high])

    for text, factors in (("requests/s > -5 %", np.array([1, 4 / 3])), ("mean < +5 %", np.array([3 / 4, 1]))):
        as_candidate, as_baseline = measure_ratio_limits(slow, fast, text), measure_ratio_limits(fast, slow, text)
        assert measure_ratio_limits(disturbed, fast, text) == pytest.approx(as_candidate * factors)
        assert measure_ratio_limits(fast, disturbed, text) == pytest.approx(as_baseline / factors[::-1])
    report = labkit.expect(disturbed, "requests/s > -5 %", against=fast, strict=False)
    assert (verdicts_of(report), report.passed) == (["broken"], False)
    assert "25 %" in report.rows[0].remark


def test_latency_that_depends_on_a_timeout_can_be_broken_but_cannot_hold(make_run: MakeRun) -> None:
    run = make_run(workloads=ONE, failures={REPLICAS: 80}, sqlstate="LK001")

    def judge(*texts: str) -> list[str]:
        return verdicts_of(labkit.expect(run, "errors < 50 %", *texts))[2:]

    for figure in ("max", "mean", "p99"):
        assert judge(f"{figure} < 10 s", f"replicas: {figure} < 1 ms") == ["held", "cannot tell", "broken"]
    assert judge("p99 < +900 %", "p99 < -90 %", "requests/s > -50 %") == ["cannot tell", "broken", "held"]


def test_timeouts_leave_a_change_between_runs_open_on_their_side_only(make_run: MakeRun) -> None:
    healthy = make_run(workloads=ONE, arms=ARMS[:1])
    timed_out = make_run(workloads=ONE, arms=ARMS[:1], failures={PRIMARY: 1}, sqlstate="57014")
    texts = "mean < +900 %", "mean < -90 %"
    assert verdicts_of(labkit.expect(timed_out, *texts, against=healthy)) == ["cannot tell", "broken"]
    assert verdicts_of(labkit.expect(healthy, *texts, against=timed_out)) == ["held", "cannot tell"]


def test_lock_not_available_may_have_been_a_timeout(make_run: MakeRun) -> None:
    run = make_run(workloads=ONE, arms=ARMS[:1], failures={PRIMARY: 1900}, sqlstate="55P03")
    longest, mean, _ = labkit.expect(run, "max < 10 s", "mean < 10 s", "errors < 100 %").rows
    assert longest.value < longest.high == pytest.approx(run.requests().latency_ms.max())
    assert mean.high < 10_000


def test_unchanged_code_passes_the_regression_example_with_five_runs_each() -> None:
    assert verdicts.count_runs_to_pass(0.3, MIN_RUN_NOISE) == 5


@shares_samples
def test_failover_thresholds_check_lost_rows_and_outage() -> None:
    run = sample_of("durability-matrix")
    safe, unsafe = "ANY 1, on, kill-all-behind", "async, on, kill-all-behind"
    texts = [f"{safe}: lost = 0", f"{unsafe}: lost = 0", f"{safe}: losing < 5 %", f"{unsafe}: losing < 5 %"]
    texts += [f"{safe}: outage < 1 min", f"{safe}: outage < 1 ms", f"{safe}: mean outage < 1 min"]
    assert verdicts_of(labkit.expect(run, *texts)) == [
        "held",
        "broken",
        "cannot tell",
        "broken",
        "held",
        "broken",
        "held",
    ]


def test_threshold_equal_to_the_true_value_is_almost_always_inconclusive() -> None:
    rng = np.random.default_rng(2)
    for case in verdicts.generate_cases():
        if case.noise in ("rounds vary by 10 %", "runs vary by 10 %", "one at a time"):
            assert max(case.simulate_error_rates(rng, 3, 150)) < 0.07, case
