"""A stall appears once in the summary and once in the table's notes. The runs are synthetic, with one user."""

import numpy as np
import pytest
from fixtures.run_records import a_load, a_server
from fixtures.synthetic_runs import SECOND, requests

import labkit
from labkit.results import layout
from labkit.results.schema.answer import STALL_TAG
from labkit.results.schema.events import ProbeFailed, ProbeRecovered, UserOperation
from labkit.results.store import RunStore

pytestmark = pytest.mark.slow

FAST = [0.01] * 500


def build_run(folder, latencies_s, pause_s=0, events=(), *, writes=False, **facts):
    parameters = {"workload": "get-user"}
    run = RunStore(folder).create("load-test", parameters, provider="embedded", nodes=[a_server("pg1", "primary")])
    latency_ns = (np.array(latencies_s) * SECOND).astype(np.int64)
    done_ns = np.cumsum(latency_ns + pause_s * SECOND)
    with run.open_table_writer("ops", f"{layout.block_prefix(0)}load") as ops:
        ops.write(requests(0, done_ns - latency_ns, latency_ns))
    (run.path / "events.jsonl").write_text("".join(f"{e.model_dump_json()}\n" for e in events), encoding="utf-8")
    run.update(blocks=[a_load(to_ns=int(done_ns[-1]), requests=len(done_ns), measured=len(done_ns), vus=1, **facts)])
    run.update(load_writes=writes)
    run.set_status("complete")
    return run


@pytest.mark.parametrize(
    ("latencies_s", "options", "expected"),
    [
        ([*FAST, 3, *FAST], {}, "stalled for 3.0 s"),
        ([*FAST, 3], {}, "stalled for 3.0 s"),
        ([*FAST, 2, *FAST, 3, *FAST], {}, "stalled 2 times, for up to 3.0 s"),
        ([*FAST, 3, *FAST], {"warm_until_ns": 6 * SECOND}, "stalled for 2.0 s"),
        ([*FAST, 3, *FAST], {"pause_s": 2}, "stalled for 3.0 s"),
    ],
)
def test_stall_is_given_once_and_leaves_the_run_valid(tmp_path, latencies_s, options, expected):
    run = build_run(tmp_path, latencies_s, **options)
    assert str(run.answer).count(expected) == str(labkit.tables.side_by_side(run)).count(expected) == 1
    assert not run.answer.problems


@pytest.mark.parametrize(
    ("latencies_s", "options"),
    [
        pytest.param([*FAST, 0.9, *FAST], {}, id="short"),
        pytest.param(FAST, {"pause_s": 2}, id="think time"),
        pytest.param([2] * 20, {}, id="slow query"),
        pytest.param([0.01, 0.01, 0.01, 2] * 20, {}, id="mix with a slow query"),
        pytest.param([3, *FAST], {"warm_until_ns": 4 * SECOND}, id="warm-up"),
        pytest.param([*FAST, 3, *FAST], {"suspended_ns": 3 * SECOND}, id="labkit suspended"),
    ],
)
def test_other_gaps_are_no_stall(tmp_path, latencies_s, options):
    assert STALL_TAG not in {warning.tag for warning in build_run(tmp_path, latencies_s, **options).answer.doubts}


@pytest.mark.parametrize("is_injected", [False, True])
def test_outage_is_not_repeated_as_a_stall(tmp_path, is_injected):
    freeze = UserOperation(what="freeze pg1", verb="freeze", targets=("pg1",), at_ns=5 * SECOND, t_ns=5 * SECOND)
    events = [
        *([freeze] if is_injected else []),
        ProbeFailed(node="pg1", probe="server", reason="no answer within 2 s", t_ns=8 * SECOND),
        ProbeRecovered(node="pg1", probe="server", t_ns=10 * SECOND),
    ]
    run = build_run(tmp_path, [*FAST, 4, *FAST], events=events)
    for text in (str(run.answer), str(labkit.tables.side_by_side(run))):
        assert text.count("for 4.0 s") == 1


def test_outage_at_another_time_does_not_hide_a_stall(tmp_path):
    events = [
        ProbeFailed(node="pg1", probe="server", reason="no answer within 2 s", t_ns=8 * SECOND),
        ProbeRecovered(node="pg1", probe="server", t_ns=10 * SECOND),
    ]
    run = build_run(tmp_path, [*FAST, 4, *FAST, 3, *FAST], events=events)
    for text in (str(run.answer), str(labkit.tables.side_by_side(run))):
        assert text.count("down for 4.0 s") == text.count("stalled for 3.0 s") == 1


@pytest.mark.parametrize(
    ("latencies_s", "is_reported"),
    [([*FAST, 3], False), ([*FAST, 3, *FAST], True), ([2, *FAST[:300], 3], True)],
    ids=["planned", "writes resumed", "another stall before the fault"],
)
def test_planned_end_of_a_write_load_is_no_warning(tmp_path, latencies_s, is_reported):
    events = [
        UserOperation(what=f"{verb} {node}", verb=verb, targets=(node,), at_ns=at_s * SECOND, t_ns=at_s * SECOND)
        for verb, node, at_s in [("disconnect", "pg2", 5), ("kill", "pg1", 8)]
    ]
    run = build_run(tmp_path, latencies_s, events=events, writes=True)
    assert (STALL_TAG in {warning.tag for warning in run.answer.doubts}) == is_reported
