"""The figures of simulated loads against the log of a server with a known capacity, delay and error rate."""

import re

import numpy as np
import pandas as pd
import pytest
from fixtures.calibration import ServerModel, check_figures_agree
from fixtures.simulated_loads import OK, TIMEOUT, simulate_processor_sharing, simulate_requests, store_load
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import labkit
from labkit.analysis.summaries.run_warnings import group_warnings

pytestmark = pytest.mark.slow

CONNECTIONS = {"HTTP": 1000, "SQL": 32}  # HTTP users queue inside the server, and SQL users for a connection.
LOADS = {"1 user": {"vus": 1}, "10 users": {"vus": 10}, "1000 users": {"vus": 1000}, "rate": {"rate": 80}}
STATES = ["idle", "saturated", "starving", "stalling"]
MODES = ["plain", "turns", "background", "two processes"]
DURATION_S = 10


def check_cell(folder, protocol, load, state, mode, seed=0, warmup_s=0.5, stall_at_s=8.5, timeout_s=30):
    """Simulate one cell of the grid, check the run's table against the server's log, and return the run."""
    vus, rate = LOADS[load].get("vus"), LOADS[load].get("rate")
    from_s = 0 if mode == "background" else warmup_s
    to_s = from_s + DURATION_S
    traits = {
        "idle": {"workers": 1000, "delay_s": 0.5 if vus == 1000 else 0.02},
        "saturated": {},
        "starving": {"served_clients": 5},
        "stalling": {"stall_s": (from_s + stall_at_s, from_s + stall_at_s + 3)},
    }[state]
    model = ServerModel(**{"workers": 1, "delay_s": 0.02, "variation": 0.5, "error_every": 20, "seed": seed} | traits)
    rows = simulate_requests(model, to_s, connections=CONNECTIONS[protocol], timeout_s=timeout_s, **LOADS[load])
    run = store_load(folder, rows, from_s, to_s, mode, vus=vus, offered_per_s=rate)
    row = run.table().iloc[0]

    delivered = model.count_responses(ok=True, from_s=from_s, to_s=to_s)
    assert row.requests_per_s * DURATION_S == pytest.approx(delivered, rel=0.03, abs=3)
    last_response_s = to_s + {"turns": 0, "background": 1}.get(mode, timeout_s)
    abandoned = rows.done_s[rows.sqlstate == TIMEOUT].between(from_s, to_s + (0 if mode == "turns" else 99), "left")
    assert row.errors == model.count_responses(ok=False, from_s=from_s, to_s=last_response_s) + abandoned.sum()
    successes = model.count_responses(ok=True, from_s=from_s, to_s=last_response_s)
    of_warmup = rows[(rows.sqlstate == OK) & (rows.start_s < from_s) & (rows.done_s >= from_s)]
    if mode != "turns":
        successes -= len(of_warmup) - (run.requests().query("outcome == 'ok'").second < 0).sum()
    assert row.requests - row.errors == successes
    return run


@pytest.mark.before_release
@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("load", LOADS)
@pytest.mark.parametrize("protocol", CONNECTIONS)
def test_counts_and_throughput_match_the_log_in_every_cell(tmp_path, protocol, load, state):
    for mode in MODES:
        check_cell(tmp_path, protocol, load, state, mode)


@settings(max_examples=8, phases=[Phase.generate])
@given(
    cell=st.tuples(*(st.sampled_from(list(values)) for values in (CONNECTIONS, LOADS, STATES, MODES))),
    seed=st.integers(0, 1000),
    warmup_s=st.sampled_from([0, 0.5, 3.3, 10]),
    stall_at_s=st.floats(0, DURATION_S),
    timeout_s=st.sampled_from([30, 4.9]),
)
def test_all_views_agree_whatever_the_warmup_timeout_and_stall(tmp_path_factory, cell, **timing):
    check_figures_agree(check_cell(tmp_path_factory.mktemp("runs"), *cell, **timing))


@pytest.mark.parametrize(
    ("vus", "workers", "delay_s", "duration_s"),
    [(1000, 1, 0.02, 10), (1000, 32, 1.5, 10), (100, 32, 1.3, 5), (12, 10, 1.3, 3), (10, 10, 1.3, 3), (1, 1, 1.3, 3)],
)
@pytest.mark.parametrize("warmup_s", [0.5, 3])
def test_waves_give_the_capacity_with_and_without_a_queue(tmp_path, vus, workers, delay_s, duration_s, warmup_s):
    model = ServerModel(workers, delay_s, variation=0.01)
    rows = simulate_requests(model, warmup_s + duration_s, vus=vus, timeout_s=60)
    run = store_load(tmp_path, rows, warmup_s, warmup_s + duration_s, vus=vus)
    assert run.table().requests_per_s.item() == pytest.approx(model.capacity, rel=0.03)
    assert run.per_second().requests_per_s.to_numpy() == pytest.approx(model.capacity, rel=0.05)


