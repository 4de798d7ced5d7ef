"""Exercises on recorded runs: who predicts well, who does not, and who did not predict at all."""

from __future__ import annotations

import functools
import json
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pandas as pd
import pytest
from fix_cli import invoke, judged
from fix_consistency import a_policy

from labkit._internal import names, paths
from labkit.analysis import frames
from labkit.analysis.frames.block_stats import blocks
from labkit.analysis.statistics import compare
from labkit.course.exercises.on_runs import RUN_EXERCISES, consistency_and_routing, failovers
from labkit.errors import BadInput, RunError
from labkit.experiments.concurrency_sweep import findings as sweep
from labkit.experiments.failover import findings as failover
from labkit.experiments.managed_failover import findings as managed
from labkit.experiments.read_consistency.guarantees import ANOMALIES, DEFAULT_POLICIES
from labkit.experiments.read_consistency.policy_frames import anomalies
from labkit.experiments.service import pool_size
from labkit.results import store
from labkit.results.store import Run, open_run, read_run, save_script


def sample(experiment: str) -> str:
    """The last one without a script: of the failovers that in which rows were lost."""
    newest_first = sorted((paths.sample_runs() / experiment).iterdir(), reverse=True)
    return str(next(path for path in newest_first if not read_run(path).record.scripts))


