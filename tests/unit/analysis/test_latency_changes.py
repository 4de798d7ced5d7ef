"""A summary's sentences on latency changes and on errors, against the rows of the ops table."""

import re
from decimal import Decimal

import numpy as np
import pytest
from fixtures import synthetic_runs
from fixtures.synthetic_runs import OUTCOMES, SECOND, as_if_asked, requests

from labkit._internal.names import LOAD_TEST, PRIMARY_ONLY, REPLICAS
from labkit._internal.number_formatting import format_number
from labkit.analysis.frames import connection_waits, measured_blocks
from labkit.labs import read_finding

pytestmark = pytest.mark.slow

COUNT = 2000


def as_load_test(run):
    return as_if_asked(run, LOAD_TEST, workload="get-user")


def spread_over(block):
    return np.linspace(block.warm_until_ns, block.to_ns, COUNT, endpoint=False).astype(np.int64)


@pytest.fixture
def queued_run(make_run, monkeypatch):
    """Return a builder of runs whose primary waits 30 ms and serves in 4 ms. The replicas swap queues every round."""

    def build(waits_ms, server_ms, primary_wait_ms=30):
        def make_rows(_, block, rng):
            waits, server = (waits_ms, server_ms) if block.arm == REPLICAS else ((primary_wait_ms,) * 2, 4)
            node = np.arange(COUNT, dtype=np.int32) % len(block.nodes)
            wait_ns = (np.take(waits, (node + block.round) % 2) * rng.gamma(100, 1e4, COUNT)).astype(np.int64)
            latency_ns = wait_ns + (server * rng.gamma(10, 1e5, COUNT)).astype(np.int64)
            return requests(block.block, spread_over(block), latency_ns, wait_ns=wait_ns, node=(node, block.nodes))

        monkeypatch.setattr(synthetic_runs, "_requests", make_rows)
        return make_run(workloads=("get-user",), rounds=4)

    return build


@pytest.mark.parametrize(
    ("waits_ms", "server_ms", "in_chunks"), [((40, 90), 4, True), ((30, 30), 20, False), ((5, 5), 8, False)]
)
def test_parts_add_up_to_the_shown_change_and_match_the_ops_table(
    queued_run, monkeypatch, waits_ms, server_ms, in_chunks
):
    if in_chunks:
        monkeypatch.setattr(measured_blocks, "MAX_CACHED_ROWS", 0)
        monkeypatch.setattr(measured_blocks, "ROWS_PER_PASS", 100)
    run = queued_run(waits_ms, server_ms)
    answer, ops = as_load_test(run).answer, run.table("ops")
    ops["arm"] = ops.block.map({block.block: block.arm for block in run.blocks})
    rank = 100 * ops.groupby("arm").latency_ns.rank(pct=True)
    for percent in (99, 50):
        (text,) = (text for text in (answer.adds, *answer.notes) if f"p{percent} of" in text)
        total, wait, server = map(Decimal, re.findall(r"(-?[\d.]+) ms", text.replace("−", "-"))[:3])
        (row,) = (row for row in answer.rows if row.measure == f"p{percent}, ms")
        assert wait + server == total == Decimal(format_number(row.value)) - Decimal(format_number(row.before))
        near = ops[(rank - percent).abs() <= 0.5]
        server_ms_by_arm = (near.latency_ns - near.wait_ns).groupby(near.arm).mean() / 1e6
        assert float(server) == pytest.approx(server_ms_by_arm[REPLICAS] - server_ms_by_arm[PRIMARY_ONLY], abs=0.4)


def test_uneven_queues_are_named_although_the_nodes_have_equal_means(queued_run):
    run = queued_run((5, 55), 4)
    assert connection_waits.compare_node_queues(run, "get-user", REPLICAS) == pytest.approx((5, 55), rel=0.01)
    assert "-p policy=least-in-flight" in run.answer.next[-1].answer
    assert "mean time on the connection" not in run.answer.next[-1].answer
    assert 'policy="least-in-flight"' in as_load_test(run).answer.adds
    run.update(blocks=[block.with_changes(policy="least-in-flight") for block in run.blocks])
    assert "policy" not in as_load_test(run).answer.adds


def test_slow_servers_behind_even_queues_are_named(queued_run):
    text = as_load_test(queued_run((60, 60), 8)).answer.adds
    assert "mean time on the connection" in text
    assert "uneven" not in text


@pytest.mark.parametrize(
    ("waits_ms", "server_ms", "policy", "is_named"),
    [
        ((5, 55), 4, "round-robin", True),
        ((5, 55), 4, "least-in-flight", False),
        ((60, 60), 4, "round-robin", False),
        ((5, 35), 60, "round-robin", False),
    ],
)
def test_labs_finding_blames_routing_only_for_uneven_queues(queued_run, waits_ms, server_ms, policy, is_named):
    run = queued_run(waits_ms, server_ms)
    run.update(blocks=[block.with_changes(policy=policy) for block in run.blocks])
    latency = read_finding.describe_reads({"reads": as_load_test(run)}).lines["Latency"]
    assert re.search(r"p99 rose: \+", latency)
    assert (f"{policy} routing made uneven" in latency) == is_named


def test_unchanged_latency_gets_no_sentence(queued_run):
    assert as_load_test(queued_run((30, 30), 4)).answer.adds == ""


@pytest.mark.parametrize("arms", [(PRIMARY_ONLY,), (PRIMARY_ONLY, REPLICAS)])
@pytest.mark.parametrize(("failed", "unknown"), [(0, 3), (200, 300)])
def test_unknown_outcomes_are_not_called_failed(make_run, monkeypatch, arms, failed, unknown):
    def make_rows(_, block, __):
        codes = np.zeros(COUNT, np.int32)
        if block.arm == PRIMARY_ONLY:
            codes[:failed], codes[-unknown:] = OUTCOMES.index("fail"), OUTCOMES.index("unknown")
        return requests(block.block, spread_over(block), 1000, codes > 0, outcome=(codes, OUTCOMES))

    monkeypatch.setattr(synthetic_runs, "_requests", make_rows)
    text = as_load_test(make_run(workloads=("get-user",), arms=arms, rounds=1)).answer.model_dump_json()
    assert re.search(rf"\b{unknown} [^.]*unknown outcome", text)
    assert re.findall(r"(\d+) of [\w, ]+ failed", text) == [str(failed)] * text.count("failed")
    assert ("failed" in text) == bool(failed)


@pytest.mark.parametrize("responses", [0, 40])
def test_no_request_succeeded_only_without_throughput(make_run, monkeypatch, responses):
    def make_rows(_, block, __):
        start_ns = spread_over(block)
        start_ns[:responses] = block.warm_until_ns - 1
        return requests(block.block, start_ns, SECOND, np.arange(COUNT) >= responses)

    monkeypatch.setattr(synthetic_runs, "_requests", make_rows)
    says = as_load_test(make_run(workloads=("get-user",), arms=(PRIMARY_ONLY,), rounds=1)).answer.says
    assert says.startswith("20 requests/s, but none" if responses else "No request succeeded")


def test_server_time_is_not_called_unchanged_beside_a_change_of_its_mean(queued_run):
    answer = as_load_test(queued_run((900, 900), 4.4, primary_wait_ms=800)).answer
    text = " ".join([answer.adds, *answer.notes])
    assert "waited longer" in text
    assert "mean time on the connection, which rose" in text
    assert "unchanged" not in text
    assert not re.search(r"(\b0|−[\d.]+) ms on the connection", text)
