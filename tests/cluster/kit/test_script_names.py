"""A script's name, and the comparison of different scripts."""

import pytest

import labkit

pytestmark = pytest.mark.filterwarnings("ignore:With fewer than three runs", "ignore:The comparison is inconclusive")
SHORT = {"vus": 1, "duration_s": 0.5, "warmup_s": 0}


def test_scripts_have_their_names_in_the_results_and_can_be_compared(make_cluster):
    cluster = make_cluster(replicas=0)
    old = labkit.load_test(cluster, "SELECT pg_sleep(0.01)", name="old / slow", **SHORT)
    new = labkit.load_test(cluster, "SELECT 1", name="search-users", **SHORT)
    assert [run.table()["workload"].item() for run in (old, new)] == ["old / slow", "search-users"]
    assert old.parameters["workload"] == "old / slow"
    assert "hits" not in str(new)
    assert set(labkit.compare(old, new)["workload"]) == {"old / slow → search-users"}
    for name in ("two\nlines", "x" * 61, "insert"):
        with pytest.raises(labkit.BadInput, match="name: "):
            labkit.load_test(cluster, "SELECT 1", name=name)
