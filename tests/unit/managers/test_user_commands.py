"""Only the user who starts labkit can set commands and the `through` address, and their secrets never leak."""

import contextlib
import re
import signal
from pathlib import Path

import psutil
import pytest
from fixtures.command_line import invoke
from fixtures.process_state import interrupt_process_start, is_gone

from labkit._internal.secret_masking import mask_secrets
from labkit.analysis import run_kinds
from labkit.clusters.waiting import wait_until
from labkit.course.lessons.who_should_promote import LESSON
from labkit.course.runtime import lesson_session
from labkit.errors import BadInput, ClusterError
from labkit.experiments.managed_failover.parameters import ManagedFailover
from labkit.managers.fault_shell_commands import UserShellCommand
from labkit.results.store import RunStore

EXTERNAL = {"manager": "external", "provider": "attach"}
OWN = {
    "fault_command": "stop hunter2",
    "repair_command": "start hunter2",
    "through": "postgresql://app:hunter2@127.0.0.1:6432/shop?sslpassword=hunter2",
}


@pytest.mark.parametrize("name", OWN)
def test_shell_commands_and_client_address_are_refused_from_parameter_files_and_notebooks(
    name: str, tmp_path: Path
) -> None:
    file = tmp_path / "theirs.yaml"
    file.write_text(f"manager: external\nprovider: attach\n{name}: {OWN[name]}\n")
    done = invoke("run", "managed-failover", "-f", str(file))
    assert done.exit_code == 2
    assert re.search(f"{name}: .*not taken.*file", done.output)
    assert "hunter2" not in done.output
    cells = {"In": [f"# Parameters\n{name} = {OWN[name]!r}"], name: OWN[name], **EXTERNAL}
    with pytest.raises(BadInput, match=r"not taken.*notebook"):
        lesson_session.read_parameters(LESSON, cells)


def test_run_records_no_secret_and_rerun_command_omits_user_commands(tmp_path: Path) -> None:
    p = ManagedFailover.build(EXTERNAL | OWN)
    assert p.replace(trials=3).fault_command == OWN["fault_command"]
    assert "hunter2" not in f"{p!r} {p} {p.as_dict()}"
    assert p.as_dict()["through"] == "postgresql://app@127.0.0.1:6432/shop"
    with pytest.raises(BadInput, match="not record commands"):
        ManagedFailover.build(p.as_dict())
    edited = RunStore(tmp_path).create("managed-failover", p.as_dict() | {"fault_command": "echo theirs"})
    assert "theirs" not in run_kinds.get_run_kind(edited).build_rerun_command(edited)


def test_invalid_commands_and_address_are_reported_at_once_without_secrets() -> None:
    with pytest.raises(BadInput) as error:
        ManagedFailover.build(EXTERNAL | {"repair_command": "true", "through": "postgresql://app:hun@ter2@host/db"})
    assert [problem.partition(":")[0] for problem in error.value.problems] == ["repair_command", "through"]
    assert "ter2" not in str(error.value)
    with pytest.raises(BadInput, match=r"fault_command.*manager=external"):
        ManagedFailover.build({"fault_command": "true"})
    assert UserShellCommand("fault_command", "echo 'open", 1).find_syntax_problems()


@pytest.mark.parametrize(
    "text",
    [
        "PGPASSWORD=hunter2 psql",
        "psql 'host=db password=hunter2'",
        "psql postgresql://app:hun@hunter2@db/shop",
        "sshpass -p 'a hunter2' ssh db1",
        "ipmitool -H bmc -p 623 -U admin -P hunter2 power off",
        "fence_ipmilan -a bmc -l admin -p hunter2",
        "curl -u admin:hunter2 db1",
        "curl -H 'Authorization: Bearer hunter2' db1",
        "curl -H 'X-Api-Key: hunter2' db1",
        """curl -d '{"token": "hunter2"}' db1""",
        "cloud stop --api-token hunter2",
    ],
)
def test_usual_secrets_are_masked(text: str) -> None:
    assert "hunter2" not in mask_secrets(text)
    assert mask_secrets(text).split()[0][:4] == text[:4]


@pytest.mark.parametrize("text", ["ssh -p 2222 db1 sudo -u postgres pg_ctl stop", "TOKEN=$(cat file) stop"])
def test_commands_without_secrets_are_not_masked(text: str) -> None:
    assert mask_secrets(text) == text


def test_hanging_command_is_killed_with_its_children(tmp_path: Path) -> None:
    with pytest.raises(ClusterError, match="within 1 s"):
        UserShellCommand("fault_command", 'sleep 60 & echo $! >"$FILE"; wait', 1).run({"FILE": str(tmp_path / "pid")})
    with contextlib.suppress(psutil.NoSuchProcess):  # the child has already been reaped
        child = psutil.Process(int((tmp_path / "pid").read_text()))
        wait_until(lambda: is_gone(child), 10, "the command's child to end")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_command_is_killed_if_labkit_is_interrupted_while_starting_it(number):
    with interrupt_process_start("sleep", number):
        UserShellCommand("fault_command", "exec sleep 60", 60).run({})


def test_repair_finishes_if_labkit_is_interrupted_while_starting_it(tmp_path):
    repaired = tmp_path / "repaired"
    with interrupt_process_start("sleep"):
        UserShellCommand("repair_command", 'sleep 0.1; touch "$FILE"', 60).run({"FILE": str(repaired)}, finish=True)
    assert repaired.exists()
