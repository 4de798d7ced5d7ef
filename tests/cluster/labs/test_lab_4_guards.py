"""Lab 4's checks before a move and a kill, and its consent to an undo. tests/notebooks/test_labs.py really kills."""

from unittest.mock import MagicMock, Mock

import pytest
from fixtures.lab_4_cells import (
    FIRST_LOADS,
    KILLS,
    LATER_LOADS,
    ONE_QUERY,
    capture_text,
    record_kill,
    run_cell,
    run_loads,
    show_finding,
    start_servers,
)

import labkit
from labkit.clusters.system import containerization
from labkit.errors import Declined
from labkit.labs.own_stack import homework_job, kill_plan, stack_checks

pytestmark = pytest.mark.usefixtures("lab_data")


@pytest.fixture(scope="module")
def stack():
    with start_servers(replicas=1) as cluster:
        yield cluster


@pytest.fixture
def containers(monkeypatch):
    """Imitate the findings about containers: there is no HA manager, and the primary can restart and be undone."""
    found = Mock(**{"find_problems.return_value": [], "can_undo.return_value": True})
    monkeypatch.setattr(stack_checks, "managers", found)
    monkeypatch.setattr(stack_checks, "checks", found)
    monkeypatch.setattr(stack_checks, "_check_not_failed_over", Mock())
    monkeypatch.setattr(kill_plan, "_can_restart_primary", found.can_restart)
    monkeypatch.setattr(kill_plan, "_can_undo", found.can_undo)
    return found


def run_kills(names, run_experiment=None):
    """Execute the cell of the experiments without a kill. Return the calls that would change the stack, in order."""
    stack, calls = names["stack"], Mock()
    calls.keep_settings = MagicMock(**{"return_value.__exit__.return_value": False})
    calls.run_experiment.side_effect = run_experiment
    with pytest.MonkeyPatch.context() as patch:
        for name in ("keep_settings", "undo_failover", "check"):
            patch.setattr(type(stack), name, getattr(calls, name), raising=False)
        calls.check.return_value.itertuples.return_value = []
        patch.setattr(type(stack.primary()), "start", calls.start)
        patch.setitem(names, "run_experiment", calls.run_experiment)
        run_cell(KILLS, names)
    steps = [(name, arguments) for name, arguments, _ in calls.method_calls if "keep_settings" not in name]
    return [f"{args[0]}, promote: {args[1]['promote']}" if args else name for name, args in steps]


def test_only_consent_deletes_the_writes_of_a_failover(lab_4, containers):
    run_loads(names := lab_4.start(ONE_QUERY))
    without_undo = ["async, promote: False", "start", "ANY 1, promote: True"]
    assert run_kills(names) == without_undo
    names["allow_undo"] = "False"  # edited after the check of the parameters
    assert run_kills(names) == without_undo
    names["allow_undo"] = True
    assert run_kills(names) == ["async, promote: True", "undo_failover", "ANY 1, promote: True", "undo_failover"]
    containers.can_undo.return_value = False
    assert run_kills(names) == without_undo

    containers.can_undo.return_value, names["allow_undo"] = True, False
    with pytest.MonkeyPatch.context() as patch:  # The job has started the example, but `stack` is now another one.
        patch.setattr(names["job"], "_is_example", True)
        assert run_kills(names) == without_undo


def test_no_kill_follows_a_problem_of_the_stack(lab_4, containers, stack):
    run_loads(names := lab_4.start(ONE_QUERY))
    with stack.disconnect(stack.replicas()), pytest.raises(Declined, match="all other nodes stream"):
        run_kills(names, pytest.fail)
    stack.replicas()[0].reconnect()
    containers.check_unmanaged.side_effect = Declined("Patroni runs it")
    with pytest.raises(Declined, match='mode = "keep"'):
        run_kills(names, pytest.fail)
    names["mode"] = "keep"
    assert run_kills(names) == ["keep, promote: True"]
    names["mode"], containers.check_unmanaged.side_effect = "off", None  # edited after the check of the parameters
    with pytest.raises(labkit.BadInput, match="mode: 'off'"):
        run_kills(names, pytest.fail)
    names["mode"] = "both"
    containers.find_problems.return_value = ["replay is paused"]
    with pytest.raises(Declined, match=r"(?s)before the kill.*replay is paused"):
        run_kills(names, pytest.fail)
    containers.find_problems.return_value, containers.can_restart.return_value = [], False
    assert run_kills(names) == ["ANY 1, promote: True"]


@pytest.mark.usefixtures("containers")
def test_failed_experiment_inherits_no_result_and_a_finished_one_is_not_repeated(lab_4, stack, monkeypatch):
    run_loads(names := lab_4.start(ONE_QUERY, writers=None))
    record_kill(names, "ANY 1", is_audited=False)
    record_kill(names, "async")
    with pytest.raises(labkit.WaitTimeout):
        run_kills(names, labkit.WaitTimeout("no write was acknowledged"))
    assert list(names["kills"]) == ["async"]
    assert run_kills(lab_4.start(writers=None)) == ["ANY 1, promote: True"]

    record_kill(names, "ANY 1")
    roles = stack.roles() | {stack.primary().name: None}
    monkeypatch.setattr(type(stack), "roles", lambda _: roles)  # The old primary is down.
    assert "first call `stack.undo_failover" in capture_text(run_cell, KILLS, names)
    assert list(names["kills"]) == ["async", "ANY 1"]


