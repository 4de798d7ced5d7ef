"""The Run API works for every experiment, for runs of earlier releases, and for crashed runs."""

import json
import logging
import os
import pickle
import re
import shutil
import warnings
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from fixtures.synthetic_runs import SECOND, Recipe, build, shared_run, shares_samples

import labkit
from labkit._internal import paths
from labkit.errors import BadInput, RunDamaged, RunUnreadable
from labkit.results.checkers import audit
from labkit.results.schema import BuiltinFailoverBlock, QuorumCommitBlock
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.slow

RELEASED = sorted(path.parent for path in (paths.project_folder() / "tests" / "releases").glob("*/runs/*/*/run.json"))
UNCHANGED_RUN_FORMAT = ("0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0", "0.12.0", "0.13.0")
"""The releases, except the newest, whose runs have the same schema version and tables as those of the one before."""
EVERY = [
    pytest.param(path, marks=pytest.mark.before_release if path.parents[2].name in UNCHANGED_RUN_FORMAT else ())
    for path in (*RunStore(paths.sample_runs_folder()).paths(), *RELEASED)
]
KEPT_ALL, LOST_ROWS = "422c93", "3c6e03"
WITHOUT_REQUESTS = ("durability-matrix", "managed-failover", "promotion-crash", "quorum-commit", "read-consistency")
WRITE_LOG_REMOVED = "ff2598"


@pytest.fixture
def own_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunStore:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    return RunStore(paths.runs_folder())


