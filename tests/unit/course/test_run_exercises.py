"""Grading of exercises on recorded runs: correct, wrong and missing answers and predictions."""

import functools
import json
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pandas as pd
import pytest
from fixtures.command_line import invoke, judged
from fixtures.consistency_runs import a_policy

from labkit._internal import names, paths
from labkit.analysis import frames
from labkit.analysis.frames.block_stats import blocks
from labkit.analysis.statistics import compare
from labkit.course.exercises.recorded_runs import RUN_EXERCISES, consistency_and_routing, failovers
from labkit.errors import BadInput, RunError
from labkit.experiments.concurrency_sweep import findings as sweep
from labkit.experiments.failover import findings as failover
from labkit.experiments.managed_failover import findings as managed
from labkit.experiments.read_consistency.guarantees import ANOMALIES, DEFAULT_POLICIES
from labkit.experiments.read_consistency.policy_stats import compute_anomaly_rates
from labkit.experiments.service import pool_size
from labkit.results import store
from labkit.results.store import Run, open_run, read_run, save_script

pytestmark = pytest.mark.slow


def sample(experiment: str) -> str:
    """Return the newest sample without a script. For `failover`, this is the run that lost rows."""
    newest_first = sorted((paths.sample_runs_folder() / experiment).iterdir(), reverse=True)
    return str(next(path for path in newest_first if not read_run(path).record.scripts))


@pytest.fixture(autouse=True, scope="module")
def _opened_once(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Cache opened runs across tests, and record submissions in a temporary data directory."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LABKIT_DATA", str(tmp_path_factory.mktemp("data")))
        patch.setattr(store, "open_run", functools.cache(open_run))
        yield


