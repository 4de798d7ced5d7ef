"""`labkit run failover` end to end: its report, a refused promotion, and Ctrl-C."""

import os
import signal
from pathlib import Path

import nbformat
import pytest
from fixtures.command_line import invoke
from fixtures.run_command import command, interrupted, nodes_running, with_parameters

from labkit.results.schema.trial_events import WritesResumed
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.before_release

RUN_S = 150
BEGIN_S = 90
END_S = 60
SMALL = ("cluster=driven", "writers=4", "before_s=0.4", "sample_interval_s=0.2")
REFUSED = ("mode=async", "level=local", "fault=kill-all-behind", "max_lag_bytes=0")


def failover(*pairs: str) -> list[str]:
    return ["run", "failover", *with_parameters(*SMALL, *pairs)]


@pytest.mark.timeout(RUN_S)
def test_failover_notebook_shows_each_step_in_its_own_cell(data: Path) -> None:
    done = invoke(*failover("after_s=0.2"))
    assert done.exit_code == 0, done.stderr
    run = RunStore(data / "runs").latest()
    assert (run.status, run.blocks[0].verdict) == ("complete", "true")
    executed = nbformat.read(run._derived_folder / "notebook.ipynb", as_version=4)
    shown = {cell.source: str(cell.outputs) for cell in executed.cells if cell.cell_type == "code"}
    assert "is the primary" in shown["drill.promote()"]
    assert "rows read back" in shown["drill.read_back()"]
    assert "no record of it" not in str(shown)
    assert "between notebook cells" not in shown["labkit.verdicts(run)"]
    assert nodes_running() == [False, False, False]


@pytest.mark.timeout(RUN_S)
def test_a_refused_promotion_ends_the_drill_and_its_servers(data: Path) -> None:
    done = invoke(*failover("after_s=0.2", *REFUSED))
    assert done.exit_code == 2
    assert "nothing was promoted" in done.stderr
    assert "Traceback" not in done.stderr
    run = RunStore(data / "runs").latest()
    assert run.status == "failed"
    assert "nothing was promoted" in run.problem
    assert nodes_running() == [False, False, False]


def in_stop_writing(run: Run) -> bool:
    """Whether the step after repoint has begun: it takes 600 s, and the one before ends soon after its event."""
    return any(run.now_ns() - event.t_ns > 3e9 for event in run._events_of(WritesResumed))


def ctrl_c(pid: int) -> None:
    """Send SIGINT to the process group, as a terminal does."""
    os.killpg(pid, signal.SIGINT)


@pytest.mark.usefixtures("data")
def test_ctrl_c_ends_the_drill_and_its_servers() -> None:
    words = command(*failover("after_s=600"))
    done, run = interrupted(words, in_stop_writing, BEGIN_S, END_S, ctrl_c)
    assert done.returncode == 130, done.stderr
    assert "Traceback" not in done.stderr
    assert run.status == "failed"
    assert "interrupted" in run.problem
    assert nodes_running() == [False, False, False]
