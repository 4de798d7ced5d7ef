"""Requests that time out, or hang when a load ends, count with their waiting time; merely slow ones are no errors."""

import socket
import time
from dataclasses import replace

import pytest
from fixtures.api_server import serve_api
from fixtures.http_servers import Echo, answer
from fixtures.loads import in_background, load_on

import labkit
from labkit import frames
from labkit.analysis.frames import request_stats
from labkit.clusters.waiting import wait_until
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.results.schema import DEADLINE_EXCEEDED


def wait_for_backends(node, event, count):
    query = "SELECT FROM pg_stat_activity WHERE wait_event = %s"
    with node.connect() as connection:
        wait_until(lambda: connection.execute(query, [event]).rowcount >= count, 30, f"{count} backends in {event}")


def test_commits_that_hang_when_the_load_stops_count_in_table_plot_and_audit(make_cluster):
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    cluster.synchronous("ANY", 1)
    with (
        labkit.background_load(cluster, "insert", rate=50, arrival="constant", connections=4) as paced,
        labkit.background_load(cluster, "insert", vus=6, connections=2, think_s=0.01) as users,
    ):
        wait_until(lambda: len(primary.sql("SELECT DISTINCT load FROM labkit_inserts")) == 2, 30, "rows of both loads")
        replica.kill()
        wait_for_backends(primary, "SyncRep", 6)
        time.sleep(0.5)  # Arrivals queue up behind the blocked connections.
    for run, connections in ((paced.run, 4), (users.run, 2)):
        row, requests = run.table().iloc[0], run.requests()
        unanswered = requests[requests.outcome != "ok"]
        assert (row.requests, row.errors) == (len(requests), len(unanswered))
        assert (unanswered.outcome == "unknown").sum() == labkit.audit(run, on=primary).unknown == connections
        assert (unanswered.second + unanswered.latency_ms / 1e3 > row.measured_s).all()
        assert row.max_ms == pytest.approx(unanswered.latency_ms.max())
        assert row.max_ms > 1500
        assert row.p99_ms == pytest.approx(requests.latency_ms.quantile(0.99), rel=1e-3)
        seconds = run.per_second()
        assert seconds.errors_per_minute.mean() / 60 * row.measured_s == pytest.approx(row.errors)
        assert seconds.p99_ms.max() > 1000
    row = paced.run.table().iloc[0]
    assert row.requests == pytest.approx(50 * row.measured_s, abs=3)
    assert users.run.table().errors.item() == 6
    assert not labkit.expect(paced.run, "max < 1s")


def test_a_slow_healthy_load_gains_no_errors_when_it_stops(cluster):
    with labkit.background_load(cluster, "SELECT pg_sleep(0.25)", vus=48, connections=2, processes=2) as load:
        query = "SELECT query_start FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        starts = set()
        with cluster.primary().connect() as connection:
            wait_until(lambda: starts.update(connection.execute(query)) or len(starts) > 4, 30, "a first response")
    (block,) = load.run.blocks
    assert block.cut_short > 0
    assert not block.sqlstates
    assert load.run.table().errors.item() == 0


def test_scripts_that_hang_at_the_end_of_a_timed_load_count_with_their_waiting_time(cluster, tmp_path):
    scripts = [tmp_path / "a.sql", tmp_path / "b.sql"]
    for script in scripts:
        script.write_text("SELECT pg_sleep(0.05 + 60 * :client_id)")
    # Without a think time, the users start together, so each takes a connection of its own.
    load = {"vus": 4, "duration_s": 0.5, "warmup_s": 0, "timeout_s": 2}
    run = labkit.load_test(cluster, ",".join(map(str, scripts)), **load)
    row, by_script = run.table().iloc[0], frames.scripts(run)
    assert row.errors == 3 == round((by_script.error_share * by_script.requests).sum())
    assert row.max_ms >= 1900
    assert by_script.p99_ms.max() > 1000


