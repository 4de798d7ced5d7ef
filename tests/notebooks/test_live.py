"""The live view, in a kernel as JupyterLab starts it: one figure that is updated in place."""

from __future__ import annotations

import queue
import sys
import time
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from jupyter_client.kernelspec import KernelSpec, KernelSpecManager
from jupyter_client.manager import KernelManager

from labkit.clusters.cluster import Cluster
from labkit.loadgen.generator.live_stats import LiveStatsReader, LiveStatsWriter
from labkit.loadgen.generator.records import FAIL, OK, RequestRecorder
from labkit.results.parquet import ParquetFileWriter

RUN = """
import labkit
p = labkit.ReadScaling.build({"cluster": "shared", "users": 2000, "vus": 20, "think_s": 0.1, "connections": 4,
    "duration_s": %d, "rounds": 1, "warmup_s": 0.2, "workloads": "get-user", "keep_cluster": True, "processes": %d,
    "repeat_disturbed": 0, "interventions_s": 0, "arms": "primary-only,replicas-round-robin"})
run = labkit.read_scaling(p)
run
"""


class ThisInterpreter(KernelSpecManager):
    def get_kernel_spec(self, kernel_name: str) -> KernelSpec:
        argv = [sys.executable, "-m", "ipykernel_launcher", "-f", "{connection_file}"]
        return KernelSpec(argv=argv, display_name=kernel_name, language="python")


def messages(code: str, deadline_s: float = 120) -> list[dict[str, Any]]:
    """Execute `code` in a new kernel and return its IOPub messages."""
    manager = KernelManager(kernel_spec_manager=ThisInterpreter())
    manager.start_kernel()
    client = manager.client()
    client.start_channels()
    client.wait_for_ready(timeout=60)
    found = []
    try:
        request = client.execute(code)
        end = time.monotonic() + deadline_s
        while time.monotonic() < end:
            try:
                message = client.get_iopub_msg(timeout=1)
            except queue.Empty:
                continue
            if message["parent_header"].get("msg_id") == request:
                found.append(message)
                if message["msg_type"] == "status" and message["content"]["execution_state"] == "idle":
                    return found
        pytest.fail(f"the kernel took more than {deadline_s:g} s")
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


def figures(found: list[dict[str, Any]], kind: str) -> list[str]:
    data = [message["content"]["data"] for message in found if message["msg_type"] == kind]
    return [entry["text/html"] for entry in data if "<svg" in entry.get("text/html", "")]


def test_interactive_notebook_shows_one_live_figure_updated_in_place(cluster: Cluster) -> None:
    """Within two minutes: two blocks of a second without a session, where there is only the bar, then two of five."""
    del cluster
    session = 'import os\nos.environ["JPY_SESSION_NAME"] = "01_read_scaling.ipynb"\n'
    found = messages(RUN % (1, 1) + session + RUN % (5, 2))
    assert not [m["content"] for m in found if m["msg_type"] == "error"]
    assert len(figures(found, "display_data")) == 1
    updates = figures(found, "update_display_data")
    sent = [message["header"]["date"] for message in found if figures([message], "update_display_data")]
    assert 4 <= len(updates) <= (sent[-1] - sent[0]).total_seconds() + 5  # once a second, and at the end of a block
    last = ElementTree.fromstring(updates[-1])
    lines = [element for element in last if element.tag.endswith("polyline")]
    assert len(lines) == 2 * 3  # throughput, p50 and p99 of both arms
    assert all(len(line.get("points", "").split()) >= 3 for line in lines)
    assert "get-user · round 1 · replicas-round-robin · 20 users" in updates[-1]


def test_live_percentiles_are_computed_over_all_shards(tmp_path: Path) -> None:
    for shard, (latency_ms, outcome) in enumerate([(1, OK), (100, OK), (5, FAIL)]):
        with ParquetFileWriter(tmp_path / f"{shard}.parquet", "ops") as writer:
            recorder = RequestRecorder(writer, 0, ["pg1"], keep_fresh=True)
            writes = LiveStatsWriter(tmp_path / f"{shard}.jsonl", recorder)
            writes.write_if_due(10**9)
            for _ in range(50):
                recorder.add(0, 0, latency_ms * 1_000_000, 1, "", 0, outcome)
            writes.write_if_due(2 * 10**9)
    reader = LiveStatsReader(tmp_path / f"{shard}.jsonl" for shard in range(4))  # one has written nothing
    (second,) = reader.read_stats_by_second().values()
    assert (second.ok, second.errors) == (100, 50)
    assert second.percentile_ms(0.5) == pytest.approx(1, rel=0.02)
    assert second.percentile_ms(0.99) == pytest.approx(100, rel=0.02)
    assert reader.read_stats_by_second() == {2: second}
