"""`labkit run` end to end on real servers, including SIGTERM and a full disk."""

import contextlib
import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from fixtures.command_line import invoke, shell
from fixtures.process_state import filter_by_command
from fixtures.run_command import command, interrupted, nodes_running, with_parameters

from labkit.analysis import frames
from labkit.results.store import Run, RunStore

RUN_S = 240
BEGIN_S = 120
END_S = 90
SMALL = (
    *(
        "users=2000",
        "vus=20",
        "think_s=0.1",
        "connections=4",
        "warmup_s=0.2",
        "sample_interval_s=0.2",
        "cluster=driven",
    ),
    *("repeat_disturbed=0", "interventions_s=0"),  # tests/cluster/kit/test_cpu_disturbance.py is about these
)


@pytest.mark.timeout(RUN_S)
def test_run_command_writes_a_report_and_stops_its_servers(data: Path) -> None:
    asked = with_parameters(*SMALL, "workloads=search-users", "duration_s=1")
    done = invoke("run", "read-scaling", "--json", *asked)
    assert done.exit_code == 0, done.stderr
    assert "rounds: 2 in place of 12" in done.stderr, "the run gets the parameters that the command parsed"
    summary = json.loads(done.stdout)
    assert summary["valid"]
    assert [(row["workload"], row["arm"]) for row in summary["headline"]] == [
        ("search-users", arm) for arm in ("primary-only", "replicas-round-robin", "primary-only-more-connections")
    ]
    assert all(row["requests_per_s"] > 0 and row["errors"] == 0 for row in summary["headline"])
    run = RunStore(data / "runs").latest()
    assert run.status == "complete"
    assert [[str(what) for what in pair.differs] for pair in run.record.comparisons] == [
        ["nodes that serve reads: pg1 → pg2, pg3"],
        ["connections: 4 → 8"],
    ]
    assert {(*block.connections.values(),) for block in run.blocks} == {(4,), (2, 2), (8,)}
    assert Path(summary["report"]).read_text(encoding="utf-8").count("<figure") >= 9
    assert {path.name for path in run._derived_folder.iterdir()} >= {"notebook.ipynb", "report.html", "summary.json"}
    assert nodes_running() == [False, False, False]


def terminate_tree_repeatedly(pid: int) -> None:
    """Send SIGTERM as batch systems and `timeout` do: to the command and its children, and more than once."""
    below = psutil.Process(pid).children(recursive=True)
    assert len(filter_by_command(below, "spawn_main")) == 1, "the load generator"
    for each in [psutil.Process(pid), *below]:
        with contextlib.suppress(psutil.NoSuchProcess):  # a backend or a helper has exited since it was listed
            if each.name() != "postgres":
                each.terminate()
    os.killpg(pid, signal.SIGTERM)


def test_sigterm_keeps_measured_blocks_and_leaves_no_process(data: Path) -> None:
    words = command("run", "read-scaling", *with_parameters(*SMALL, "duration_s=600", "rounds=200"))

    def within_a_block(run: Run) -> bool:
        return bool(run.blocks) and 1.2e9 < run.now_ns() - run.blocks[-1].to_ns < 2.4e9

    done, run = interrupted(words, within_a_block, BEGIN_S, END_S, terminate_tree_repeatedly)
    assert done.returncode == 143, done.stderr
    assert done.stderr.splitlines()[-1].startswith("interrupted by SIGTERM")
    assert re.search(r"(?m)^[^:]+: about \d+ min$", done.stderr), "progress is printed without a terminal"
    assert "Traceback" not in done.stderr
    assert (run.status, run.problem) == ("failed", "interrupted by SIGTERM")
    assert run.blocks[-1].interrupted, "the load generator has written what it had"
    assert [each.pid for each in psutil.process_iter() if belongs_to(each, data)] == []
    assert frames.headline(run)["requests"].sum() > 0
    assert nodes_running() == [False, False, False]


def belongs_to(process: psutil.Process, data: Path) -> bool:
    """Return whether the process uses that data folder."""
    with contextlib.suppress(psutil.Error):
        return str(data) in process.environ().get("LABKIT_DATA", "") or str(data) in " ".join(process.cmdline())
    return False


@pytest.fixture
def full_disk(data: Path) -> Iterator[Path]:
    """The runs' folder on a disk of 350 kB."""
    if os.geteuid():
        pytest.skip("mounting a small disk needs root")
    runs = data / "runs"
    runs.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=350k", "tmpfs", str(runs)], check=True)
    yield runs
    subprocess.run(["umount", str(runs)], check=True)


@pytest.mark.timeout(RUN_S)
def test_a_full_disk_ends_the_run_with_one_clear_error(full_disk: Path) -> None:
    small = [each for each in SMALL if not each.startswith(("vus=", "think_s="))]
    asked = with_parameters(*small, "duration_s=50", "rounds=100", "vus=0", "rate=16000")
    done = shell("run", "read-scaling", *asked)
    assert done.returncode == 2
    assert "is full" in done.stderr, done.stderr
    assert "Traceback" not in done.stderr
    run = RunStore(full_disk).latest()
    assert run.status == "failed"
    assert len(run.table("ops")) > 0
    assert nodes_running() == [False, False, False]
