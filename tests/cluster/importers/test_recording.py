"""`labkit.record`: samples of a real cluster, with the requests from another tool's log on the same time axis."""

import datetime as dt
import json
import subprocess
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from fixtures.figure_checks import check_request_plots_match_table

import labkit
from labkit.clusters.cluster import Cluster
from labkit.errors import BadInput
from labkit.results.schema.events import UserOperation
from tests.fixtures.clusters import MakeCluster

_K6_SCRIPT = """
import http from 'k6/http';
import { sleep } from 'k6';
export const options = { vus: 1, iterations: 50 };
export default function () {
  http.get(`${__ENV.URL}/get`, { tags: { name: 'get' } });
  http.get(`${__ENV.URL}/missing`, { tags: { name: 'missing' } });
  sleep(0.05);
}
"""
_JTL_HEADER = "timeStamp,elapsed,label,responseCode,success\n"


@pytest.mark.needs("k6")
def test_k6_requests_and_samples_agree_in_time(cluster: Cluster, tmp_path: Path) -> None:
    """The server begins to fail requests when it opens a transaction, which the sampler sees."""
    served: list[str] = []
    with cluster.primary().session() as session:

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                served.append(self.path)
                if len(served) == 21:
                    session.execute("BEGIN")
                self.send_response(404 if self.path == "/missing" and len(served) > 21 else 200)
                self.end_headers()

        server = HTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        (tmp_path / "test.js").write_text(_K6_SCRIPT)
        command = ["k6", "run", "--quiet", "--no-usage-report", "--address=", "-e", f"URL={url}", "test.js"]
        try:
            with labkit.record(cluster, log=tmp_path / "k6.json", sample_interval_s=0.2) as recording:
                time.sleep(1.5)  # An axis that began with the recording for samples only would be off by this much.
                subprocess.run([*command, "--out", "json=k6.json"], cwd=tmp_path, check=True, capture_output=True)
        finally:
            server.shutdown()
            server.server_close()
    run = recording.run
    table = run.table().set_index("workload")
    assert table["requests"].to_dict() == {"get": served.count("/get"), "missing": served.count("/missing")}
    assert table["errors"].to_dict() == {"get": 0, "missing": served[21:].count("/missing")}
    first_error_s = run.requests().query("outcome != 'ok'")["second"].min()
    samples = labkit.frames.resources(run).query("node == 'pg1' and metric == 'connections_idle_in_transaction'")
    last_without_s, first_with_s = (
        samples.query("value == 0")["second"].max(),
        samples.query("value > 0")["second"].min(),
    )
    assert last_without_s - 0.5 < first_error_s < first_with_s + 0.5
    assert all(axes.lines for axes in run.plot(["throughput", "latency", "cpu", "memory"]).axes)


def _format_jtl(ends_s: list[float]) -> str:
    return _JTL_HEADER + "".join(f"{end * 1e3 - 20:.0f},20,read {n % 2},200,true\n" for n, end in enumerate(ends_s))


def _format_jtl_in_local_time(ends_s: list[float]) -> str:
    dates = (f"{dt.datetime.fromtimestamp(end - 0.02):%Y/%m/%d %H:%M:%S.%f}"[:-3] for end in ends_s)
    return _JTL_HEADER + "".join(f"{date},20,read {n % 2},200,true\n" for n, date in enumerate(dates))


def _format_xml(ends_s: list[float]) -> str:
    rows = (f'<sample ts="{end * 1e3 - 20:.0f}" t="20" lb="read {n % 2}" s="true"/>' for n, end in enumerate(ends_s))
    return "\n".join(['<?xml version="1.0"?>', "<testResults>", *rows, "</testResults>"])


def _format_k6_csv(ends_s: list[float]) -> str:
    rows = (f"http_req_duration,{end * 1e3:.0f},20,true,read {n % 2}\n" for n, end in enumerate(ends_s))
    return "metric_name,timestamp,metric_value,expected_response,name\n" + "".join(rows)


def _format_pgbench(ends_s: list[float]) -> str:
    return "".join(f"0 {n + 1} 20000 {n % 2} {int(end)} {int(end % 1 * 1e6)}\n" for n, end in enumerate(ends_s))