def test_steady_latency_is_steady_up_to_the_end_of_a_turn(tmp_path):
    rows = simulate_requests(ServerModel(1000, 0.8, variation=1), 17, vus=1000)
    run = store_load(tmp_path, rows, 10, 16, "turns", vus=1000)
    assert run.per_second().p90_ms.tolist() == pytest.approx([run.table().p90_ms.item()] * 8, rel=0.2)


@pytest.mark.parametrize("variation", [0.01, 0.05, 0.3, 1])
def test_a_server_that_shares_its_cpu_among_all_requests(tmp_path, variation):
    rows = simulate_processor_sharing(1000, 0.02, variation, until_s=20)
    rate = store_load(tmp_path, rows, 10, 20, vus=1000).table().requests_per_s.item()
    if variation < 0.1:  # Half a wave is measured. Its last requests get faster as the server empties after the load.
        assert rate == pytest.approx(50, rel=0.05)
    else:
        assert rate == pytest.approx(rows.done_s.between(10, 20).sum() / 10, rel=0.03)


@pytest.mark.parametrize("duration_s", [5, 9])
def test_cache_hits_among_slow_requests_are_not_mistaken_for_a_queue(tmp_path, duration_s):
    rng, model = np.random.default_rng(1), ServerModel(1000, 0.15 * 0.005 + 0.85 * 2)
    model.admit = lambda now_s, _: (now_s + (0.005 if rng.random() < 0.15 else 2), True)
    run = store_load(tmp_path, simulate_requests(model, 1 + duration_s, vus=1000), 1, 1 + duration_s, vus=1000)
    assert run.table().requests_per_s.item() == pytest.approx(model.capacity, rel=0.03)


def test_compare_shows_the_capacities_of_two_overloaded_servers(tmp_path):
    before, after = (
        store_load(tmp_path, simulate_requests(ServerModel(workers, 0.02), 10.5, vus=1000), 0.5, 10.5, vus=1000)
        for workers in (1, 4)
    )
    with pytest.warns(UserWarning, match="fewer than three runs"):
        change = labkit.compare(before, after).query("metric == 'requests_per_s'").iloc[0]
    assert (change.before, change.after, change.relative) == pytest.approx((50, 200, 3), rel=0.01)


def test_a_user_that_is_served_only_after_the_load_counts_in_the_latency(tmp_path):
    rows = simulate_requests(ServerModel(1, 0.1), 3.5, vus=1)
    starved = pd.DataFrame([(user, 0.0, 0.0, 3.7, OK) for user in range(1, 100)], columns=rows.columns)
    run = store_load(tmp_path, pd.concat([rows, starved]), 0.5, 3.5, vus=100)
    assert run.table()[["requests_per_s", "max_ms"]].iloc[0].tolist() == pytest.approx([10, 3700], rel=0.01)


@pytest.mark.parametrize("mode", ["plain", "background"])
def test_a_test_too_short_for_its_latency_advises_a_duration_that_is_enough(tmp_path, mode):
    def measure(duration_s):
        rows = simulate_requests(ServerModel(1, 0.02), duration_s, vus=1000)
        run = store_load(tmp_path, rows, 0, duration_s, mode, vus=1000)
        return run, [warning.phrase for warning in run.answer.doubts if warning.tag == "too short"]

    _, (warning,) = measure(5)
    latency_s, advised_s = map(float, re.findall(r"([\d.]+)\ss\b", warning))
    run, warnings = measure(advised_s)
    assert not warnings
    assert latency_s == pytest.approx(20, rel=0.03) == run.table().p50_ms.item() / 1e3


def test_the_loads_that_were_too_short_share_one_warning(tmp_path):
    def measure(vus, recorded_vus):
        return store_load(tmp_path, simulate_requests(ServerModel(1, 0.02), 5, vus=vus), 0, 5, vus=recorded_vus)

    runs = {"a": measure(2, 3), "steady": measure(2, 2), "b": measure(2, 4), "queued": measure(1000, 1000)}
    for names, short in ((list(runs), "a; b; queued"), (["a", "steady", "b"], "a; b")):
        warnings = group_warnings({name: runs[name] for name in names})
        (warning,) = [each for each in warnings if "too short" in each.text]
        assert warning.runs == short
        assert "for longer" in warning.text
        assert ("longest mean latency" in warning.text) == ("queued" in names)
        assert ("s by Little's law, needs" in warning.text) == ("queued" in names)


def test_a_threshold_counts_each_timeout_once(tmp_path):
    rows = simulate_requests(ServerModel(5, 0.05, served_clients=5), 10.5, vus=50, timeout_s=4)
    run = store_load(tmp_path, rows, 0.5, 10.5, vus=50)
    row, (decision,) = run.table().iloc[0], labkit.expect(run, "errors < 1 %").results_worst_first
    assert row.errors == 3 * 45
    assert decision.value == pytest.approx(row.errors / row.requests)
    assert not run.passed
    assert "short rounds" not in [warning.tag for warning in run.answer.doubts]
