"""`run.waits()`, its plot and the report's sentence, from samples whose averages are known."""

import re

import matplotlib.pyplot as plt
import numpy as np
import pytest
from fixtures.synthetic_runs import SECOND

from labkit.analysis.frames.wait_events import build_wait_profiles
from labkit.analysis.html_charts.wait_events import render_wait_events
from labkit.results import json_files, layout
from labkit.results.parquet import SCHEMAS

pytestmark = pytest.mark.slow

CPU, SYNC, LOCK = ("CPU", "CPU"), ("IPC", "SyncRep"), ("Lock", "tuple")


def store(run, samples, block=-1):
    """Store samples given as (block, seconds after its warm-up, node, event, sessions)."""
    rows = [(block, of.warm_until_ns + int(s * SECOND), node, *event, n) for of, s, node, event, n in samples]
    with run.open_table_writer("waits") as writer:
        writer.write(dict(zip(SCHEMAS["waits"].names, map(list, zip(*rows, strict=True)), strict=True)))


@pytest.fixture
def run(make_run):
    run = make_run(rounds=1, workloads=("get-user",), block_s=3.0)
    first, second = run.blocks
    samples = [
        (first, -0.5, "pg1", LOCK, 99),  # in the warm-up
        (first, 0.2, "pg1", SYNC, 12),
        (first, 0.2, "pg1", CPU, 4),
        (first, 0.7, "pg1", CPU, 0),  # All samples of the next second are missed.
        (first, 2.5, "pg1", SYNC, 12),
        (first, 2.5, "pg2", CPU, 0),
        *((second, s, "pg2", event, n) for s in (0.5, 1.5, 2.5) for event, n in ((CPU, 3), (LOCK, 1))),
    ]
    store(run, samples)
    store(run, [(first, 0.4, "pg1", LOCK, 99)], block=second.block)  # from a concurrent block's cluster
    return run


def test_an_idle_sample_counts_as_zero_and_a_missed_one_does_not(run):
    rows = run.waits().query("arm == 'primary-only' and node == 'pg1'")
    assert rows.set_index(["second", "wait_event"]).sessions.to_dict() == {
        (0.5, "CPU"): 2,
        (0.5, "SyncRep"): 6,
        (2.5, "CPU"): 0,
        (2.5, "SyncRep"): 12,
    }


@pytest.mark.quick
def test_each_arm_has_a_sentence_with_the_figures_of_its_plot(run):
    first, second = (profile.describe_main_wait() for profile in build_wait_profiles(run).values())
    assert [float(n) for n in re.findall(r"\d[\d.]*", first)] == [10, 90]
    assert [float(n) for n in re.findall(r"\d[\d.]*", second)] == [4, 75, 25]
    assert "SyncRep" in first
    assert "Lock:tuple" in second
    page = render_wait_events(run)
    assert all(text in page for text in (first, second, "pg2 was not sampled"))
    figure = run.plot("waits")
    plt.close(figure)
    layers = {patch.get_label(): patch.get_data() for patch in figure.axes[0].patches}
    np.testing.assert_equal(layers["IPC:SyncRep"].baseline, [2, np.nan, 0])
    np.testing.assert_equal(layers["IPC:SyncRep"].values, [8, np.nan, 12])


def test_no_wait_is_named_if_the_servers_used_far_more_cpu_than_the_samples_show(make_run):
    run = make_run(rounds=1, workloads=("get-user",), arms=("primary-only",), block_s=3.0)
    client_read = ("Client", "ClientRead")
    store(run, [(run.blocks[0], n / 100, "pg1", client_read, int(n % 20 == 0)) for n in range(300)])
    (profile,) = build_wait_profiles(run).values()
    cores, sessions = map(float, re.findall(r"\d[\d.]*", sentence := profile.describe_main_wait()))
    assert cores == pytest.approx(run.resources().query("node == 'pg1'").cpu_percent.mean() / 100, rel=0.05)
    assert sessions == 0.05
    assert "ClientRead" not in sentence
    assert render_wait_events(run) == ""


def test_only_arms_with_enough_samples_are_charted(make_run):
    run = make_run(rounds=1, workloads=("get-user",), block_s=1.0)
    store(run, [(run.blocks[0], 0.5, "pg1", LOCK, 3), (run.blocks[1], 0.5, "pg2", SYNC, 30)])
    assert re.findall(r'class="plot" data-name="([^"]+)"', render_wait_events(run)) == ["replicas"]
    assert render_wait_events(run).count("get-user, primary alone") == 1


def test_rare_events_are_stacked_as_one_layer_that_keeps_the_total(make_run):
    run = make_run(rounds=1, workloads=("get-user",), arms=("primary-only",), block_s=1.0)
    store(run, [(run.blocks[0], 0.5, "pg1", ("IO", f"Event{n}"), n) for n in range(1, 11)])
    figure = run.plot("waits")
    plt.close(figure)
    top = figure.axes[0].patches[-1]
    assert (top.get_label(), *top.get_data().values) == ("other", 55)


def test_a_run_without_samples_gives_an_empty_frame_and_a_reason(recorded_run):
    with pytest.warns(UserWarning, match="pg_stat_activity"):
        waits = recorded_run.waits()
    assert waits.empty
    assert {"second", "node", "wait_event_type", "wait_event", "sessions"} <= set(waits)
    figure = recorded_run.plot("waits")
    plt.close(figure)
    assert "pg_stat_activity" in figure.axes[0].texts[0].get_text()
    assert not render_wait_events(recorded_run)


def test_a_server_s_text_is_not_parsed_as_mathtext(make_run):
    run, text = make_run(rounds=1, workloads=("get-user",), block_s=1.0), r"$\oops$"
    store(run, [(run.blocks[0], 0.5, "pg1", ("Extension", text), 3)])  # The second arm has no samples.
    run.update(not_measured={"pg2": {"waits": text}})
    figure = run.plot("waits")
    figure.canvas.draw()
    plt.close(figure)
    assert f"Extension:{text}" in [label.get_text() for label in figure.axes[-1].get_legend().get_texts()]


def test_a_log_entry_in_a_warm_up_belongs_to_the_arm_that_is_warming_up(run):
    first, second = run.blocks
    times_ns = [first.warm_until_ns - SECOND // 10, first.warm_until_ns + SECOND, second.warm_until_ns - SECOND // 10]
    entries = [{"t_ns": t_ns, "node": "pg1", "level": "ERROR", "message": "failed"} for t_ns in times_ns]
    json_files.append_json_lines(run.path / layout.SERVER_LOG, entries)
    assert run.log()[["arm", "second"]].to_numpy().tolist() == [[first.arm, -0.1], [first.arm, 1], [second.arm, 0]]