@pytest.fixture
def expect(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function that adds predictions to the parameters of every run."""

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


@pytest.mark.before_release
def test_prediction_is_still_graded_after_later_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The later runs are one without a prediction and one that was interrupted immediately."""
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    for name in ("20200101T000000Z-000001", "20200101T000001Z-000002"):
        shutil.copytree(sample("failover"), paths.runs_folder() / "failover" / name)
    store.RunStore(paths.runs_folder()).create("failover", {}).set_status("failed", "interrupted")
    for expected, points in ((120, [True, True]), (60_000, [True, False])):
        first = property(
            lambda run, ms=expected: run.record.parameters | {"expect_outage_ms": ms * run.id.endswith("1")}
        )
        monkeypatch.setattr(Run, "parameters", first)
        assert judged("predict-the-outage") == points


def test_prediction_added_to_run_json_afterwards_is_rejected(tmp_path: Path) -> None:
    """The seal of run.json reveals later edits."""
    run = shutil.copytree(sample("failover"), tmp_path / "failover" / "edited")
    record = (run / "run.json").read_text(encoding="utf-8")
    (run / "run.json").write_text(record.replace('"parameters": {', '"parameters": {"expect_outage_ms": 200, '))
    done = invoke("check", "predict-the-outage", "--run", str(run))
    assert done.exit_code == 2
    assert "does not match its recorded" in done.output
    (run / "run.json").write_text(re.sub(r'"seal": "[^"]+"', '"seal": null', record))
    done = invoke("check", "predict-the-outage", "--run", str(run), "--json")
    assert done.exit_code == 2
    assert '"solved": null' in done.output
    assert re.search("not prove.*parameters", done.output)


def test_run_parameters_cannot_be_changed(tmp_path: Path) -> None:
    """A notebook must not be able to add a prediction after the run."""
    run = read_run(shutil.copytree(sample("failover"), tmp_path / "failover" / "own"))
    with pytest.raises(TypeError, match="parameters: cannot be set"):
        run.update(parameters=run.parameters | {"expect_outage_ms": 120})  # type: ignore[call-arg]
    run.record.parameters["expect_outage_ms"] = 120
    with pytest.raises(RunError, match="cannot be changed"):
        run.set_status("complete")
    assert judged("predict-the-outage", "--run", str(run.path)) == [False]


@pytest.mark.before_release
def test_check_command_with_again_regrades_the_last_answer_on_the_same_run() -> None:
    run = sample("read-scaling")
    refused = invoke("check", "repeat-a-run", "--again")
    assert refused.exit_code == 2
    assert re.search("repeat-a-run.*not checked", refused.output)
    outputs = [invoke("check", "more-or-not", word, "--run", run, "--json").output for word in CHOICES["more-or-not"]]
    assert judged("more-or-not", "--again") == [json.loads(outputs[-1])["solved"]]
    assert invoke("check", "more-or-not", "--again", "--json").output == outputs[-1]


def test_bundled_sample_runs_are_not_graded_by_default(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    done = invoke("check", "more-or-not", "unknown")
    assert done.exit_code == 2
    assert f"read-scaling in {tmp_path / 'runs'}" in done.output
    assert "no run" in done.output
    assert "LABKIT_DATA" in done.output


@pytest.mark.before_release
def test_pool_size_answer_is_graded_against_the_measured_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    run = ["--run", sample("service")]
    monkeypatch.setattr(
        pool_size,
        "find_smallest_sufficient_pool_size",
        lambda _: pool_size.SufficientPoolSize(
            smallest_confirmed=8, smallest_possible=4, measured_sizes=(1, 2, 4, 8, 16)
        ),
    )
    assert judged("size-the-pool", "1", *run) == [False, True]
    assert judged("size-the-pool", "16", *run) == [True, False]
    assert judged("size-the-pool", "4", *run) == [True, True]
    for answer in ("many", "²"):
        refused = invoke("check", "size-the-pool", answer, *run)
        assert refused.exit_code == 2
        assert "not a number" in refused.output
    monkeypatch.setattr(
        pool_size,
        "find_smallest_sufficient_pool_size",
        lambda _: pool_size.SufficientPoolSize(
            smallest_confirmed=None, smallest_possible=4, measured_sizes=(1, 2, 4, 8, 16)
        ),
    )
    unknown = invoke("check", "size-the-pool", "16", *run)
    assert unknown.exit_code == 2
    assert re.search("not show.*pool smaller", unknown.output)


CHOICES = {
    "more-or-not": ("more", "fewer", "unknown"),
    "choose-the-budget": ("shared", "limited", "both", "neither"),
    "say-what-grew": ("query", "connection"),
    "follow-a-request": ("way-in", "framework", "pool", "query", "way-back"),
}


@pytest.mark.parametrize("exercise", CHOICES)
def test_multiple_choice_exercise_accepts_some_but_not_all_choices(exercise: str) -> None:
    """One choice is correct, or two if the run cannot distinguish them."""
    run = sample(RUN_EXERCISES[exercise].experiment)
    right = [word for word in CHOICES[exercise] if judged(exercise, word, "--run", run) == [True]]
    assert 1 <= len(right) < len(CHOICES[exercise])
    refused = invoke("check", exercise, "perhaps", "--run", run)
    assert refused.exit_code == 2
    assert CHOICES[exercise][0] in refused.output


def waiting(run: Run) -> float:
    """Return the percentage of users who wait: all except one per connection."""
    return 100 * (1 - run.parameter("connections", int) / run.parameter("vus", int))


def speedup(run: Run) -> float:
    rates = frames.headline(run).set_index(["workload", "arm"])["requests_per_s"]["get-user, 0.25 CPU each"]
    return float(rates["all-nodes-round-robin"] / rates["primary-only"])


def latency(run: Run) -> float:
    """Return users / throughput (Little's law) at the highest load on the primary alone."""
    found = blocks(run)
    most = found[(found["arm"] == "primary-only") & (found["vus"] == found["vus"].max())]
    return float(1000 * most["vus"].iloc[0] / (most["requests"].sum() / most["measured_s"].sum()))


SOLUTIONS: dict[str, Callable[[Run], float]] = {
    "find-the-queue": waiting,
    "count-the-nodes": speedup,
    "p99-of-a-stall": lambda run: frames.headline(run).set_index("arm").loc["open, constant rate", "p99_ms"],
    "work-out-the-latency": latency,
    "promote-the-other": lambda run: float(
        failover.tabulate_results(run).loc["acknowledged and LOST"].iloc[1].replace(",", "")
    ),
}


@pytest.mark.parametrize("exercise", SOLUTIONS)
def test_numeric_answer_is_graded_against_the_measured_value(exercise: str) -> None:
    run = open_run(sample(RUN_EXERCISES[exercise].experiment))
    found = SOLUTIONS[exercise](run)
    assert judged(exercise, f"{found:.4f}", "--run", str(run.path)) == [True]
    for wrong in (found / 2, found * 2):
        assert judged(exercise, f"{wrong:.4f}", "--run", str(run.path)) == [False]


def test_exercise_on_promoting_the_other_replica_rejects_a_run_where_it_had_every_row() -> None:
    run = str(min((paths.sample_runs_folder() / "failover").iterdir()))
    done = invoke("check", "promote-the-other", "0", "--run", run)
    assert done.exit_code == 2
    assert re.search("not show.*other replica", done.output)


@pytest.mark.before_release
def test_exercise_on_counting_false_positives_accepts_exactly_one_count() -> None:
    run = sample("measuring-honestly")
    right = [many for many in range(9) if judged("count-the-false-alarms", str(many), "--run", run) == [True]]
    assert len(right) == 1


@pytest.mark.before_release
def test_capacity_exercise_requires_a_rate_that_is_sustainable_and_not_too_low() -> None:
    run = open_run(sample("max-throughput"))
    rate, where = run.record.found_per_s, ("--run", str(run.path))
    assert rate is not None
    assert judged("promise-a-rate", f"{rate:.0f}", *where) == [True, True]
    assert judged("promise-a-rate", f"{2 * rate:.0f}", *where) == [False, True]
    assert judged("promise-a-rate", f"{rate / 2:.0f}", *where) == [True, False]


@pytest.mark.before_release
def test_plateau_exercise_requires_the_user_count_where_throughput_levels_off(monkeypatch: pytest.MonkeyPatch) -> None:
    curve = pd.DataFrame({"arm": "primary-only", "vus": [1, 4, 16, 64, 256], "requests_per_s": [10, 38, 99, 100, 97]})
    monkeypatch.setattr(sweep, "compute_stats_by_user_count", lambda _: curve)
    where = ("--run", sample("concurrency-sweep"))
    assert judged("find-the-plateau", "4", *where) == [False, True]
    assert judged("find-the-plateau", "256", *where) == [True, False]
    assert judged("find-the-plateau", "16", *where) == [True, True]


def test_durability_exercises_require_a_safe_mode_and_a_nonzero_loss_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    cells = [
        {"mode": mode, "level": level, "judged": 30, "losing": losing, "commit_p50_ms": ms}
        for mode, level, losing, ms in [("async", "local", 12, 0.3), ("ANY 1", "on", 0, 0.5), ("ANY 2", "on", 0, 0.9)]
    ]
    monkeypatch.setattr(failovers, "summarize_by_mode_level_and_fault", lambda _: pd.DataFrame(cells))
    where = ("--run", sample("durability-matrix"))
    assert judged("pay-for-safety", "async/local", *where) == [False, True]
    assert judged("pay-for-safety", "ANY 2/on", *where) == [True, False]
    assert judged("pay-for-safety", "ANY 1/on", *where) == [True, True]
    assert "no guarantee" in invoke("check", "pay-for-safety", "ANY 1/on", *where).output
    assert judged("doubt-a-zero", "async/local", "10", *where) == [False, False]
    assert judged("doubt-a-zero", "ANY 1/on", "0", *where) == [True, False]
    assert judged("doubt-a-zero", "ANY 1/on", "10", *where) == [True, True]  # three in thirty
    assert "not one of async/local" in invoke("check", "pay-for-safety", "ANY 1", *where).output


@pytest.mark.before_release
def test_routing_exercise_accepts_the_routing_methods_with_least_downtime(monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = {"libpq": 4.0, "haproxy-leastconn": 1.2, "round-robin": 1.25, "pgpool-session": 9.0}
    known = pd.DataFrame({"route": list(seconds), "bad_s": list(seconds.values())})
    monkeypatch.setattr(consistency_and_routing, "tabulate_cpu_and_disruption_per_route", lambda _: known)
    right = [judged("choose-a-route", route, "--run", sample("routing")) for route in known["route"]]
    assert right == [[False], [True], [True], [False]]


@pytest.mark.before_release
def test_anomaly_predictions_are_graded_per_policy(expect: Callable[..., None]) -> None:
    run = open_run(sample("read-consistency"))
    found = compute_anomaly_rates(run).query("scenario == 'steady' and verdict == 'seen'")
    where = ("--run", str(run.path))
    expect(**{names.anomaly_prediction_parameter_name(anomaly): "primary-only" for anomaly in ANOMALIES})
    assert judged("foresee-the-anomalies", *where) == [False] * len(ANOMALIES)
    right = {
        names.anomaly_prediction_parameter_name(anomaly): ",".join(found["policy"][found["anomaly"] == anomaly])
        for anomaly in ANOMALIES
    }
    expect(**right)
    assert judged("foresee-the-anomalies", *where) == [True] * len(ANOMALIES)
    expect(**right | {"expect_reply_before_original": "round-robin,token-any"})  # allowed, though none was seen
    assert judged("foresee-the-anomalies", *where) == [True] * len(ANOMALIES)


@pytest.mark.before_release
def test_anomaly_exercise_needs_a_prediction_every_policy_and_an_anomaly(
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


def test_exercise_on_the_longest_failover_phase_is_graded_for_the_named_manager(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ends = {"detected_ms": 10_000.0, "elected_ms": 11_000.0, "promoted_ms": 11_500.0, "written_ms": 12_000.0}
    cells = [{"manager": "patroni", "stopped": True, **ends}, {"manager": "repmgr", "stopped": False, **ends}]
    monkeypatch.setattr(managed, "summarize_by_manager_and_fault", lambda _: pd.DataFrame(cells))
    run, judge = open_run(sample("failover")), RUN_EXERCISES["find-the-longest-phase"].check
    assert [point.is_met for point in judge(run, ["patroni", "notice"])] == [True]
    for shorter in ("choose", "promote", "reconnect"):
        assert [point.is_met for point in judge(run, ["patroni", shorter])] == [False]
    with pytest.raises(BadInput, match="not one of patroni"):
        judge(run, ["repmgr", "notice"])


@pytest.mark.before_release
def test_single_change_exercise_needs_three_runs_per_group_one_change_and_an_effect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    where = ("--run", sample("read-scaling"))
    run = open_run(where[1])
    monkeypatch.setattr(compare, "sides", lambda *named: [[run] * len(side.split(",")) for side in named])
    assert judged("change-one-thing", "1", "2", *where) == [False, False, False]
    monkeypatch.setattr(compare, "parameters", lambda *_: pd.DataFrame({"parameter": ["seed", "connections"]}))
    found = pd.DataFrame({"relative_low": [0.1], "relative_high": [0.2]})
    monkeypatch.setattr(compare, "runs", lambda *_: found)
    assert judged("change-one-thing", "1,2,3", "4,5", *where) == [False, True, True]
    assert judged("change-one-thing", "1,2,3", "4,5,6", *where) == [True, True, True]


@pytest.mark.before_release
def test_exercise_on_designing_an_experiment_requires_a_custom_script(expect: Callable[..., None]) -> None:
    where = ("--run", sample("read-scaling"))
    assert judged("ask-your-own-question", *where) == [False, True, True, True]
    expect(workload="select-only")
    assert judged("ask-your-own-question", *where) == [False, True, True, True]
    expect(workload="orders.sql@2,carts.sql@1")
    assert judged("ask-your-own-question", *where) == [True, True, True, True]


@pytest.mark.before_release
def test_exercise_on_checking_responses_requires_an_expect_directive_in_the_script(
    expect: Callable[..., None], tmp_path: Path
) -> None:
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


@pytest.mark.before_release
def test_expect_directive_added_after_the_run_is_rejected(expect: Callable[..., None], tmp_path: Path) -> None:
    copied = shutil.copytree(sample("read-scaling"), tmp_path / "read-scaling" / "own")
    run = store.open_run(str(copied), "read-scaling")  # the one that the check opens
    checked = ("check", "look-at-the-answers", "--run", str(run.path))
    expect(workload="orders.sql")
    assert re.search(r"no checksum of .*orders\.sql", invoke(*checked).output), "an older run did not save its script"
    save_script(run, "orders.sql", "SELECT 1;")
    save_script(run, "orders.sql", "SELECT 1;")  # before the next load of the same run
    with pytest.raises(RunError, match="cannot be changed"):
        save_script(read_run(run.path), "orders.sql", "SELECT 1;\n-- expect rows=1")
    with (run.path / "logs" / "orders.sql.log").open("a", encoding="utf-8") as script:
        script.write("\n-- expect rows=1")
    done = invoke(*checked)
    assert done.exit_code == 2
    assert "orders.sql.log" in done.output
    assert "checksum" in done.output


@pytest.mark.before_release
def test_repeatability_exercise_requires_equal_parameters_and_the_measured_difference(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    where = ("--run", sample("read-scaling"))
    run = open_run(where[1])
    monkeypatch.setattr(compare, "sides", lambda *_: [[run], [run]])
    assert judged("repeat-a-run", "0.3", *where) == [True, True]
    assert judged("repeat-a-run", "4", *where) == [True, False]
    monkeypatch.setattr(compare, "parameters", lambda *_: pd.DataFrame({"parameter": ["connections"]}))
    assert judged("repeat-a-run", "0", *where) == [False, True]