def test_timeouts_in_the_middle_of_a_load_count_as_latency_in_every_view(make_cluster, tmp_path):
    cluster = make_cluster(replicas=0)
    cluster.primary().sql("CREATE SEQUENCE calls; CREATE SEQUENCE other; GRANT ALL ON calls, other TO labkit_app")
    (tmp_path / "stalls.sql").write_text("SELECT pg_sleep(CASE nextval('calls') WHEN 10 THEN 60 ELSE 0.01 END)")
    (tmp_path / "fails.sql").write_text("SELECT 1 / (nextval('other') % 10 - 9)")
    scripts = f"{tmp_path / 'stalls.sql'},{tmp_path / 'fails.sql'}"
    run = labkit.load_test(cluster, scripts, vus=2, duration_s=3, warmup_s=0, timeout_s=1)
    row, requests, errors = run.table().iloc[0], run.requests(), frames.errors(run).set_index("sqlstate").requests
    timeouts = requests[(requests.outcome != "ok") & (requests.latency_ms >= 990)]
    assert len(timeouts) == row.errors - errors["22012"] > 0
    assert timeouts.second.min() + 1 < row.measured_s
    assert row.max_ms == pytest.approx(timeouts.latency_ms.max()) == frames.ecdf(run).latency_ms.max()
    total_ms = timeouts.latency_ms.sum() + requests.latency_ms[requests.outcome == "ok"].sum()
    assert row.mean_ms * (row.requests - errors["22012"]) == pytest.approx(total_ms)
    by_script = request_stats._tabulate_by_script(run).set_index("script")
    assert by_script.max_ms.max() == row.max_ms
    assert by_script.max_ms.idxmax().startswith("stalls")
    assert [(each.verdict, each.value) for each in labkit.expect(run, "max < 500 ms").rows] == [("broken", row.max_ms)]
    assert labkit.expect(run, "max < 30 s", "errors < 100 %").rows[0].verdict == "cannot tell"


def test_failed_nowait_is_no_timeout_and_adds_no_latency(make_cluster, tmp_path):
    cluster = make_cluster(replicas=0)
    cluster.primary().sql("CREATE TABLE seats AS SELECT 1 AS id; GRANT ALL ON seats TO labkit_app")
    script = tmp_path / "book.sql"
    script.write_text("BEGIN;\nSELECT id FROM seats FOR UPDATE NOWAIT;\nSELECT pg_sleep(0.1);\nCOMMIT;\n")
    run = labkit.load_test(cluster, str(script), vus=3, duration_s=1, warmup_s=0)
    row = run.table().iloc[0]
    assert frames.errors(run).set_index("sqlstate").requests["55P03"] > row.requests / 2
    assert row.p50_ms >= 100
    assert "timed out" not in str(run.answer)


def test_http_requests_that_hang_when_the_load_stops_are_recorded(scripted, tmp_path):
    paths = []

    def hang_after_twenty(connection: socket.socket, path: bytes) -> None:
        paths.append(path)
        if len(paths) <= 20:
            connection.sendall(answer(path))

    spec = load_on(scripted(hang_after_twenty).url, Echo(), tmp_path / "run", checked_share=0, users=2, timeout_s=60)
    ended = in_background(replace(spec, arrivals=ClosedLoop(5), duration_s=60, stop_file=tmp_path / "stop"))
    try:
        wait_until(lambda: len(paths) == 22, 30, "both connections to hang")
    finally:
        (tmp_path / "stop").touch()
    result, ops = ended()
    assert result.sqlstates == {DEADLINE_EXCEEDED: 5}
    assert (ops.latency_ns[ops.outcome != "ok"] >= 1e9).all()


def test_charts_draw_an_error_when_the_request_fails_not_when_it_was_sent(cluster):
    with serve_api() as server:
        requests = [labkit.http(server.url).get("/hang", name=name) for name in "ab"]
        run = labkit.load_test(cluster, requests, vus=4, timeout_s=1.2, duration_s=2, warmup_s=0)
    seconds, errors = run.per_second(), run.requests()
    assert list(seconds.failures_per_minute / 60) == pytest.approx([0, len(errors)])
    assert seconds.errors_per_minute[0] / 60 == pytest.approx((errors.second < 1).sum())
    name, count = next(errors.workload.value_counts().items())
    assert list(run.plot(["errors"], request=name).axes[0].lines[0].get_ydata()) == pytest.approx([0, count])