def test_no_kill_follows_a_failed_check_until_its_advice_is_followed(lab_4, stack):
    run_loads(names := lab_4.start(ONE_QUERY))
    lab_4.backend.node, names["move_reads"] = stack.primary(), "true"  # a move that moves nothing
    with pytest.raises(labkit.ClusterError, match="check_reads = False"):
        run_cell(LATER_LOADS, names)
    with pytest.raises(labkit.ClusterError, match="before the kill"):
        run_cell(KILLS, names)
    names["check_reads"] = False
    run_cell(LATER_LOADS, names)
    kill_plan.check_loads(names["runs"], "never", allow_overload=False)


def test_fail_if_of_the_job_prevents_the_kill(lab_4):
    run_loads(names := lab_4.start(ONE_QUERY, allow_overload=True, fail_if="invalid"))
    names["runs"]["after"][0].set_status("failed")
    with pytest.raises(labkit.errors.RunError, match="fail_if"):
        run_cell(KILLS, names)
    assert not names["kills"]


def test_first_loads_that_the_replicas_serve_stop_the_lab_or_are_named(lab_4, stack, tmp_path):
    lab_4.backend.node, names = stack.replicas()[0], lab_4.start(ONE_QUERY, move_reads_back=f"touch {tmp_path}/back")
    with pytest.raises(labkit.ClusterError, match=r"(?s)get-user: replicas.*check_reads"):
        run_cell(FIRST_LOADS, names)
    assert (tmp_path / "back").exists()
    with pytest.raises(labkit.ClusterError, match="before the kill"):
        run_cell(KILLS, names)
    names["check_reads"] = False
    run_loads(names)
    assert "the replicas served get-user before the move" in show_finding(names)


def test_command_that_moves_the_reads_is_masked(lab_4, stack):
    command = "DB_PASSWORD=hunter2 READ_URL=postgres://app:hunter2@replica/db printenv READ_URL"
    run_cell(FIRST_LOADS, names := lab_4.start(ONE_QUERY, move_reads=command))
    shown = capture_text(names["job"].move_reads, stack, "after")
    assert "hunter2" not in shown
    assert shown.count("@replica/db") == 2  # in the command, and in its output


@pytest.mark.parametrize("container_id", [None, "c0ffee"])
def test_failed_move_says_if_it_ran_in_a_container(lab_4, monkeypatch, container_id):
    names = lab_4.start(move_reads_back="exit 3")
    monkeypatch.setattr(containerization, "read_container_id", lambda: container_id)
    with pytest.raises(labkit.BadInput, match=r"move_reads_back.*status 3") as raised:
        run_cell(FIRST_LOADS, names)
    assert ("on the host" in str(raised.value)) == bool(container_id)


def test_job_that_cannot_move_the_reads_is_refused_before_the_loads(lab_4, stack, monkeypatch):
    monkeypatch.setattr(stack_checks, "is_interactive_notebook", lambda: False)
    monkeypatch.setattr(stack_checks, "is_unattended_notebook", lambda: True)
    monkeypatch.setattr(homework_job, "wait_for_enter", Mock(side_effect=NotImplementedError))
    job = lab_4.start()["job"]
    with pytest.raises(labkit.BadInput, match="papermill cannot wait"):
        job.prepare_stack(stack)
    with pytest.raises(labkit.BadInput, match="papermill cannot wait"):
        job.move_reads(stack, "after", pair=2)
    lone = Mock(nodes=[stack.primary()], replicas=list)
    with pytest.raises(labkit.BadInput, match="move_reads_back and a streaming replica"):
        lab_4.start(repeats=3, move_reads=":")["job"].prepare_stack(lone)


def test_wrong_mode_and_text_in_place_of_consent_are_refused(start_lab_4):
    with pytest.raises(labkit.BadInput, match=r"(?s)mode.*allow_undo"):
        start_lab_4(project=["mine"], mode="sync", allow_undo="false")


def test_evidence_of_an_earlier_attempt_is_not_shown_with_a_later_run(lab_4, stack):
    names = lab_4.start(ONE_QUERY)
    run_cell("REPLICATION = ", names)
    run_cell("def run_experiment(", names, [("table=backend.table, column=backend.key_column", "")])
    names["write_and_kill"] = lambda *_: labkit.load_test(stack, "insert", rate=50, duration_s=0.5)
    plan = {"primary": stack.primary(), "replicas": [], "label": "", "promote": False}
    names["mode"] = "keep"
    names["run_experiment"]("keep", plan)
    assert "WAL positions" in capture_text(run_cell, "job.show_kills(", names)

    record_kill(names, "keep")  # as if the failover had failed, and the student had finished by hand
    assert "WAL positions" not in capture_text(run_cell, "job.show_kills(", names)
