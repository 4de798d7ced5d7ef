"""Which errors and outages of a load test an operation excuses, on synthetic runs of 20 s at 100 requests/s."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from fixtures.run_records import a_load, a_server
from fixtures.synthetic_runs import NODES, SECOND, requests

from labkit._internal.names import API
from labkit._internal.operation_fields import OperationFields, parse_description
from labkit.analysis import frames
from labkit.analysis.frames.node_outages import find_outages
from labkit.analysis.frames.node_roles import label_nodes
from labkit.results import layout
from labkit.results.schema.events import ProbeFailed, ProbeRecovered, UserOperation
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.slow

END_S = 20


def build_load_test(
    folder: Path,
    operations: dict[float, str],
    *,
    errors: Sequence[tuple[float, float, str]] = (),
    down: Sequence[tuple[str, float, float]] = (),
    moves: Sequence[tuple[float, str]] = (),
    is_legacy: bool = False,
) -> Run:
    """Write a load on the primary, pg1. Each operation takes 0.1 s.

    `errors` holds (from, to, SQLSTATE). `down` holds (node, from, to), as the sampler saw it. `moves` holds (time,
    node): requests are recorded for that node from then on. With `is_legacy`, only descriptions are stored.
    """
    nodes = [a_server("pg1", "primary"), a_server("pg2"), a_server("pg3")]
    run = RunStore(folder).create("load-test", {"sample_interval_s": 1}, provider="embedded", nodes=nodes)
    start_s = np.arange(100 * END_S) / 100
    states, codes, served = ["", *dict.fromkeys(state for *_, state in errors)], 0 * start_s, 0 * start_s
    for from_s, to_s, state in errors:
        codes[(start_s >= from_s) & (start_s < to_s)] = states.index(state)
    for from_s, node in moves:
        served[start_s >= from_s] = (*NODES, API).index(node)
    columns = {"sqlstate": (codes.astype(np.int32), states), "node": (served.astype(np.int32), (*NODES, API))}
    with run.open_table_writer("ops", f"{layout.block_prefix(0)}load") as ops:
        ops.write(requests(0, (start_s * SECOND).astype(np.int64), 1_000_000, codes > 0, **columns))
    events = [
        UserOperation(what=what, at_ns=int(at_s * SECOND), t_ns=int((at_s + 0.1) * SECOND))
        for at_s, what in operations.items()
    ]
    probes = [ProbeFailed(node=node, probe="server", reason="refused", t_ns=int(s * SECOND)) for node, s, _ in down]
    recoveries = [ProbeRecovered(node=node, probe="server", t_ns=int(s * SECOND)) for node, _, s in down if s < END_S]
    omitted = set(OperationFields._fields) if is_legacy else None
    lines = [
        event.model_dump_json(exclude=omitted)
        for event in sorted([*events, *probes, *recoveries], key=lambda e: e.t_ns)
    ]
    (run.path / "events.jsonl").write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    sqlstates = Counter(states[int(code)] for code in codes if code)
    block = a_load(workload="insert", to_ns=END_S * SECOND, requests=len(codes), sqlstates=sqlstates)
    run.update(blocks=[block.with_changes(problems={state: f"pg1: error {state}" for state in sqlstates})])
    run.set_status("complete")
    return run


@pytest.mark.parametrize(
    ("operations", "sqlstate", "is_excused"),
    [
        ({5: "kill pg1"}, "08001", True),
        ({5: "kill pg1"}, "22012", False),
        ({5: "kill pg2"}, "08001", False),
        ({15: "kill pg1"}, "08001", False),
        ({1: "kill pg1", 2: "start pg1"}, "08001", False),
        ({5: "freeze pg1", 12: "resume pg1"}, "LK001", True),
        ({5: "configure pg1 work_mem=6MB"}, "22012", False),
        ({5: "configure pg1 work_mem=6MB"}, "57014", False),
        ({5: "configure pg1 work_mem=6MB, statement_timeout=1ms"}, "57014", True),
        ({5: "configure pg2 statement_timeout=1ms"}, "57014", False),
        ({5: "limit pg1 to 0.1 CPU"}, "LK002", True),
        ({1: "limit pg1 to 0.1 CPU", 2: "lift the CPU limit of pg1"}, "LK002", False),
        ({5: "partition pg2"}, "LK001", False),
        ({1: "synchronous async", 5: "delay pg2 500 ms"}, "LK001", False),
        ({1: "synchronous ANY 2", 5: "partition pg2"}, "LK001", True),
        ({5: "disconnect pg2"}, "LK001", False),
        ({1: "synchronous ANY 2", 5: "disconnect pg2"}, "LK001", True),
        ({5: "switchover"}, "25006", True),
        ({5: "switchover"}, "08006", False),
        ({5: "heal"}, "08006", False),
    ],
)
@pytest.mark.parametrize("is_legacy", [False, True])
def test_operation_excuses_only_the_errors_that_it_can_cause(
    tmp_path: Path, operations: dict[float, str], sqlstate: str, is_excused: bool, is_legacy: bool
) -> None:
    run = build_load_test(tmp_path, operations, errors=[(10, 12, sqlstate)], is_legacy=is_legacy)
    assert len(frames.validity(run)) == (0 if is_excused else 1)


@pytest.mark.parametrize(
    ("operations", "node", "sqlstate", "is_excused", "was_excused"),
    [
        ({5: "kill backend"}, "pg1", "08001", False, True),
        ({1: "synchronous ANY 1", 5: "stop backend"}, "pg1", "08006", False, True),
        ({1: "kill pg1", 2: "start backend"}, "pg1", "08001", True, False),
        ({1: "kill backend", 2: "start cache"}, API, "08001", True, False),
        ({1: "kill backend", 2: "start backend"}, API, "08001", False, False),
    ],
)
def test_operation_on_a_container_concerns_no_node_but_stored_runs_keep_their_verdicts(
    tmp_path: Path, operations: dict[float, str], node: str, sqlstate: str, is_excused: bool, was_excused: bool
) -> None:
    for is_legacy, expected in (False, is_excused), (True, was_excused):
        run = build_load_test(tmp_path, operations, errors=[(10, 12, sqlstate)], moves=[(0, node)], is_legacy=is_legacy)
        assert (not frames.validity(run)) == expected


@pytest.mark.parametrize(
    ("what", "fields"),
    [
        ("kill db-primary", ("kill", ("db-primary",), {})),
        ("heal", ("heal", (), {})),
        ("undo failover", ("undo", (), {})),
        ("limit pg1 to 0.5 CPU", ("limit", ("pg1",), {"cpus": "0.5"})),
        ("lift the CPU limit of pg1", ("lift", ("pg1",), {})),
        ("delay pg2 0 ms", ("delay", ("pg2",), {"delay_ms": "0"})),
        ("synchronous ANY 1", ("synchronous", (), {"mode": "ANY 1"})),
        ("configure pg1 jit=on, search_path", ("configure", ("pg1",), {"jit": "on", "search_path": None})),
    ],
)
def test_stored_description_gives_the_fields_that_render_it(what: str, fields: OperationFields) -> None:
    assert parse_description(what) == fields
    assert OperationFields(*fields).describe() == what


@pytest.mark.parametrize("sqlstate", ["LK200", "LK302", "LK400", "LK503"])
@pytest.mark.parametrize(("kill_s", "is_excused"), [(5, True), (15, False)])
def test_kill_excuses_any_later_status_of_an_api(tmp_path: Path, sqlstate: str, kill_s: int, is_excused: bool) -> None:
    run = build_load_test(tmp_path, {kill_s: "kill pg1"}, errors=[(10, 12, sqlstate)], moves=[(0, API)])
    assert (not frames.validity(run)) == is_excused


@pytest.mark.parametrize(("sqlstate", "is_excused"), [("LK401", False), ("LK500", True)])
def test_finished_switchover_excuses_only_server_errors_of_an_api(tmp_path, sqlstate, is_excused):
    run = build_load_test(tmp_path, {2: "switchover to pg2"}, errors=[(10, 12, sqlstate)], moves=[(0, API)])
    assert (not frames.validity(run)) == is_excused


def test_error_rate_and_quoted_error_leave_out_the_excused_requests(tmp_path: Path) -> None:
    run = build_load_test(tmp_path, {10: "kill pg1"}, errors=[(1, 1.15, "22012"), (10, END_S, "08001")])
    (problem,) = frames.validity(run)
    assert "1.5 %" in problem  # 15 of the 1,000 requests before the kill
    assert "22012" in problem


def test_failover_outage_ends_at_the_new_primary_whose_crash_is_unplanned(tmp_path: Path) -> None:
    """Earlier releases recorded the refused requests for the replica that was tried last, as here."""
    run = build_load_test(
        tmp_path,
        {5: "kill pg1", 6: "failover"},
        errors=[(5, 7, "08001"), (8, END_S, "08001")],
        down=[("pg1", 5.5, END_S), ("pg2", 8.5, END_S)],
        moves=[(5, "pg3"), (7, "pg2"), (8, "pg3")],
    )
    failover, crash = find_outages(run)
    assert (failover.node, failover.successor, failover.is_injected) == ("pg1", "pg2", True)
    assert failover.down_s == pytest.approx(2.01)
    assert (crash.node, crash.is_injected) == ("pg2", False)
    assert (crash.down_s, crash.load_s) == pytest.approx((12, 13), abs=0.02)


@pytest.mark.parametrize(
    ("operations", "errors", "down", "expected"),
    [
        pytest.param({5: "configure pg1 x=1"}, (5, 5.5), [("pg1", 5.5, 6.5)], {"pg1": True}, id="restart"),
        pytest.param({5: "configure pg1 x=1"}, (5.3, 6), [("pg1", 5.5, 6.5)], {"pg1": False}, id="crash soon after"),
        pytest.param({5: "configure pg1 x=1"}, (5.1, 20), [("pg1", 5.5, 20)], {"pg1": False}, id="crash at once"),
        pytest.param({9: "failover"}, (5, 20), [("pg1", 5.5, 20)], {"pg1": False}, id="crash, then failover"),
        pytest.param(
            {5: "kill pg1", 6: "failover"},
            (5, 20),
            [("pg1", 5.5, 20), ("pg2", 6.5, 20)],
            {"pg1": True, "pg2": False},
            id="the new primary crashes before its first response",
        ),
    ],
)
def test_operation_excuses_only_the_outages_that_it_can_cause(
    tmp_path: Path,
    operations: dict[float, str],
    errors: tuple[float, float],
    down: list[tuple[str, float, float]],
    expected: dict[str, bool],
) -> None:
    run = build_load_test(tmp_path, operations, errors=[(*errors, "08001")], down=down)
    assert {outage.node: outage.is_injected for outage in find_outages(run)} == expected


def test_each_switchover_has_its_own_outage_even_if_the_sampler_missed_it(tmp_path: Path) -> None:
    errors, moves = [(5, 5.5, "08001"), (10, 11, "08001")], [(5.5, "pg2"), (11, "pg1")]
    run = build_load_test(tmp_path, {5: "switchover", 10: "switchover"}, errors=errors, moves=moves)
    outages = [(outage.node, outage.successor, round(outage.down_s, 2)) for outage in find_outages(run)]
    assert outages == [("pg1", "pg2", 0.51), ("pg2", "pg1", 1.01)]
    assert frames.validity(run) == []


def test_roles_of_two_runs_are_not_shown_as_one_sequence() -> None:
    steady = pd.DataFrame({"node": "pg2", "role": ["replica", "replica"]})
    promoted = pd.DataFrame({"node": "pg2", "role": ["replica", "primary", "primary"]})
    assert label_nodes([promoted, promoted]) == {"pg2": "pg2 (replica → primary)"}
    assert label_nodes([promoted, steady]) == {"pg2": "pg2 (replica → primary; replica)"}
