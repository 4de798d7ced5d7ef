"""When an HTTP load opens its connections, and what it says about a server that limits them."""

import contextlib
import socket
import time

import psutil
import pytest
from fixtures.api_server import create_certificate, serve_api
from fixtures.calibration import ServerModel, serve

import labkit
from labkit.analysis.frames.observed_facts import list_run_facts
from labkit.errors import LoadError
from labkit.kit.http_arguments import build_api_workload
from labkit.kit.measuring import interleaved_time_slices
from labkit.kit.measuring.prepared_load import PreparedLoad
from labkit.loadgen.generator.arrivals import OpenLoop
from labkit.loadgen.generator.client_pools import build_connection_pools
from labkit.loadgen.generator.connections import BUSY
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.generator.transports import create_transport

pytestmark = pytest.mark.before_release


def get(port):
    return labkit.http(f"http://127.0.0.1:{port}").get("/")


@pytest.mark.parametrize(
    "load",
    [
        {"vus": 30, "think_s": 3},
        {"rate": 5, "arrival": "constant"},
        {"vus": 1, "stages": "0:0,0:2,5:0", "connections": 5},
        {"vus": 2, "connections": 20},
    ],
    ids=["pauses", "rate", "stages", "spare connections"],
)
def test_no_connection_waits_for_its_first_request(cluster, load):
    with serve(model := ServerModel(4, 0.004, keep_alive_s=0.1)) as port:
        run = labkit.load_test(cluster, get(port), duration_s=3, warmup_s=0, **load)
    assert run.passed, run.problem
    assert max(model.silent_s.values()) < 1.5  # A connection that is opened ahead stays silent for at least 2 s.


def test_backend_gets_no_connection_while_it_rests_between_turns(cluster, monkeypatch):
    monkeypatch.setattr(interleaved_time_slices, "MAX_TURNS", 3)
    model = ServerModel(4, 0.05, keep_alive_s=0.2)
    with serve(model) as port, serve(ServerModel(4, 0.05)) as other_port:
        run = labkit.load_test(cluster, {"resting": get(port), "other": get(other_port)}, vus=4, duration_s=1.5)
    accepted_ns = [at_s * 1e9 - run.epoch_ns for at_s in model.accepted_s.values()]
    rests = [(block, after) for block, after in zip(run.blocks, run.blocks[1:], strict=False) if block.arm == "other"]
    assert not any(block.from_ns < at_ns < after.from_ns for block, after in rests for at_ns in accepted_ns)
    assert sum(at_ns > run.blocks[1].from_ns for at_ns in accepted_ns) >= 4
    assert not any(block.sqlstates for block in run.blocks)


def test_resting_arm_closes_the_connections_that_the_backend_has_ended(cluster, monkeypatch):
    """gunicorn's sync worker waits up to 2 s for the client to close, and meanwhile serves nobody."""
    monkeypatch.setattr(interleaved_time_slices, "MAX_TURNS", 3)
    run_block, open_between_turns = PreparedLoad.run_block, []

    def run_and_count_connections(load, planned):
        block = run_block(load, planned)
        sockets = psutil.Process(load.generators.pids[0]).net_connections("tcp")
        open_between_turns.extend(each for each in sockets if each.raddr and each.raddr.port == server.server_port)
        return block

    monkeypatch.setattr(PreparedLoad, "run_block", run_and_count_connections)
    with serve_api() as server:
        server.responses["/"] = 200, b"", ["Connection: close"]
        request = labkit.http(server.url).get("/")
        run = labkit.load_test(cluster, {"a": request, "b": request}, vus=2, duration_s=1.5)
    assert all(block.batch is not None for block in run.blocks)
    assert open_between_turns == []


