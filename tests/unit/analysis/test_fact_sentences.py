"""Which errors of a stored log become a fact, and the warning about disturbed turns under the CPU quota."""

import pytest
from fixtures.run_records import a_host_cpu
from fixtures.synthetic_runs import ARMS

import labkit
from labkit._internal.number_formatting import format_number
from labkit.analysis.frames.observed_facts import list_run_facts
from labkit.analysis.summaries.html import render_warnings
from labkit.kit.backend.failed_requests import has_wrong_requests
from labkit.results import json_files, layout
from labkit.results.schema import SEPARATE_TURNS, InterleavedResult
from labkit.results.schema.run_record import ContainerExit

pytestmark = pytest.mark.slow
QUIET = a_host_cpu(cores=4, servers={"pg1": 1.0}, generator=0.5, lab=0.0, others=0.0, idle=2.5, stolen=0.0)


@pytest.fixture
def run(make_run):
    return make_run(workloads=("get-user",), arms=ARMS[:1], host_cpu=QUIET, rounds=1, block_s=1.0, rate=200.0, vus=8)


def add_errors(run, sqlstates, messages, level="ERROR"):
    run.update(blocks=[block.with_changes(sqlstates=sqlstates) for block in run.blocks])
    entry = {"t_ns": run.blocks[0].to_ns, "node": "pg1", "level": level}
    json_files.append_json_lines(run.path / layout.SERVER_LOG, [entry | {"message": text} for text in messages])
    return labkit.open_run(run.path)


def test_errors_that_differ_in_values_count_as_one_and_are_escaped(run):
    messages = [f'<b>bad</b>\x1b user {n}: "x{n}" at character {n}\nSTATEMENT:  private' for n in range(30)]
    messages += ['relation "a" does not exist', 'relation "b" does not exist'] * 20
    failed = add_errors(run, {"22P02": 50}, [*messages, *["canceling statement due to user request"] * 40])
    assert "“<b>bad</b> user …: …” 30 times on pg1" in failed.answer.doubts[0].phrase
    assert "<b>" not in render_warnings(failed.answer)[0]


@pytest.mark.parametrize(
    ("sqlstates", "logged", "explains"),
    [
        ({"LK500": 50}, 50, [True]),
        ({"LK500": 50}, 1, []),
        ({"LK500": 50}, 500, []),
        ({"57014": 50}, 50, [False]),
        ({"LK500": 1}, 50, []),
    ],
)
def test_error_explains_only_as_many_hard_failures(run, sqlstates, logged, explains):
    facts = list_run_facts(add_errors(run, sqlstates, ["word " * 500] * logged))
    assert [fact.explains_failures for fact in facts] == explains
    assert all(len(fact.phrase) < 200 for fact in facts)


def test_error_that_coincides_with_the_failures_is_preferred_to_a_more_frequent_one(make_run):
    failures = {("get-user", ARMS[0]): 50}  # all in the first 0.3 s
    run = make_run(workloads=("get-user",), arms=ARMS[:1], rounds=1, block_s=2.0, rate=200.0, vus=8, failures=failures)
    run = add_errors(run, {"57P01": 50}, ['role "root" does not exist'] * 60)
    assert not list_run_facts(run)
    starts_ns = run.table("ops").query("outcome != 'ok'")["start_ns"].tolist()
    entry = {"node": "pg1", "level": "ERROR", "message": "deadlock"}
    json_files.append_json_lines(run.path / layout.SERVER_LOG, [entry | {"t_ns": t_ns} for t_ns in starts_ns])
    (fact,) = list_run_facts(labkit.open_run(run.path))
    assert "“deadlock” 50 times" in fact.phrase
    assert fact.explains_failures


def test_several_errors_together_explain_the_failures_and_the_most_frequent_is_named(run):
    messages = [f'relation "{name}" does not exist' for name in "a" * 20 + "b" * 15 + "c" * 15]
    (fact,) = list_run_facts(add_errors(run, {"LK500": 50}, messages))
    assert '“relation "a" does not exist” 20 times' in fact.phrase
    assert fact.explains_failures


