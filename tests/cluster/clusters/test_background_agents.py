"""Background agents: `kill_all` finds and kills them and their orphaned children."""

import json
import signal
from pathlib import Path

import psutil
import pytest
from fixtures.process_state import is_gone

from labkit.clusters.system import background_agents, processes, server_account
from labkit.clusters.system.background_agents import BackgroundAgent
from labkit.clusters.waiting import wait_until


def start_agent(folder: Path) -> tuple[BackgroundAgent, psutil.Process, psutil.Process]:
    """Start an agent that has a child process, as pg_autoctl and Patroni do."""
    agent = BackgroundAgent("agent", folder)
    agent.start(["sh", "-c", "sleep 600 & wait"], server_account.get_current_account())
    process = agent.process()
    assert process is not None
    child = wait_until(process.children, 30, "its child")
    return agent, process, child[0]


def test_kill_all_kills_the_orphaned_child_of_a_killed_agent(tmp_path: Path) -> None:
    agent, process, child = start_agent(tmp_path)
    process.kill()
    wait_until(lambda: not agent.running(), 30, "its end")
    assert not is_gone(child)
    background_agents.kill_all_agents(tmp_path)
    assert is_gone(child)


def test_pid_is_recorded_if_labkit_is_interrupted_while_starting_an_agent(tmp_path, monkeypatch):
    launch, agent = processes.launch_detached, BackgroundAgent("agent", tmp_path)

    def launch_and_interrupt(*arguments):
        pid = launch(*arguments)
        signal.raise_signal(signal.SIGINT)
        return pid

    monkeypatch.setattr(processes, "launch_detached", launch_and_interrupt)
    try:
        with pytest.raises(KeyboardInterrupt):
            agent.start(["sleep", "600"], server_account.get_current_account())
        assert agent.running()
    finally:
        background_agents.kill_all_agents(tmp_path)


def test_kill_all_finds_an_agent_whose_pid_was_not_recorded(tmp_path: Path) -> None:
    agent, process, child = start_agent(tmp_path)
    record = json.loads(agent.launch_record_file.read_text(encoding="utf-8"))
    agent.launch_record_file.write_text(
        json.dumps({key: record[key] for key in record.keys() - {"pid", "created"}}), encoding="utf-8"
    )
    assert not agent.running()
    background_agents.kill_all_agents(tmp_path)
    assert is_gone(process)
    assert is_gone(child)


def test_agent_is_still_recognized_after_a_clock_adjustment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    agent, _, child = start_agent(tmp_path)
    boot_time = psutil.boot_time()
    monkeypatch.setattr("psutil._psplatform.boot_time", lambda: boot_time + 1)
    assert agent.running()
    background_agents.kill_all_agents(tmp_path)
    assert is_gone(child)


def test_kill_all_skips_other_processes_whose_environment_macos_denies(tmp_path, monkeypatch):
    _, process, child = start_agent(tmp_path)
    read_environment = psutil.Process.environ

    def deny_others(self):
        if self.pid != child.pid:
            raise SystemError("<built-in function proc_environ> returned a result with an exception set")
        return read_environment(self)

    monkeypatch.setattr(psutil.Process, "environ", deny_others)
    process.kill()
    background_agents.kill_all_agents(tmp_path)
    assert is_gone(child)
