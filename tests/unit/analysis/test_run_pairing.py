"""`labkit.compare`, the command `labkit compare` and `labkit.expect` compare the same rows with each other."""

import functools
import itertools
import json
import math
import statistics
from pathlib import Path

import pytest
from fixtures.command_line import invoke
from fixtures.synthetic_runs import ARMS, Recipe, as_if_asked, build, shares_samples

import labkit

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("samples"),
    pytest.mark.filterwarnings("ignore:With fewer than three runs"),
]
PRIMARY, REPLICAS = ARMS
USERS = (1, 2, 4)
GAIN = "requests/s > +20 %"
SHORT = {"workloads": ("get-user",), "rounds": 3, "block_s": 0.5, "warmup_s": 0.1}


@pytest.fixture(scope="module")
def record(tmp_path_factory):
    """Return a function that gives a run for each number of users. The candidate is about three times as fast."""
    root, seeds = tmp_path_factory.mktemp("pairing"), itertools.count()

    @functools.cache
    def record_one(side, arm, vus, repetition):
        rate = vus * (100 + 5 * repetition) * (3 if side == "after" else 1)
        return build(root, Recipe(**SHORT, arms=(arm,), vus=vus, rate=rate, seed=next(seeds)))

    def record_side(side, users, arm=PRIMARY):
        return [record_one(side, arm, vus, users[:index].count(vus)) for index, vus in enumerate(users)]

    return record_side


def run_command(before, after, *options):
    done = invoke("compare", *(",".join(str(run.path) for run in runs) for runs in (before, after)), *options)
    assert done.exit_code == 0, done.output
    return done.stdout


def compute_true_changes(before, after, metric):
    def average(runs, users):
        return statistics.geometric_mean(
            labkit.frames.headline(run)[metric][0] for run in runs if run.parameters["vus"] in users
        )

    shared = {run.parameters["vus"] for run in before} & {run.parameters["vus"] for run in after}
    rows = [[vus] for vus in sorted(shared)] or [USERS]  # one number each is compared even if they differ
    return [average(after, users) / average(before, users) - 1 for users in rows]


@pytest.mark.filterwarnings("ignore:Not compared", "ignore:Runs within")
@pytest.mark.parametrize(
    ("users_before", "users_after", "arm"),
    [([1, 2, 1, 1, 4], [2, 1, 1, 1], PRIMARY), ([1, 1, 2], [1, 1, 1, 4], PRIMARY), ([1], [2], REPLICAS)],
)
def test_function_command_and_expect_give_the_same_change(record, users_before, users_after, arm):
    before, after = record("before", users_before), record("after", users_after, arm)
    function = labkit.compare(before, after)
    command = labkit.compare.runs(before, after).to_dict("records")  # `differences` of the command's JSON
    for metric, threshold in (("requests_per_s", GAIN), ("mean_ms", "mean < +5 %"), ("p99_ms", "p99 < +5 %")):
        changes = pytest.approx(compute_true_changes(before, after, metric))
        rows = [row for row in command if row["metric"] == metric]
        verdicts = labkit.expect(after, threshold, against=before).rows
        assert function.loc[[metric], "relative"].tolist() == changes
        assert [row["other"] / row["baseline"] - 1 if row["n"] < 3 else row["relative"] for row in rows] == changes
        assert [verdict.value for verdict in verdicts if not math.isnan(verdict.value)] == changes


def test_different_numbers_of_users_are_not_repetitions(record):
    before, after = record("before", [1, 2, 4]), record("after", [4, 1, 2])
    with pytest.warns(UserWarning, match="fewer than three runs") as caught:
        rows = labkit.compare(before, after).loc["requests_per_s"]
    assert len(caught) == 1
    assert (rows["vus"].tolist(), set(rows["unit"])) == ([1, 2, 4], {"round"})
    assert (rows["relative_low"] > 1).all()
    answer = json.loads(run_command(before, after, "--json", "--no-report"))["answer"]
    assert (answer["short"], answer["doubts"]) == ("inconclusive", [])
    assert len(labkit.tables.two_runs(before, after).xs("requests/s", level=2)) == 3
    assert len(labkit.expect(after, f"2 users: {GAIN}", against=before).rows) == 1
    assert len(labkit.expect(after, "p50 < 1 s").rows) == 3


def test_each_number_of_users_counts_its_own_runs(record):
    before, after = record("before", [1, 1, 1, 2, 4]), record("after", [1, 1, 1, 2])
    with pytest.warns(UserWarning, match="Not compared.*4 users"):
        assert labkit.compare(before, after).loc["requests_per_s", "unit"].tolist() == ["run", "round"]
    printed = run_command(before, after, "--no-report")
    assert "higher throughput in 1 of 2" in printed
    assert "not compared: 4 users" in " ".join(printed.split())


def test_numbers_of_users_that_the_sides_do_not_share_are_compared_but_never_pooled(record):
    assert "vus" not in labkit.compare(record("before", [1]), record("after", [4]))
    before, after = record("before", [1, 2]), record("after", [4])
    with pytest.raises(labkit.BadInput, match=r"no load in common.*users"):
        labkit.compare(before, after)
    with pytest.raises(labkit.BadInput, match="only the baseline or the candidate"):
        labkit.expect(after, GAIN, against=before)
    assert labkit.compare.runs(before, after).empty


def test_run_with_another_think_time_is_left_out_and_named(record, make_run):
    thinking = as_if_asked(make_run(**SHORT, arms=(PRIMARY,), vus=1, rate=100), "read-scaling", think_s=0.001)
    with pytest.warns(UserWarning, match="Not compared.*think_s 0.001"):
        labkit.compare([*record("before", [1]), thinking], record("after", [1]))


def test_command_compares_the_primary_with_the_replicas(record):
    before, after = record("before", [2]), record("after", [2], REPLICAS)
    content = json.loads(run_command(before, after, "--json", "--expect", GAIN, "--strict"))
    assert {row["arm"] for row in content["differences"]} == {f"{PRIMARY} → {REPLICAS}"}
    assert "primary alone → replicas" in Path(content["report"]).read_text("utf-8")
    assert "primary alone → replicas" in run_command(before, after, "--full", "--no-report")


@shares_samples
def test_command_compares_a_sweep_at_each_number_of_users():
    run = labkit.open_run("aa89a1")
    rows = labkit.compare.runs([run], [run], ["p99_ms"])
    assert (
        rows.set_index(["arm", "vus"])["other"].to_dict() == run.table().set_index(["arm", "vus"])["p99_ms"].to_dict()
    )