@pytest.mark.parametrize(
    "format_log",
    [
        _format_jtl_in_local_time,
        *(
            pytest.param(other, marks=pytest.mark.before_release)
            for other in (_format_jtl, _format_xml, _format_k6_csv, _format_pgbench)
        ),
    ],
)
def test_only_requests_within_the_recording_count(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, format_log: Callable[[list[float]], str]
) -> None:
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "MSK-3")
            time.tzset()
            recording = labkit.record(cluster, log=tmp_path / "log").start()
            start_s = time.time()
            time.sleep(0.5)
            earlier_test = [start_s - 20 + n / 100 for n in range(100)]
            file = tmp_path / ("log.4242" if format_log is _format_pgbench else "log")
            file.write_text(format_log([*earlier_test, *(start_s + 0.1 + n / 100 for n in range(39))]))
            run = recording.stop()
    finally:
        time.tzset()
    assert run.passed, run.problem
    assert run.table()["requests"].tolist() == [20, 19]
    assert run.table()["requests_per_s"].sum() == pytest.approx(39 / 0.4, rel=0.01)
    first_ns = (start_s + 0.08 - dt.datetime.fromisoformat(run.record.epoch.utc).timestamp()) * 1e9
    assert run.blocks[0].measured_span_ns[0] == pytest.approx(first_ns, abs=0.5e9)
    assert not run.blocks[0].doubts
    check_request_plots_match_table(run)


@pytest.mark.before_release
@pytest.mark.parametrize("text", [None, "no log\n", _format_jtl([1.7e9, 1.7e9 + 1])])
def test_samples_are_kept_if_the_log_is_unusable(
    cluster: Cluster, tmp_path: Path, caplog: pytest.LogCaptureFixture, text: str | None
) -> None:
    if text:
        (tmp_path / "a.jtl").write_text(text)
    with labkit.record(cluster, log=tmp_path / "a.jtl") as recording:
        time.sleep(0.1)
    assert "a.jtl" in caplog.text
    assert "a.jtl" in recording.run.problem
    assert recording.run.resources()["memory_bytes"].gt(0).all()


def test_recording_without_a_log_has_operations_plots_and_a_report(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    with labkit.record(cluster, sample_interval_s=0.2, label="by hand") as recording:
        time.sleep(0.5)
        cluster.node("pg2").kill()
        time.sleep(0.5)
    run = labkit.open_run("by hand")
    assert run.id == recording.run.id
    assert run.passed, run.problem
    assert [event.what for event in run._events_of(UserOperation)] == ["kill pg2"]
    assert run.table()["requests_per_s"].isna().all()
    throughput, cpu = run.plot(["throughput", "cpu"]).axes
    assert [line.get_gid() for line in throughput.lines] == ["fault"]
    assert "pg1" in [line.get_label() for line in cpu.lines]
    assert "kill pg2" in run.report().read_text()
    assert json.loads(next(run.path.rglob("summary.json")).read_text())["valid"]


@pytest.mark.before_release
def test_an_error_in_the_block_keeps_the_requests(cluster: Cluster, tmp_path: Path) -> None:
    recording = labkit.record(cluster, log=tmp_path / "a.jtl")

    def fail_after_two_requests() -> None:
        with recording:
            time.sleep(0.1)
            (tmp_path / "a.jtl").write_text(_format_jtl([time.time() - 0.05, time.time()]))
            raise subprocess.CalledProcessError(99, "k6")

    with pytest.raises(subprocess.CalledProcessError):
        fail_after_two_requests()
    assert recording.run.status == "failed"
    assert recording.run.table()["requests"].sum() == 2


def test_invalid_arguments_are_reported_together(cluster: Cluster) -> None:
    with pytest.raises(BadInput) as refusal:
        labkit.record(cluster, log=5, sample_interval_s=0)  # type: ignore[arg-type]
    assert len(refusal.value.problems) == 2


@pytest.mark.before_release
def test_urls_with_ids_share_a_row(cluster: Cluster, tmp_path: Path) -> None:
    with labkit.record(cluster, log=tmp_path / "k6.csv") as recording:
        start_ms = time.time() * 1e3
        time.sleep(0.2)
        names = [*(f"http://api/user/{n}" for n in range(50)), *(f"rare {n}" for n in range(40))]
        rows = (f"http_req_duration,{start_ms + n:.0f},1,{name}\n" for n, name in enumerate(names))
        (tmp_path / "k6.csv").write_text("metric_name,timestamp,metric_value,name\n" + "".join(rows))
    requests = recording.run.table().set_index("workload")["requests"]
    assert (len(requests), requests.sum(), requests["http://api/user/{id}"]) == (30, 90, 50)
    assert recording.run.report().exists()
