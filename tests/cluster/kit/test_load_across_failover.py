"""A background load follows a failover, and then the new primary crashes."""

import time

import matplotlib.pyplot as plt
import pytest

import labkit
from labkit._internal.number_formatting import format_duration
from labkit.analysis.frames.node_outages import find_outages
from labkit.analysis.html_charts.over_time import build_overview_chart
from labkit.clusters.waiting import wait_until
from labkit.results.schema.events import ProbeFailed

COMMIT_TIMES = "SELECT key, extract(epoch FROM pg_xact_commit_timestamp(xmin))::float AS s FROM labkit_inserts"


def wait_for_more_rows(node):
    before = len(node.sql(COMMIT_TIMES))
    wait_until(lambda: len(node.sql(COMMIT_TIMES)) > before + 50, 60, "new rows", interval_s=0.1)


def test_load_reports_the_write_outage_of_a_failover_and_the_crash_of_the_new_primary(make_cluster):
    cluster = make_cluster(settings={"track_commit_timestamp": "on"})
    cluster.synchronous("ANY", 1)
    old = cluster.primary()
    with labkit.background_load(cluster, "insert", rate=100, connections=4, sample_interval_s=0.25) as load:
        wait_for_more_rows(old)
        old.kill()
        time.sleep(1)  # the least length of the outage
        new = cluster.failover()
        wait_for_more_rows(new)
        time.sleep(2.5)  # so that a whole one-second bin shows the new role
        commit_gap_s = new.sql(COMMIT_TIMES).s.sort_values().diff().max()
        new.control.kill()  # not announced, like a crash
        wait_until(lambda: new.name in {event.node for event in load.run._events_of(ProbeFailed)}, 30, "the sampler")
        time.sleep(1)  # for some requests to be refused
    run, requests = load.run, load.run.requests()
    failover, crash = find_outages(run)
    assert (failover.node, failover.successor, failover.is_injected) == (old.name, new.name, True)
    assert (crash.node, crash.is_injected) == (new.name, False)
    assert not run.passed
    assert run.answer.problems[0].startswith(new.name)

    ok = requests[requests.outcome == "ok"]
    done_s = (ok.second + ok.latency_ms / 1e3).groupby(ok.node, observed=True)
    resumed_s = done_s.min()[new.name]
    assert failover.down_s == pytest.approx(resumed_s - done_s.max()[old.name], abs=1e-6)
    # The server timestamps a commit before it is acknowledged, so allow for the longest latency.
    assert failover.down_s == pytest.approx(commit_gap_s, abs=0.25 + ok.latency_ms.max() / 1e3)
    assert format_duration(1e3 * failover.down_s) in run.answer.says
    assert run.answer.rows[-1].value == 1e3 * failover.down_s

    failed = requests[requests.outcome != "ok"]
    assert set(failed.node) == {old.name, new.name}
    assert set(failed[failed.second > resumed_s].node) == {new.name}

    (ax,) = run.plot("connections").axes
    (label,) = [text.get_text() for text in ax.get_legend().get_texts() if text.get_text().startswith(new.name)]
    plt.close(ax.figure)
    assert "primary" in label
    assert label in build_overview_chart(run).html()