def test_lack_of_connection_slots_is_stated_even_if_it_explains_few_failures(run):
    (fact,) = list_run_facts(add_errors(run, {"LK500": 50}, ["sorry, too many clients already"], level="FATAL"))
    assert not fact.explains_failures


@pytest.mark.parametrize(("refusals", "is_wrong"), [(0, True), (5, True), (50, False)])
def test_status_400_is_overload_if_as_many_connections_were_refused(make_run, refusals, is_wrong):
    failed = {"failures": {("get-user", ARMS[0]): 50}, "sqlstate": "LK400"}
    run = make_run(workloads=("get-user",), arms=ARMS[:1], rounds=1, block_s=1.0, rate=200.0, vus=8, **failed)
    run = add_errors(run, {"LK400": 50}, ["sorry, too many clients already"] * refusals, level="FATAL")
    assert has_wrong_requests(run) == is_wrong


@pytest.mark.parametrize("disturbed", [True, False])
def test_disturbed_turns_under_the_quota_get_one_warning(run, disturbed):
    cpu = QUIET.with_changes(others=1.0, idle=1.5) if disturbed else QUIET
    turn = run.blocks[0].with_changes(block=1, workload="limited", phase=SEPARATE_TURNS, batch=0)
    run.update(interleaved=[InterleavedResult(workload="limited", node_cpus=0.25)])
    run.update(blocks=[*run.blocks, turn.with_changes(host_cpu=cpu, disturbed=disturbed)])
    run = labkit.open_run(run.path)
    notes, limits = labkit.tables.side_by_side(run).attrs["notes"], labkit.frames.saturation(run)["text"]
    for text in (str(run), " ".join(notes), " ".join(limits)):
        assert text.count("25 % of the CPU in 1 of 1 turn under the CPU quota") == int(disturbed)


@pytest.mark.parametrize(("exit_code", "explains"), [(0, False), (1, True)])
def test_container_that_finished_its_work_explains_no_failures(run, exit_code, explains):
    flags = {"out_of_memory": False, "signalled": False, "restarted": False}
    run.update(container_exits=[ContainerExit(name="pg1", at_ns=run.blocks[0].to_ns - 1, exit_code=exit_code, **flags)])
    assert [fact.explains_failures for fact in list_run_facts(add_errors(run, {"LK503": 50}, []))] == [explains]


@pytest.mark.parametrize(("sqlstate", "explains"), [("57014", False), ("08001", True)])
def test_exhausted_ports_explain_no_timeouts(run, sqlstate, explains):
    run.update(blocks=[block.with_changes(port_errors=1) for block in run.blocks])
    assert [fact.explains_failures for fact in list_run_facts(add_errors(run, {sqlstate: 50}, []))] == [explains]


def test_turns_with_idle_users_say_how_many_were_busy(run):
    busy = labkit.frames.littles_law(run)["in_flight"][0]
    run.update(blocks=[block.with_changes(batch=0, vus=round(2 * busy) + 10) for block in run.blocks])
    (check,) = labkit.frames.littles_law(run := labkit.open_run(run.path)).itertuples()
    (phrase,) = (warning.phrase for warning in run.answer.doubts if "Little" in warning.phrase)
    assert f"{format_number(check.in_flight)} busy users, not {check.vus:.0f}" in phrase


@pytest.mark.parametrize("docker_saw_it", [True, False])
def test_killed_process_is_named_once_and_memory_only_with_evidence(run, docker_saw_it):
    if docker_saw_it:
        run.update(out_of_memory_kills=[{"name": "pg1", "at_ns": run.blocks[0].to_ns - 1}] * 2)
    messages = [f"server process (PID {pid}) was terminated by signal 9: Killed" for pid in (71, 72)]
    failed = add_errors(run, {"08006": 50}, messages, level="LOG")
    (fact,) = list_run_facts(failed)
    assert fact.explains_failures
    assert "killed" in failed.answer.doubts[0].phrase
    assert ("memory" in fact.phrase) == docker_saw_it
