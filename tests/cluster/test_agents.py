"""Programs beside servers: what one leaves behind is found and ended too."""

from __future__ import annotations

import json
from pathlib import Path

import psutil
import pytest

from labkit.clusters.system import account, background_agents
from labkit.clusters.system.background_agents import Agent
from labkit.clusters.waiting import wait_until


def started(folder: Path) -> tuple[Agent, psutil.Process, psutil.Process]:
    """An agent with a child, as pg_autoctl and Patroni have."""
    agent = Agent("agent", folder)
    agent.start(["sh", "-c", "sleep 600 & wait"], account.current_account())
    process = agent.process()
    assert process is not None
    child = wait_until(process.children, 30, "its child")
    return agent, process, child[0]


def alive(process: psutil.Process) -> bool:
    """A zombie is not, where nobody collects it."""
    return process.is_running() and process.status() != psutil.STATUS_ZOMBIE


def test_a_child_whose_agent_was_killed_ends_with_the_others(tmp_path: Path) -> None:
    agent, process, child = started(tmp_path)
    process.kill()
    wait_until(lambda: not agent.running(), 30, "its end")
    assert alive(child)
    background_agents.kill_all(tmp_path)
    assert not alive(child)


def test_a_program_that_a_killed_lab_has_not_noted_is_found(tmp_path: Path) -> None:
    agent, process, child = started(tmp_path)
    noted = json.loads(agent.record_file.read_text(encoding="utf-8"))
    agent.record_file.write_text(
        json.dumps({key: noted[key] for key in noted.keys() - {"pid", "created"}}), encoding="utf-8"
    )
    assert not agent.running()
    background_agents.kill_all(tmp_path)
    assert not alive(process)
    assert not alive(child)


def test_a_corrected_clock_makes_no_other_program_of_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    agent, _, child = started(tmp_path)
    boot_time = psutil.boot_time()
    monkeypatch.setattr("psutil._psplatform.boot_time", lambda: boot_time + 1)
    assert agent.running()
    background_agents.kill_all(tmp_path)
    assert not alive(child)
