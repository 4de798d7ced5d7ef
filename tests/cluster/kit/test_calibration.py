"""Real loads against the calibration server's log. tests/unit/analysis/test_calibration_grid.py has the whole grid."""

import numpy as np
import pytest
from fixtures.calibration import ServerModel, check_figures_agree, create_sql_request, serve

import labkit
from labkit.clusters.waiting import wait_until
from labkit.results.schema import CLIENT_TIMEOUT_SQLSTATES

pytestmark = pytest.mark.before_release


def create_http_request(port):
    return labkit.http(f"http://127.0.0.1:{port}").get("/")


def load_over_http(cluster, model, **options):
    with serve(model) as port:
        return labkit.load_test(cluster, create_http_request(port), **options)


def check_counts(run, model):
    ops = run.table("ops")
    answered = ops[~ops.sqlstate.isin(CLIENT_TIMEOUT_SQLSTATES)]
    assert len(ops) == model.received
    assert (answered.outcome == "ok").sum() == model.count_responses(ok=True)
    assert (answered.outcome != "ok").sum() == model.count_responses(ok=False)


def check_throughput(run, model):
    """Compare with the log. A response that was sent but not yet read at an edge may count on either side of it."""
    (block,), successes = run.blocks, run.table("ops").query("outcome == 'ok'")
    sent = np.array([model.count_responses(ok=True, to_s=(run.epoch_ns + ns) / 1e9) for ns in block.measured_span_ns])
    read = np.searchsorted(np.sort(successes.start_ns + successes.latency_ns), block.measured_span_ns)
    delivered, in_transit = sent[1] - sent[0], (sent - read).max()
    counted = run.table().requests_per_s.item() * block.measured_s
    assert counted == pytest.approx(delivered, abs=0.03 * max(delivered, 100) + in_transit)
    check_figures_agree(run)


def get_warmup_s(block):
    return (block.warm_until_ns - block.from_ns) / 1e9


def test_a_thousand_queued_users_get_the_throughput_of_the_log(cluster):
    model = ServerModel(1, 0.004, error_every=20)
    run = load_over_http(cluster, model, vus=1000, duration_s=3)
    assert get_warmup_s(run.blocks[0]) == pytest.approx(3)  # serving all users takes 4 s
    check_counts(run, model)
    check_throughput(run, model)


def test_two_processes_warm_up_together_until_every_user_has_had_a_response(cluster):
    model = ServerModel(1, 0.01)
    run = load_over_http(cluster, model, vus=100, duration_s=4, processes=2)
    (block,), first = run.blocks, run.table("ops").nsmallest(50, "start_ns")
    assert block.shards[0].warm_until_ns == block.shards[1].warm_until_ns > (first.start_ns + first.latency_ns).max()
    assert 1 <= get_warmup_s(block) < 4
    assert block.measured_s == pytest.approx(4)
    check_counts(run, model)
    check_throughput(run, model)


@pytest.mark.parametrize("options", [{"warmup_s": 0.5}, {"stages": "2:0.5"}])
def test_a_given_warmup_and_stages_keep_their_timing(cluster, options):
    run = load_over_http(cluster, ServerModel(2, 0.8), vus=1, duration_s=1, **options)
    assert get_warmup_s(run.blocks[0]) == pytest.approx(0.5)


def test_starved_users_are_errors_although_their_requests_began_in_the_warmup(cluster):
    model = ServerModel(1, 0.01, served_clients=2)
    run = load_over_http(cluster, model, vus=10, duration_s=1, timeout_s=3)
    assert run.table().errors.item() == 8
    assert run.table().max_ms.item() >= 3000
    assert not run.passed
    check_counts(run, model)
    check_figures_agree(run)


def test_a_fixed_rate_on_a_server_that_stalls_until_after_the_load(cluster):
    model = ServerModel(10, 0.005, error_every=50, stall_s=(1.5, 2.5))
    run = load_over_http(cluster, model, rate=150, duration_s=1.5)
    check_counts(run, model)
    check_throughput(run, model)


def test_a_background_load_on_a_saturated_server(cluster):
    model = ServerModel(1, 0.01, error_every=10)
    with serve(model) as port, labkit.background_load(cluster, create_http_request(port), vus=10) as load:
        wait_until(lambda: len(model.log) > 120, 30, "120 responses")
    assert get_warmup_s(load.run.blocks[0]) == 0
    assert load.run.table().errors.item() == model.count_responses(ok=False)
    check_counts(load.run, model)
    check_throughput(load.run, model)


def test_users_are_spread_over_their_think_time(cluster):
    run = load_over_http(cluster, ServerModel(100, 0.001), vus=100, think_s=1, duration_s=1.5, warmup_s=0)
    counts, _ = np.histogram(run.requests().second, np.linspace(0, 1, 6))
    assert counts == pytest.approx(20, abs=2)


def test_sql_users_that_queue_for_a_connection(make_cluster):
    cluster, model = make_cluster(replicas=0), ServerModel(1, 0.025)
    with serve(model) as port:
        query = create_sql_request(cluster, port)
        run = labkit.load_test(cluster, query, vus=150, connections=4, duration_s=3, warmup_s=0.5)
        model.forget_before((run.epoch_ns + run.blocks[0].from_ns) / 1e9)  # the query's trial run
        check_counts(run, model)
        check_throughput(run, model)

        model.delay_s = 0.005
        run = labkit.load_test(cluster, query, {"a": "pg1", "b": "pg1"}, vus=10, connections=1, duration_s=1)
    spans_s = [(run.epoch_ns + np.array(block.measured_span_ns)) / 1e9 for block in run.blocks]
    delivered = sum(model.count_responses(ok=True, from_s=from_s, to_s=to_s) for from_s, to_s in spans_s)
    counted = (run.table().requests_per_s * run.table().measured_s).sum()
    assert counted == pytest.approx(delivered, abs=len(run.blocks))  # one response in transit per turn
    check_figures_agree(run)
