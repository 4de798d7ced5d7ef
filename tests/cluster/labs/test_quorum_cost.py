"""Lab 2's cost of synchronous replication, where the true cost is known."""

import dataclasses
import re
import time

import pytest

import labkit
from labkit.analysis.summaries.paired_changes import build_paired_row
from labkit.labs import quorum_cost

pytestmark = pytest.mark.usefixtures("lab_data")

MODES = ["FIRST 1", "async", "async", "FIRST 1"] * 2
DELAY_MS = 100


@pytest.fixture(scope="module")
def run(lab_data):
    """Return a load of two writers that alternated `MODES`, in which a synchronous commit took at least `DELAY_MS`."""
    del lab_data
    with labkit.cluster(replicas=1) as cluster:
        primary, (replica,) = cluster.primary(), cluster.replicas()
        replica.configure({"recovery_min_apply_delay": f"{DELAY_MS}ms"})
        primary.configure({"synchronous_commit": "remote_apply"})
        with labkit.background_load(cluster, "insert", vus=2, think_s=0.005) as writes:
            for mode in MODES:
                primary.configure({"synchronous_standby_names": "" if mode == "async" else f"{mode} (pg2)"})
                time.sleep(0.4)
                writes.wait_for_acknowledged()
        yield writes.run


def test_every_turn_has_the_commits_of_its_own_mode(run):
    cost = quorum_cost.measure_cost(run, MODES)
    synchronous = cost.turns.query("mode == 'FIRST 1'")
    assert list(synchronous["pair"]) == [1, 2, 3, 4]
    assert (synchronous["p50_ms"] > 0.9 * DELAY_MS).all(), cost.turns
    assert (synchronous["rows"] <= 2 * (synchronous["seconds"] * 1000 / DELAY_MS + 2)).all(), cost.turns
    assert cost.latency.value > 0.9 * DELAY_MS
    assert cost.throughput.value == pytest.approx(synchronous["rows"].sum() / synchronous["seconds"].sum())
    assert (cost.latency.verdict, cost.throughput.verdict) == ("higher", "lower")
    assert re.search(r"`FIRST 1`, .* ms instead of .* % \(\d+ … \d+\) fewer rows", quorum_cost.describe_cost(cost))


def test_change_that_is_not_significant_has_its_interval_and_no_direction(run):
    row = build_paired_row("FIRST 1", "", "more", [100, 100, 100, 100], [90, 130, 95, 120])
    cost = dataclasses.replace(quorum_cost.measure_cost(run, MODES), latency=row, throughput=row)
    assert quorum_cost.describe_cost(cost).count("did not change significantly: +7 % (−20 … +43)") == 2


def test_turn_without_a_commit_leaves_the_cost_unknown(run):
    row = build_paired_row("FIRST 1", "", "more", [100, 100, 100, 100], [90, 0, 95, 120])
    cost = dataclasses.replace(quorum_cost.measure_cost(run, MODES), throughput=row)
    assert "unknown" in quorum_cost.describe_cost(cost)
    assert "no interval" in list(quorum_cost.tabulate_cost(cost)["change"])


@pytest.mark.parametrize("modes", [MODES[:6], sorted(MODES), ["async"] * 8, [*MODES[:7], "ANY 1"]])
def test_modes_that_are_not_the_pairs_of_the_load_are_refused(run, modes):
    with pytest.raises(labkit.BadInput, match="modes"):
        quorum_cost.measure_cost(run, modes)