def test_request_needs_no_backoff_once_a_restarted_server_has_accepted_a_connection(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        workload, target = build_api_workload(get(address[1])), Target("api", "", 2)
        spec = LoadSpec(workload, (target,), OpenLoop(1), 1, 0, 1, 0, tmp_path / "ops" / "part")
        transport = create_transport(spec)
        (pool,) = build_connection_pools(spec, transport, poller := transport.provide_poller())
    by_fd = {}

    def connect(now_ns):
        pool.open_missing_connections(now_ns, by_fd)
        for fd, _ in poller.wait(5) if by_fd else ():
            pool.handle_event(by_fd[fd], by_fd)

    for second in range(8):
        connect(second * 10**9)
    assert pool.is_node_unreachable
    with socket.create_server(address), contextlib.closing(poller):
        connect(now_ns := 7_200_000_000)
        assert pool.open_count == 1
        pool.close_unused_connections(by_fd)
        connect(now_ns + 1)
        assert pool.open_count == 1
        pool.close_unused_connections(by_fd)


@pytest.mark.parametrize(
    ("uses_tls", "shards", "in_flight", "unused_s", "is_kept"),
    [
        pytest.param(True, 1, 0, 0.1, True, id="TLS"),
        pytest.param(True, 1, 1, 0.1, False, id="a request may need its thread"),
        pytest.param(True, 2, 0, 0.1, False, id="another shard may need its thread"),
        pytest.param(True, 1, 0, 2, False, id="for too long"),
        pytest.param(False, 1, 0, 0.1, False, id="no TLS"),
    ],
)
def test_new_tls_connection_waits_for_the_next_request(tmp_path, uses_tls, shards, in_flight, unused_s, is_kept):
    with serve_api(create_certificate(tmp_path) if uses_tls else None) as server:
        workload = build_api_workload(labkit.http(server.url, verify=False).get("/"))
        spec = LoadSpec(workload, (Target("api", "", 2),), OpenLoop(1), 1, 0, 1, 0, tmp_path / "ops" / "part")
        transport, by_fd = create_transport(spec), {}
        (pool,) = build_connection_pools(spec.split(shards)[0], transport, poller := transport.provide_poller())
        pool.finish_opening(by_fd)
        pool.waiting.extend([0] * (in_flight + 1))
        pool.open_missing_connections(time.monotonic_ns(), by_fd)
        deadline = time.monotonic() + 30
        while pool.connecting_count and time.monotonic() < deadline:
            for fd, _ in poller.wait(1):
                pool.handle_event(by_fd[fd], by_fd)
        assert pool.open_count == in_flight + 1
        pool.waiting.clear()  # Another connection has become free first, and has taken the request.
        if in_flight:
            pool.idle.pop().state = BUSY
        pool.open_due_connections(time.monotonic_ns() + int(unused_s * 1e9), by_fd)
        assert len(pool.idle) == is_kept
        for slot in pool.slots:
            slot.disconnect()
        poller.close()


def test_load_with_pauses_fails_before_its_start_if_it_cannot_connect(cluster, monkeypatch):
    run_block = PreparedLoad.run_block

    def stop_server_and_run(load, planned):
        server.shutdown()
        server.server_close()
        return run_block(load, planned)

    monkeypatch.setattr(PreparedLoad, "run_block", stop_server_and_run)
    with serve_api() as server, pytest.raises(LoadError, match="refused"):
        labkit.load_test(cluster, labkit.http(server.url).get("/"), vus=5, think_s=1, duration_s=1)


@pytest.mark.parametrize(
    ("weights", "is_named"),
    [({"/drop": 9, "/status/500": 1}, True), ({"/drop": 1, "/status/500": 9}, False), ({"/truncated": 1}, False)],
)
def test_limit_on_connections_is_named_if_resets_are_the_most_common_error(cluster, weights, is_named):
    with serve_api() as server:
        requests = [labkit.http(server.url).get(path, weight=weight) for path, weight in weights.items()]
        run = labkit.load_test(cluster, requests, vus=4, duration_s=1, warmup_s=0)
    assert not run.passed
    assert ["worker_connections" in fact.phrase for fact in list_run_facts(run)] == ([True] if is_named else [])
    assert ("worker_connections" in str(run)) == ("crashed" in str(run)) == is_named
    if is_named:  # After a lost connection, the users reconnect only at the next tick of 10 ms.
        assert run.blocks[0].resets <= 4 * 2 * 110