@shares_samples
@pytest.mark.parametrize("path", EVERY, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_every_run_has_a_summary_and_its_requests_reproduce_the_reported_figures(path: Path) -> None:
    run = shared_run(path)
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always", UserWarning)
        table, headline, requests, seconds = run.table(), labkit.headline(run), run.requests(), run.per_second()
    assert run.answer.heading in labkit.verdicts(run)
    assert str(run).startswith(f"{run.id}: {run.answer.heading}")
    assert run.passed == (run.problem is None) == table["passed"].all()
    for figures in (table, headline):
        assert len(figures[["workload", "arm", "requests_per_s", "p99_ms"]])
    assert list(requests)[:6] == ["workload", "arm", "node", "round", "latency_ms", "outcome"]
    assert {"workload", "arm", "round", "second", "requests_per_s", "p99_ms"} <= set(seconds)
    if run.experiment in WITHOUT_REQUESTS or run.id.endswith(WRITE_LOG_REMOVED):
        assert requests.empty
        assert seconds.empty
        assert "no per-request data" in str(told[-1].message)
        assert "run.table()" in str(told[-1].message)
        assert told[-1].filename == __file__
        return
    assert not told
    assert set(seconds["arm"]) == set(headline["arm"])
    counted, keys = requests[requests["in_table"]], ["workload", "arm", "vus"]
    right = counted[counted["outcome"] == "ok"].groupby(keys, observed=True, dropna=False)["latency_ms"]
    both = table.merge(right.quantile(0.99).reset_index(), on=keys, how="outer")
    assert both["latency_ms"].tolist() == pytest.approx(both["p99_ms"].tolist(), rel=1e-6)
    reported = headline.set_index(["workload", "arm"])
    if "requests" in reported:
        assert requests.groupby(["workload", "arm"], observed=True).size().to_dict() == reported["requests"].to_dict()


@shares_samples
def test_run_table_has_a_row_per_sweep_step_and_a_pass_flag_per_durability_configuration() -> None:
    assert labkit.open_run("aa89a1").table()["vus"].tolist() == [1, 2, 4, 16] * 2
    cells = labkit.open_run(labkit.open_run("9ba61c")).table()
    assert cells["passed"].tolist() == (cells["losing"] == 0).tolist()


def test_report_falls_back_to_the_reports_folder_when_the_run_is_read_only(
    own_runs: RunStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = own_runs.root / "promotion-crash" / "20300101T000000Z-000000"
    run = labkit.open_run(shutil.copytree(labkit.open_run("7cfc1c").path, path, ignore=lambda *_: ["derived"]))
    assert run.report(tmp_path / "mine.html").read_text(encoding="utf-8").count(run.id)
    with pytest.raises(BadInput, match="is a directory"):
        run.report(tmp_path)
    may = os.access  # patched, because root can write whatever the file mode
    monkeypatch.setattr(os, "access", lambda where, *how, **more: where != run.path and may(where, *how, **more))
    assert run.report() == tmp_path / "reports" / f"{run.id}.html"
    assert not (path / "derived").exists()


def test_failed_requests_are_listed_and_fail_the_run(make_run: Callable[..., Run]) -> None:
    run = make_run(workloads=("get-user",), failures={("get-user", "primary-only"): 200})
    assert (run.requests()["outcome"] != "ok").sum() == run.table()["errors"].sum() > 0
    assert not run.passed
    assert run.problem == "; ".join(run.answer.problems)


@shares_samples
def test_failover_time_series_includes_transactions_acknowledged_after_the_fault() -> None:
    run = labkit.open_run(KEPT_ALL)
    (trial,) = run._blocks_of(BuiltinFailoverBlock)
    requests, seconds = run.requests(), run.per_second()
    assert requests["outcome"].value_counts().to_dict() == {name: n for name, n in trial.transactions.items() if n}
    assert trial.new in set(requests.loc[requests["phase"] == "after the fault", "node"])
    assert seconds["requests_per_s"].mean() * (trial.to_ns - trial.from_ns) / 1e9 == pytest.approx(
        trial.transactions["ok"]
    )


@shares_samples
def test_verdict_is_falsy_for_lost_rows_and_still_compares_as_a_string() -> None:
    kept, lost = labkit.open_run(KEPT_ALL), labkit.open_run(LOST_ROWS)
    assert kept.passed
    assert not lost.passed
    assert re.search("^7,448 .*lost.*async/on kill-all-behind", lost.problem)
    assert not lost.answer.problems
    for run, word in ((kept, "true"), (lost, "false")):
        (trial,) = run.trials
        assert run.table()["verdict"].all() == (word == "true")
        assert (run.table()["verdict"] == word).all()
        copied = pickle.loads(pickle.dumps(trial))
        for verdict in (trial.verdict, trial["verdict"], copied.verdict, audit.audit_run(run, 0).verdict):
            assert (verdict, bool(verdict), json.dumps(verdict)) == (word, word == "true", f'"{word}"')
        assert json.loads(trial.model_dump_json())["verdict"] == word
    assert not audit.make_unknown_audit("nothing was read back").verdict


@pytest.mark.parametrize("experiment", ["read-scaling", "failover"])
def test_run_that_crashed_at_startup_reports_the_cause_and_empty_tables(own_runs: RunStore, experiment: str) -> None:
    run = own_runs.create(experiment, {})
    run.set_status("failed", "disk full")
    assert (run.passed, run.problem, run.answer.says) == (False, "disk full", "Nothing was measured.")
    assert "disk full" in labkit.verdicts(run)[0]
    with pytest.warns(UserWarning, match="no figures.*disk full"):
        assert run.table().empty
    assert labkit.headline(run)["p99_ms"].empty
    for asked in (run.requests, run.per_second):
        with pytest.warns(UserWarning, match="no finished block .disk full"):
            assert asked()["arm"].empty


def test_a_damaged_run_does_not_pass_and_gives_no_figures(own_runs: RunStore) -> None:
    path = shutil.copytree(labkit.open_run(KEPT_ALL).path, own_runs.root / "failover" / "20300101T000000Z-000000")
    next(Path(path).glob("writes/*")).write_bytes(b"other")
    run = labkit.open_run(path)
    assert "writes" in (run.problem or "")
    assert "Not passed" in str(run)
    for asked in (run.table, run.requests, run.per_second):
        with pytest.raises(RunDamaged):
            asked()


@pytest.mark.parametrize("name", ["requests", "writes"])
def test_missing_table_error_lists_the_available_tables(recorded_run: Run, name: str) -> None:
    with pytest.raises(RunUnreadable, match=rf"no {name}: .*ops, samples; .*run\.requests\(\)"):
        recorded_run.table(name)  # type: ignore[arg-type]


def test_latest_is_the_newest_run_with_results(own_runs: RunStore, caplog: pytest.LogCaptureFixture) -> None:
    crashed = own_runs.create("read-scaling", {})
    newer = crashed.path.rename(crashed.path.with_name("29990101T000000Z-000000"))
    assert labkit.open_run().path == newer
    good = build(own_runs.root, Recipe(workloads=("get-user",), rate=20))
    broken = newer.with_name("29990102T000000Z-000000")
    broken.mkdir()
    (broken / "run.json").write_text("{")
    for name in ("latest", "read-scaling/latest"):
        pd.testing.assert_frame_equal(labkit.open_run(name).table(), good.table())
    assert caplog.record_tuples[-1][:2] == ("labkit", logging.WARNING)
    assert broken.name in caplog.text
    assert labkit.open_run("failover/latest").path.is_relative_to(paths.sample_runs_folder())


@pytest.mark.parametrize("warm_until_ns", [SECOND, None], ids=["noted", "of an earlier release"])
def test_warmup_commits_are_excluded_from_requests(own_runs: RunStore, warm_until_ns: int | None) -> None:
    run = own_runs.create("quorum-commit", {"warmup_s": 1.0})
    sent = np.array([1, 3, 5]) * SECOND // 2
    with run.open_table_writer("writes", 0) as writes:
        same = {"block": [0] * 3, "rows": [1] * 3, "node": ["pg1"] * 3, "outcome": ["ok"] * 3, "sqlstate": [""] * 3}
        writes.write(same | {"key": [0, 1, 2], "intent_ns": sent, "done_ns": sent + np.array([9, 1, 2]) * 10**6})
    figures = {"transactions": {"ok": 2}, "rate_per_s": 1.0, "commit_p50_ms": 1.5, "commit_p99_ms": 1.99}
    times = {"from_ns": 0, "warm_until_ns": warm_until_ns, "to_ns": 3 * SECOND}
    run.record_blocks(QuorumCommitBlock(block=0, round=0, mode="async", level="on", sync_states={}, **times, **figures))
    assert run.requests()[["arm", "second", "latency_ms"]].to_numpy().tolist() == [
        ["async/on", 0.5, 1],
        ["async/on", 1.5, 2],
    ]
    assert run.per_second()[["requests_per_s", "p50_ms"]].to_numpy().tolist() == [[1, 1], [1, 2]]
