"""What a load test sends by default, and which load tests count as repetitions."""

import pytest

import labkit

BRIEF = {"vus": 2, "think_s": 0.01, "duration_s": 0.5, "warmup_s": 0.1}


def test_search_finds_users_unless_the_hit_ratio_is_0(make_cluster):
    labkit.seed(cluster := make_cluster(replicas=0), users=1000)
    default = labkit.load_test(cluster, "search-users", **BRIEF)
    original = labkit.load_test(cluster, "search-users", hit_ratio=0, **BRIEF)
    assert default.table("ops")["rows"].min() > 0
    assert original.table("ops")["rows"].max() == 0
    assert ["no rows" in " ".join(run.answer.notes) for run in (default, original)] == [False, True]


@pytest.mark.parametrize(
    ("workload", "option", "values"),
    [
        ("SELECT count(*) FROM generate_series(1, :rows);", "define", ["rows=1", "rows=5000"]),
        ("insert", "rows_per_tx", [1, 50]),
    ],
    ids=["define", "rows_per_tx"],
)
def test_loads_that_differ_in_an_option_keep_their_own_figures(cluster, workload, option, values):
    runs = [labkit.load_test(cluster, workload, **{option: value}, **BRIEF) for value in values]
    rows = labkit.frames.side_by_side({"both": runs}).query("metric == 'requests_per_s'")
    assert rows[option].tolist() == values
    assert rows["both"].tolist() == [run.table()["requests_per_s"].item() for run in runs]
