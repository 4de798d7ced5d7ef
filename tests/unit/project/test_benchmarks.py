"""Benchmark scripts, without a server: passwords stay off command lines, and the docs match the scripts."""

import json
import re
import subprocess
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from benchmarks import evidence, figures, load, readme_figure, sql_clients
from benchmarks.sql_clients import Job
from labkit._internal import paths
from labkit.clusters.cluster import Cluster

JOB = Job("host=h port=5 user=u password=hunter2 dbname=d", "SELECT $1", 10, 1, 2, 1, 0.1)
PGBENCH = """#!/bin/sh
echo "$*" > {seen}
env >> {seen}
echo "number of transactions actually processed: 50"
echo "tps = 10.0"
"""


def test_benchmark_client_receives_credentials_on_stdin_not_in_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: dict[str, Any] = {}

    def run(words: list[str], **options: Any) -> subprocess.CompletedProcess[str]:
        seen.update(options, words=words)
        return subprocess.CompletedProcess(words, 0, '{"requests": 1}', "")

    monkeypatch.setattr(subprocess, "run", run)
    assert load.measure_client("asyncpg_pool", JOB, cluster=None) == {"requests": 1}  # type: ignore[arg-type]
    assert "hunter2" not in " ".join(seen["words"])
    assert json.loads(seen["input"]) == asdict(JOB)


def test_pgbench_receives_credentials_in_the_environment_not_in_arguments(tmp_path: Path) -> None:
    program, seen = tmp_path / "pgbench", tmp_path / "seen"
    program.write_text(PGBENCH.format(seen=seen))
    program.chmod(0o755)
    found = load.measure_pgbench(JOB, Cluster("bench", "embedded", [], binaries=str(tmp_path), version="18"))
    assert (found["requests"], found["seconds"]) == (50, 5)
    arguments, *environment = seen.read_text().splitlines()
    assert "hunter2" not in arguments
    assert {"PGPASSWORD=hunter2", "PGHOST=h", "PGPORT=5", "PGUSER=u", "PGDATABASE=d"} <= set(environment)


def test_documented_benchmark_commands_match_the_steps_that_produce_the_published_results() -> None:
    pages = "\n".join(page.read_text(encoding="utf-8") for page in (paths.project_folder() / "docs").glob("*.md"))
    pages += (paths.project_folder() / "CONTRIBUTING.md").read_text(encoding="utf-8")
    said = pages.replace('"', "")  # the docs quote ANY 1 for the shell
    known = {" ".join(step.arguments) for step in evidence.STEPS}
    assert [words for words in known if not re.search(re.escape(words) + "[\n`]", said)] == []
    results = (paths.project_folder() / "docs" / "results.md").read_text(encoding="utf-8").replace('"', "")
    assert {f"run {words}" for words in re.findall("labkit run ([^`\n]+)", results)} <= known


def test_every_docs_image_has_a_generator_or_instructions() -> None:
    photographed = {Path(step.options.split()[-1]).stem for step in evidence.STEPS if "--screenshot" in step.options}
    page = (paths.project_folder() / "CONTRIBUTING.md").read_text(encoding="utf-8")
    photographed |= set(re.findall(r"To remake `docs/(\w+)\.png`", page))
    assert {figures.DIFFERENCES_IMAGE, *photographed, figures.REPORT_IMAGE, *readme_figure.IMAGE_NAMES} == {
        picture.stem for picture in (paths.project_folder() / "docs").glob("*.png")
    }


def test_failed_benchmark_step_does_not_stop_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    steps = [evidence.Step("lost", 1, module="no_such_module"), evidence.Step("found", 1, module="this")]
    monkeypatch.setattr(evidence, "STEPS", steps)
    done = CliRunner().invoke(evidence.main)
    assert done.exit_code == 1
    assert done.stderr.endswith("tries these again:\n  - lost ended with 1\n")
    assert "Beautiful is better than ugly" in (tmp_path / "evidence" / "found.txt").read_text(encoding="utf-8")
    again = CliRunner().invoke(evidence.main, ["--list"])
    assert "1 of 2 steps to do" in again.output


def test_throughput_meter_counts_no_cpu_after_its_window(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: now, process_time=lambda: now / 2)
    monkeypatch.setattr(sql_clients, "time", clock)
    meter = sql_clients.ThroughputMeter(2, start_s=10)
    for now in (9, 10, 11, 12, 13, 20):
        assert meter.count_response() == (now < 12)
    assert (meter.result()["requests"], meter.result()["cpu_s"]) == (2, 1)