@pytest.fixture(autouse=True, scope="module")
def _opened_once(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """What was read of a run stays there for the next question about it; what is judged is noted in no one's data."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LABKIT_DATA", str(tmp_path_factory.mktemp("data")))
        patch.setattr(store, "open_run", functools.cache(open_run))
        yield


@pytest.fixture
def expect(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Have every run say that it was made with these predictions."""

    def say(**expected: float) -> None:
        monkeypatch.setattr(Run, "parameters", property(lambda run: dict(run.record.parameters) | expected))

    return say


def test_a_prediction_is_compared_with_the_run(expect: Callable[..., None]) -> None:
    outage = ["predict-the-outage", "--run", sample("failover")]
    assert judged(*outage) == [False]
    expect(expect_outage_ms=60_000)
    assert judged(*outage) == [True, False]
    expect(expect_outage_ms=120)
    assert judged(*outage) == [True, True]
    assert re.search("expected.*120 ms", str(open_run(sample("failover")).answer.notes))
    cost = ["predict-the-cost", "--run", sample("quorum-commit")]
    assert judged(*cost) == [False]
    expect(expect_times=100)
    assert judged(*cost) == [True, False]
    expect(expect_times=1)  # as if waiting cost nothing
    assert judged(*cost) == [True, False]
    expect(expect_times=1.5)
    assert judged(*cost) == [True, True]
    assert any("You expected" in note and "1.5" in note for note in open_run(sample("quorum-commit")).answer.notes)


def test_a_prediction_counts_after_further_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Here one without a prediction, and one that was interrupted at once."""
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    for name in ("20200101T000000Z-000001", "20200101T000001Z-000002"):
        shutil.copytree(sample("failover"), paths.runs() / "failover" / name)
    store.RunStore(paths.runs()).create("failover", {}).mark("failed", "interrupted")
    for expected, points in ((120, [True, True]), (60_000, [True, False])):
        first = property(
            lambda run, ms=expected: run.record.parameters | {"expect_outage_ms": ms * run.id.endswith("1")}
        )
        monkeypatch.setattr(Run, "parameters", first)
        assert judged("predict-the-outage") == points


def test_a_prediction_is_not_made_afterwards(tmp_path: Path) -> None:
    """A run knows what it was when it was recorded."""
    run = shutil.copytree(sample("failover"), tmp_path / "failover" / "edited")
    record = (run / "run.json").read_text(encoding="utf-8")
    (run / "run.json").write_text(record.replace('"parameters": {', '"parameters": {"expect_outage_ms": 200, '))
    done = invoke("check", "predict-the-outage", "--run", str(run))
    assert done.exit_code == 2
    assert "not what was" in done.output
    (run / "run.json").write_text(re.sub(r'"seal": "[^"]+"', '"seal": null', record))
    done = invoke("check", "predict-the-outage", "--run", str(run), "--json")
    assert done.exit_code == 2
    assert '"solved": null' in done.output
    assert re.search("not prove.*parameters", done.output)


def test_a_run_keeps_what_it_was_asked_for(tmp_path: Path) -> None:
    """Whatever a notebook does with it afterwards."""
    run = read_run(shutil.copytree(sample("failover"), tmp_path / "failover" / "own"))
    with pytest.raises(TypeError, match="parameters: no fact"):
        run.update(parameters=run.parameters | {"expect_outage_ms": 120})  # type: ignore[call-arg]
    run.record.parameters["expect_outage_ms"] = 120
    with pytest.raises(RunError, match="cannot be changed"):
        run.mark("complete")
    assert judged("predict-the-outage", "--run", str(run.path)) == [False]


def test_a_teacher_has_the_same_answer_judged_again_on_the_same_run() -> None:
    run = sample("read-scaling")
    refused = invoke("check", "repeat-a-run", "--again")
    assert refused.exit_code == 2
    assert re.search("repeat-a-run.*not checked", refused.output)
    said = [invoke("check", "more-or-not", word, "--run", run, "--json").output for word in WORDS["more-or-not"]]
    assert judged("more-or-not", "--again") == [json.loads(said[-1])["solved"]]
    assert invoke("check", "more-or-not", "--again", "--json").output == said[-1]


def test_a_run_that_comes_with_labkit_is_no_student_s_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    done = invoke("check", "more-or-not", "unknown")
    assert done.exit_code == 2
    assert f"read-scaling in {tmp_path / 'runs'}" in done.output
    assert "no run" in done.output
    assert "LABKIT_DATA" in done.output


def test_a_pool_is_sized_by_what_the_run_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    run = ["--run", sample("service")]
    monkeypatch.setattr(
        pool_size,
        "find_sufficient_size",
        lambda _: pool_size.SufficientPoolSize(shown=8, possible=4, tried=(1, 2, 4, 8, 16)),
    )
    assert judged("size-the-pool", "1", *run) == [False, True]
    assert judged("size-the-pool", "16", *run) == [True, False]
    assert judged("size-the-pool", "4", *run) == [True, True]
    refused = invoke("check", "size-the-pool", "many", *run)
    assert refused.exit_code == 2
    assert "not a number" in refused.output
    monkeypatch.setattr(
        pool_size,
        "find_sufficient_size",
        lambda _: pool_size.SufficientPoolSize(shown=None, possible=4, tried=(1, 2, 4, 8, 16)),
    )
    unknown = invoke("check", "size-the-pool", "16", *run)
    assert unknown.exit_code == 2
    assert re.search("not show.*pool smaller", unknown.output)


WORDS = {
    "more-or-not": ("more", "fewer", "unknown"),
    "choose-the-budget": ("shared", "limited", "both", "neither"),
    "say-what-grew": ("query", "connection"),
    "follow-a-request": ("way-in", "framework", "pool", "query", "way-back"),
}


@pytest.mark.parametrize("exercise", WORDS)
def test_of_the_words_that_are_possible_one_is_right(exercise: str) -> None:
    """Or two, where the run leaves that open; never all of them."""
    run = sample(RUN_EXERCISES[exercise].experiment)
    right = [word for word in WORDS[exercise] if judged(exercise, word, "--run", run) == [True]]
    assert 1 <= len(right) < len(WORDS[exercise])
    refused = invoke("check", exercise, "perhaps", "--run", run)
    assert refused.exit_code == 2
    assert WORDS[exercise][0] in refused.output


def waiting(run: Run) -> float:
    """All but as many users as there are connections wait."""
    return 100 * (1 - run.parameter("connections", int) / run.parameter("vus", int))


def speedup(run: Run) -> float:
    rates = frames.headline(run).set_index(["workload", "arm"])["requests_per_s"]["get-user, 0.25 CPU each"]
    return float(rates["all-nodes-round-robin"] / rates["primary-only"])


def latency(run: Run) -> float:
    """Users over throughput, of the most users on the primary alone."""
    found = blocks(run)
    most = found[(found["arm"] == "primary-only") & (found["vus"] == found["vus"].max())]
    return float(1000 * most["vus"].iloc[0] / (most["requests"].sum() / most["measured_s"].sum()))


SOLUTIONS: dict[str, Callable[[Run], float]] = {
    "find-the-queue": waiting,
    "count-the-nodes": speedup,
    "p99-of-a-stall": lambda run: frames.headline(run).set_index("arm").loc["open, constant rate", "p99_ms"],
    "work-out-the-latency": latency,
    "promote-the-other": lambda run: float(failover.table(run).loc["acknowledged and LOST"].iloc[1].replace(",", "")),
}


@pytest.mark.parametrize("exercise", SOLUTIONS)
def test_a_figure_is_judged_by_what_the_run_measured(exercise: str) -> None:
    run = open_run(sample(RUN_EXERCISES[exercise].experiment))
    found = SOLUTIONS[exercise](run)
    assert judged(exercise, f"{found:.4f}", "--run", str(run.path)) == [True]
    for wrong in (found / 2, found * 2):
        assert judged(exercise, f"{wrong:.4f}", "--run", str(run.path)) == [False]


def test_nothing_is_to_be_found_where_the_other_replica_had_every_row() -> None:
    run = str(min((paths.sample_runs() / "failover").iterdir()))
    done = invoke("check", "promote-the-other", "0", "--run", run)
    assert done.exit_code == 2
    assert re.search("not show.*other replica", done.output)


def test_comparisons_of_equals_are_counted() -> None:
    run = sample("measuring-honestly")
    right = [many for many in range(9) if judged("count-the-false-alarms", str(many), "--run", run) == [True]]
    assert len(right) == 1


def test_a_rate_is_promised_that_holds_and_is_not_too_low() -> None:
    run = open_run(sample("max-throughput"))
    rate, where = run.record.found_per_s, ("--run", str(run.path))
    assert rate is not None
    assert judged("promise-a-rate", f"{rate:.0f}", *where) == [True, True]
    assert judged("promise-a-rate", f"{2 * rate:.0f}", *where) == [False, True]
    assert judged("promise-a-rate", f"{rate / 2:.0f}", *where) == [True, False]


def test_the_knee_is_where_the_curve_becomes_flat(monkeypatch: pytest.MonkeyPatch) -> None:
    curve = pd.DataFrame({"arm": "primary-only", "vus": [1, 4, 16, 64, 256], "requests_per_s": [10, 38, 99, 100, 97]})
    monkeypatch.setattr(sweep, "levels", lambda _: curve)
    where = ("--run", sample("concurrency-sweep"))
    assert judged("find-the-plateau", "4", *where) == [False, True]
    assert judged("find-the-plateau", "256", *where) == [True, False]
    assert judged("find-the-plateau", "16", *where) == [True, True]


def test_a_cheap_commit_must_be_safe_and_a_zero_is_no_proof(monkeypatch: pytest.MonkeyPatch) -> None:
    cells = [
        {"mode": mode, "level": level, "judged": 30, "losing": losing, "commit_p50_ms": ms}
        for mode, level, losing, ms in [("async", "local", 12, 0.3), ("ANY 1", "on", 0, 0.5), ("ANY 2", "on", 0, 0.9)]
    ]
    monkeypatch.setattr(failovers, "cells", lambda _: pd.DataFrame(cells))
    where = ("--run", sample("durability-matrix"))
    assert judged("pay-for-safety", "async/local", *where) == [False, True]
    assert judged("pay-for-safety", "ANY 2/on", *where) == [True, False]
    assert judged("pay-for-safety", "ANY 1/on", *where) == [True, True]
    assert "no promise" in invoke("check", "pay-for-safety", "ANY 1/on", *where).output
    assert judged("doubt-a-zero", "async/local", "10", *where) == [False, False]
    assert judged("doubt-a-zero", "ANY 1/on", "0", *where) == [True, False]
    assert judged("doubt-a-zero", "ANY 1/on", "10", *where) == [True, True]  # three in thirty
    assert "none of async/local" in invoke("check", "pay-for-safety", "ANY 1", *where).output


def test_a_route_is_chosen_by_seconds_of_trouble(monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = {"libpq": 4.0, "haproxy-leastconn": 1.2, "round-robin": 1.25, "pgpool-session": 9.0}
    known = pd.DataFrame({"route": list(seconds), "bad_s": list(seconds.values())})
    monkeypatch.setattr(consistency_and_routing, "route_tradeoffs", lambda _: known)
    right = [judged("choose-a-route", route, "--run", sample("routing")) for route in known["route"]]
    assert right == [[False], [True], [True], [False]]


def test_anomalies_are_foreseen_policy_by_policy(expect: Callable[..., None]) -> None:
    run = open_run(sample("read-consistency"))
    found = anomalies(run).query("scenario == 'steady' and verdict == 'seen'")
    where = ("--run", str(run.path))
    expect(**{names.expectation_parameter(anomaly): "primary-only" for anomaly in ANOMALIES})
    assert judged("foresee-the-anomalies", *where) == [False] * len(ANOMALIES)
    right = {
        names.expectation_parameter(anomaly): ",".join(found["policy"][found["anomaly"] == anomaly])
        for anomaly in ANOMALIES
    }
    expect(**right)
    assert judged("foresee-the-anomalies", *where) == [True] * len(ANOMALIES)
    expect(**right | {"expect_reply_before_original": "round-robin,token-any"})  # allowed, though none was seen
    assert judged("foresee-the-anomalies", *where) == [True] * len(ANOMALIES)


def test_anomalies_are_not_foreseen_without_a_guess_or_by_a_run_that_shows_none(
    consistency_run: Callable[..., Run],
) -> None:
    judge, every = RUN_EXERCISES["foresee-the-anomalies"].check, [a_policy(policy) for policy in DEFAULT_POLICIES]
    for measured, guess, refusal in (
        (every, "", "what you expected"),
        (every[:-1], "round-robin", "what readers see under remote-apply"),
        (every, "round-robin", "any anomaly"),
    ):
        with pytest.raises(RunError, match=refusal):
            judge(consistency_run(measured, expect_long_fork=guess), [])


def test_the_longest_phase_is_that_of_the_manager_who_was_named(monkeypatch: pytest.MonkeyPatch) -> None:
    ends = {"detected_ms": 10_000.0, "elected_ms": 11_000.0, "promoted_ms": 11_500.0, "written_ms": 12_000.0}
    cells = [{"manager": "patroni", "stopped": True, **ends}, {"manager": "repmgr", "stopped": False, **ends}]
    monkeypatch.setattr(managed, "cells", lambda _: pd.DataFrame(cells))
    run, judge = open_run(sample("failover")), RUN_EXERCISES["find-the-longest-phase"].check
    assert [point.right for point in judge(run, ["patroni", "notice"])] == [True]
    for shorter in ("choose", "promote", "reconnect"):
        assert [point.right for point in judge(run, ["patroni", shorter])] == [False]
    with pytest.raises(BadInput, match="none of patroni"):
        judge(run, ["repmgr", "notice"])


def test_one_thing_was_changed_and_made_a_difference(monkeypatch: pytest.MonkeyPatch) -> None:
    where = ("--run", sample("read-scaling"))
    run = open_run(where[1])
    monkeypatch.setattr(compare, "sides", lambda *named: [[run] * len(side.split(",")) for side in named])
    assert judged("change-one-thing", "1", "2", *where) == [False, False, False]
    monkeypatch.setattr(compare, "parameters", lambda *_: pd.DataFrame({"parameter": ["seed", "connections"]}))
    found = pd.DataFrame({"relative_low": [0.1], "relative_high": [0.2]})
    monkeypatch.setattr(compare, "runs", lambda *_: found)
    assert judged("change-one-thing", "1,2,3", "4,5", *where) == [False, True, True]
    assert judged("change-one-thing", "1,2,3", "4,5,6", *where) == [True, True, True]


def test_a_question_of_ones_own_is_a_script(expect: Callable[..., None]) -> None:
    where = ("--run", sample("read-scaling"))
    assert judged("ask-your-own-question", *where) == [False, True, True, True]
    expect(workload="select-only")
    assert judged("ask-your-own-question", *where) == [False, True, True, True]
    expect(workload="orders.sql@2,carts.sql@1")
    assert judged("ask-your-own-question", *where) == [True, True, True, True]


def test_a_script_checks_its_answers(expect: Callable[..., None], tmp_path: Path) -> None:
    copied = shutil.copytree(sample("read-scaling"), tmp_path / "read-scaling" / "own")
    run = store.open_run(str(copied), "read-scaling")  # the one that the check opens
    where = ("--run", str(run.path))
    assert judged("look-at-the-answers", *where) == [False, True]
    for name, text, checks in (
        ("plain.sql", "SELECT 1;", False),
        ("told.sql", "SELECT 1;\n-- expected: one row", False),  # for people, not for labkit
        ("checked.sql", "SELECT 1;\n-- expect rows=1", True),
    ):
        save_script(run, name, text)
        expect(workload=f"some/{name}")
        assert judged("look-at-the-answers", *where) == [checks, True]


def test_a_script_checks_no_answers_after_its_run(expect: Callable[..., None], tmp_path: Path) -> None:
    copied = shutil.copytree(sample("read-scaling"), tmp_path / "read-scaling" / "own")
    run = store.open_run(str(copied), "read-scaling")  # the one that the check opens
    checked = ("check", "look-at-the-answers", "--run", str(run.path))
    expect(workload="orders.sql")
    assert re.search(r"not prove.*orders\.sql", invoke(*checked).output), "of a run of before"
    save_script(run, "orders.sql", "SELECT 1;")
    save_script(run, "orders.sql", "SELECT 1;")  # before the next load of the same run
    with pytest.raises(RunError, match="cannot be changed"):
        save_script(read_run(run.path), "orders.sql", "SELECT 1;\n-- expect rows=1")
    with (run.path / "logs" / "orders.sql.log").open("a", encoding="utf-8") as script:
        script.write("\n-- expect rows=1")
    done = invoke(*checked)
    assert done.exit_code == 2
    assert "orders.sql.log is not" in done.output


def test_equal_runs_differ_by_what_they_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    where = ("--run", sample("read-scaling"))
    run = open_run(where[1])
    monkeypatch.setattr(compare, "sides", lambda *_: [[run], [run]])
    assert judged("repeat-a-run", "0.3", *where) == [True, True]
    assert judged("repeat-a-run", "4", *where) == [True, False]
    monkeypatch.setattr(compare, "parameters", lambda *_: pd.DataFrame({"parameter": ["connections"]}))
    assert judged("repeat-a-run", "0", *where) == [False, True]
