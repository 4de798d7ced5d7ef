"""Short reads bypass libpq. Any other server response is recorded exactly as it would be with libpq."""

import contextlib
from dataclasses import replace
from pathlib import Path

import pytest
from fixtures.direct_path import by_libpq, endings, first_requests, splitting_relay
from fixtures.loads import DATA, a_spec, drive
from fixtures.optional_programs import needs
from psycopg import pq

from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.loadgen.generator import records, wire_protocol
from labkit.loadgen.generator.arrivals import Arrivals, ClosedLoop, OpenLoop
from labkit.loadgen.generator.client_pools import build_connection_pools
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.generator.transports import create_transport
from labkit.loadgen.routing.balancers import balancer
from labkit.loadgen.workloads.get_user import GetUserWorkload
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.workload import ScriptWorkload

REQUESTS = 300

pytestmark = pytest.mark.usefixtures("fallbacks")


def odd_spec(conninfo: str, first: int, last: int, when: Arrivals, folder: Path) -> LoadSpec:
    script = parse_script(f"\\set n random({first}, {last})\nSELECT odd(:n);\n-- expect rows>0\n", "odd.sql")
    script = replace(script, steps=(script.steps[0], replace(script.steps[1], binary=True)))
    load = ScriptWorkload("odd", (script,), (1,), session_statements=("LISTEN news",))
    return a_spec(load, [Target("pg1", conninfo, 1)], when, folder, duration_s=60, timeout_s=30)


@pytest.mark.parametrize("when", [ClosedLoop(3), OpenLoop(1000)], ids=["closed", "open"])
def test_errors_notices_and_large_results_have_the_same_outcome_as_with_libpq(
    odd: Node, tmp_path: Path, fallbacks: list[int], when: Arrivals
) -> None:
    spec = odd_spec(odd.conninfo("app"), -5, 7, when, tmp_path / "run")
    expected, libpq_ops = by_libpq(spec, REQUESTS)
    assert not fallbacks
    result, ops = first_requests(spec, REQUESTS)
    assert endings(ops) == endings(libpq_ops)
    assert set(ops["sqlstate"]) == {"", "22012", records.SQLSTATE_WRONG_RESPONSE}
    assert all(
        result.problems[state] == expected.problems[state] for state in ("22012", records.SQLSTATE_WRONG_RESPONSE)
    )
    assert set(ops["rows"]) == {0, 1, 2, 100}
    assert REQUESTS / 3 < len(fallbacks) < 0.65 * result.requests  # 6 kinds of 13


def test_backend_terminated_during_a_request_is_reported_as_with_libpq(odd: Node, tmp_path: Path) -> None:
    spec = odd_spec(odd.conninfo("app"), 7, 8, ClosedLoop(1), tmp_path / "run")
    (_, libpq_ops), (result, ops) = by_libpq(spec, 8), first_requests(spec, 8)
    assert endings(ops) == endings(libpq_ops)
    assert "administrator command" in result.problems[records.CONNECTION_LOST]


def test_timed_out_read_is_cancelled_on_the_server(odd: Node, tmp_path: Path, fallbacks: list[int]) -> None:
    spec = replace(odd_spec(odd.conninfo("app"), 9, 9, ClosedLoop(1), tmp_path / "run"), timeout_s=0.3, duration_s=0.1)
    result, _ = drive(spec)
    assert result.sqlstates.keys() == {records.DEADLINE_EXCEEDED}
    assert fallbacks
    with odd.session() as connection:
        sleeping = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        wait_until(lambda: not connection.execute(sleeping).rowcount, 20, "the statement to be cancelled")


def test_response_split_at_any_byte_is_parsed_correctly(odd: Node, tmp_path: Path, fallbacks: list[int]) -> None:
    with splitting_relay(odd) as conninfo:
        result, ops = first_requests(odd_spec(conninfo, 0, 0, ClosedLoop(1), tmp_path / "run"), REQUESTS)
    assert (result.sqlstates, set(ops["rows"])) == ({}, {1})
    assert fallbacks


def test_wrong_row_is_detected_among_many_correct_responses(load: LoadSpec, fallbacks: list[int]) -> None:
    class Mistaken(GetUserWorkload):
        statement = (
            "SELECT CASE WHEN $1 < 'f0000000-0000-0000-0000-000000000000'::uuid THEN $1 ELSE gen_random_uuid() END"
        )
        list_expected_keys = GetUserWorkload.list_expected_keys

    result, ops = first_requests(replace(load, workload=Mistaken(DATA), duration_s=60), 2000)
    assert result.sqlstates.keys() == {records.SQLSTATE_WRONG_RESPONSE}
    assert (ops["outcome"] != "ok").mean() == pytest.approx(1 / 16, abs=0.025)
    assert not fallbacks


@pytest.mark.parametrize(("rate", "scripts", "used"), [(1000, 1, 32), (200, 1, 12), (200, 3, 4), (5, 1, 1)])
def test_open_loop_scripts_rotate_over_only_the_warmed_up_connections(
    tmp_path: Path, rate: int, scripts: int, used: int
) -> None:
    load = ScriptWorkload("own", (parse_script("SELECT 1;", "own.sql"),) * scripts, (1,) * scripts)
    spec = a_spec(load, [Target("pg1", "", 32)], OpenLoop(rate), tmp_path, warmup_s=0.5)
    transport = create_transport(spec)
    with contextlib.closing(transport.provide_poller()) as poller:
        (pool,) = build_connection_pools(spec, transport, poller)
    pool.idle.extend(pool.slots)
    asked = set()
    for _ in range(100):
        asked.add(slot := pool.idle.pop())
        pool.idle.append(slot)
    assert len(asked) == used
    assert {pool.idle.pop() for _ in pool.slots} == set(pool.slots)


@needs("pgbouncer")
def test_all_requests_succeed_through_pgbouncer(load: LoadSpec, seeded: Cluster, tmp_path: Path) -> None:
    with balancer("pgbouncer").start(seeded, tmp_path, "session") as running:
        result, ops = first_requests(replace(load, targets=(Target("pool", running.read(), 4),), duration_s=60), 1000)
    assert (result.sqlstates, set(ops["rows"])) == ({}, {1})


@pytest.mark.parametrize("formats", [None, [1, 1]])
def test_request_bytes_match_those_sent_by_libpq(odd: Node, formats: list[int] | None) -> None:
    statement = wire_protocol.PreparedStatement(b"100%b", formats, 1)
    requests = [[b"%" * 37, b""], [b"a", b"%b"]] if formats else [None, [b"1"], [b"12", b"3", b"4"]]
    for some in [requests, *([each] for each in requests)]:
        for values, message in zip(some, statement.encode_messages(some), strict=True):
            pgconn = pq.PGconn.connect(odd.conninfo("app").encode())
            with wire_protocol._fake_server(pgconn.socket) as server:
                pgconn.send_query_prepared(statement.name, values, formats, 1)
                assert server.recv(4096) == message
            pgconn.finish()
    assert statement.encode_messages([[b"x" * 2000, b""]]) == [b""]
