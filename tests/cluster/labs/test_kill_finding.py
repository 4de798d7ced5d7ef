"""What labs 2 and 4 conclude from a kill that did not go as the lab plans it."""

import contextlib
import itertools
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from fixtures.api_server import serve_api

import labkit
from labkit.labs import kill_finding
from labkit.labs.control_experiment import ControlExperiment
from labkit.labs.lab_job import LabJob
from labkit.labs.lab_parameters import FailoverLab
from labkit.labs.own_stack.kill_chart import plot_acknowledged_writes
from labkit.labs.own_stack.kill_plan import order_replicas

pytestmark = pytest.mark.usefixtures("lab_data")


@pytest.fixture(scope="module")
def cascade_kill(lab_data):
    """Yield the cluster, the write load and the audit of a kill with ANY 1, after which the stale pg3 was promoted."""
    del lab_data
    with labkit.cluster(replicas=2) as cluster:
        old, (upstream, cascaded) = cluster.primary(), cluster.replicas()
        cascaded.repoint(upstream)
        replicas = order_replicas(cluster)
        assert replicas == [cascaded, upstream]
        cluster.synchronous("ANY", 1)
        label = kill_finding.label_kill(cluster.name, "ANY 1")
        with labkit.background_load(cluster, "insert", vus=2, think_s=0.02, label=label) as writes:
            for replica in replicas:
                writes.wait_for_acknowledged()
                replica.disconnect()
            time.sleep(1)
            old.kill()
        cascaded.sql("SELECT pg_promote()")
        yield cluster, writes.run, labkit.audit(writes.run, on=cascaded)


def test_quorum_commits_until_the_last_replica_of_a_cascade_is_disconnected(cascade_kill):
    _, run, _ = cascade_kill
    assert kill_finding.judge_isolated_commits(run, "ANY 1") == "stopped"


def test_citation_of_a_quorum_that_lost_rows_names_the_stale_replica_as_the_cause(cascade_kill):
    cluster, _, audit = cascade_kill
    assert audit.lost > 0
    citation = kill_finding.cite_other_mode(cluster.name, "async")
    assert f"stale replica promoted, synchronous replication (`ANY 1`) lost {audit.lost:,} of" in citation


def test_finding_skips_empty_details(cascade_kill, capsys):
    cluster, run, audit = cascade_kill
    job = LabJob(("embedded", cluster.name), FailoverLab(), {})
    job.show_losses(run, audit, ControlExperiment("async"), ["First.", None, "", "Second."])
    assert "First. Second." in capsys.readouterr().out


def test_commits_did_not_stop_if_a_backend_acknowledged_them_after_its_timeout():
    with labkit.cluster(replicas=1) as cluster, serve_api() as backend:
        old, responds = cluster.primary(), backend.stopping
        responds.set()
        with labkit.background_load(cluster, labkit.http(backend.url).post("/hang"), vus=2, think_s=0.01) as writes:
            writes.wait_for_acknowledged()
            responds.clear()
            cluster.replicas()[0].disconnect()
            time.sleep(2)
            responds.set()  # ends the two waiting requests, and no later one
            responds.clear()
            time.sleep(0.3)
            old.kill()
            time.sleep(0.3)
            responds.set()
    assert kill_finding.find_isolation_s(writes.run)
    assert kill_finding.judge_isolated_commits(writes.run, "ANY 1") == ""


@contextlib.contextmanager
def serve_errors_with_status_200(is_failing):
    """Yield a registration whose response has a key, or an error once the event `is_failing` is set."""
    ids = itertools.count()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            time.sleep(0.02 if is_failing.is_set() else 0.05)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"error": "no primary"} if is_failing.is_set() else {"id": next(ids)}).encode())

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield labkit.http(f"http://127.0.0.1:{server.server_port}").post("/register", key="id")
        finally:
            server.shutdown()


def test_errors_with_status_200_are_no_commits_in_the_finding_or_the_chart():
    is_failing = threading.Event()
    with labkit.cluster(replicas=1) as cluster, serve_errors_with_status_200(is_failing) as register:
        old = cluster.primary()
        with labkit.background_load(cluster, register, vus=2) as writes:
            writes.wait_for_acknowledged(40)
            is_failing.set()
            cluster.replicas()[0].disconnect()
            time.sleep(1)
            old.kill()
            time.sleep(2)
    assert kill_finding.judge_isolated_commits(writes.run, "ANY 1") == "stopped"
    assert kill_finding.judge_isolated_commits(writes.run, "async") == ""

    _, kill_s = kill_finding.find_isolation_s(writes.run)
    plots = plot_acknowledged_writes(writes.run, "ANY 1").axes
    (seconds, acknowledged), (_, errors) = (plot.lines[0].get_data() for plot in plots)
    assert acknowledged[0] > 0 == acknowledged[seconds > kill_s].max()
    width_s, requests = 2 * seconds[0], writes.run.requests()
    responses = (requests["second"] + requests["latency_ms"] / 1000 <= width_s * len(seconds)).sum()
    # At the end of the chart, each of the two users has a request in flight.
    assert round((acknowledged + errors).sum() * width_s) == pytest.approx(responses, abs=2)
    assert errors.max() < plots[1].get_ylim()[1]
