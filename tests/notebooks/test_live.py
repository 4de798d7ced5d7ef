"""The live view, in a kernel as JupyterLab starts it: one figure that is updated in place."""

import contextlib
import io
import itertools
import queue
import re
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock
from xml.etree import ElementTree

import pytest
from fixtures.api_server import serve_api
from fixtures.clusters import MakeCluster
from jupyter_client.kernelspec import KernelSpec, KernelSpecManager
from jupyter_client.manager import KernelManager

import labkit
from labkit._internal.notice_records import NOTICE_MIME, RUNS_MIME
from labkit.clusters.cluster import Cluster
from labkit.errors import BadInput
from labkit.kit.measuring.live_display import read_cluster_activity
from labkit.loadgen.generator.live_stats import LiveStatsReader, LiveStatsWriter
from labkit.loadgen.generator.records import FAIL, OK, RequestRecorder
from labkit.metrics.sampler import Sampler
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


Messages = list[dict[str, Any]]
SETUP = """
import labkit, os, threading, time
os.environ["JPY_SESSION_NAME"] = "lab.ipynb"
cluster = labkit.up(name="own", replicas=0)
"""


class Notebook:
    """A kernel, and the IOPub messages that it has sent."""

    def __init__(self, manager: KernelManager) -> None:
        self.manager, self.client = manager, manager.client()
        self.messages: Messages = []

    def read_until(self, condition: Callable[[dict[str, Any]], bool]) -> None:
        end = time.monotonic() + 120
        while time.monotonic() < end:
            with contextlib.suppress(queue.Empty):
                self.messages.append(self.client.get_iopub_msg(timeout=1))
                content = self.messages[-1]["content"]
                assert content.get("ename") in (None, "KeyboardInterrupt"), content
                if condition(self.messages[-1]):
                    return
        pytest.fail(f"the kernel took more than 120 s; its last chart: {figures(self.messages)[-1:]}")

    def wait_until_idle(self, request: str) -> None:
        self.read_until(
            lambda m: m["parent_header"].get("msg_id") == request and m["content"].get("execution_state") == "idle"
        )

    def run(self, code: str, *, interactive: bool = True) -> Messages:
        first = len(self.messages)
        self.wait_until_idle(self.client.execute(code, allow_stdin=interactive, stop_on_error=False))
        return self.messages[first:]

    def wait_for_chart(self, *texts: str) -> str:
        self.read_until(lambda m: any(all(text in chart for text in texts) for chart in figures([m])))
        return figures(self.messages)[-1]

    def assert_no_chart_remains(self) -> None:
        displays = [m["content"] for m in self.messages if m["msg_type"].endswith("display_data")]
        assert "<svg" not in str(displays), "a notebook may be saved at any time"
        assert "widget" not in str({each["transient"].get("display_id"): each["data"] for each in displays})
        kinds = [m["msg_type"] for m in self.messages]
        assert kinds.count("comm_open") == kinds.count("comm_close")


@pytest.fixture
def notebook(lab_data: Path) -> Iterator[Notebook]:
    del lab_data
    manager = KernelManager(kernel_spec_manager=ThisInterpreter())
    manager.start_kernel()
    opened = Notebook(manager)
    try:
        opened.client.start_channels()
        opened.client.wait_for_ready(timeout=60)
        yield opened
    finally:
        opened.client.stop_channels()
        manager.shutdown_kernel(now=True)


def figures(found: Messages) -> list[str]:
    values = [m["content"]["data"]["state"].get("value", "") for m in found if m["msg_type"] == "comm_msg"]
    return [value for value in values if "<svg" in value]


def test_interactive_notebook_shows_one_live_figure_updated_in_place(cluster: Cluster, notebook: Notebook) -> None:
    """Two blocks of a second without a session, where there is only the bar, then two of five."""
    del cluster
    assert not figures(notebook.run(RUN % (1, 1)))
    found = notebook.run('import os\nos.environ["JPY_SESSION_NAME"] = "01_read_scaling.ipynb"\n' + RUN % (5, 2))
    assert len({message["content"]["comm_id"] for message in found if figures([message])}) == 1
    updates = figures(found)
    sent = [message["header"]["date"] for message in found if figures([message])]
    assert 4 <= len(updates) <= (sent[-1] - sent[0]).total_seconds() + 5  # once a second, and at the end of a block
    last = ElementTree.fromstring(updates[-1])
    above_cpu = itertools.takewhile(lambda element: "CPU" not in (element.text or ""), last)
    lines = [element for element in above_cpu if element.tag.endswith("polyline")]
    assert len(lines) == 2 * 3  # throughput, p50 and p99 of both arms
    assert all(len(line.get("points", "").split()) >= 3 for line in lines)
    assert "get-user · round 1 · replicas · 20 users" in updates[-1]
    notebook.assert_no_chart_remains()


def test_charts_span_cells_and_vanish_after_an_interrupt(make_cluster: MakeCluster, notebook: Notebook) -> None:
    make_cluster(replicas=0)
    notebook.run(SETUP)
    every_call = """
with labkit.record(cluster, live=live), labkit.background_load(cluster, "SELECT 1", rate=20, live=live):
    labkit.load_test(cluster, "SELECT 1", rate=20, duration_s=0.5, warmup_s=0, live=live)
"""
    papermill = notebook.run("live = True" + every_call, interactive=False)  # as if started from a notebook
    assert "comm_open" not in {m["msg_type"] for m in papermill}
    displayed = [m["content"]["data"] for m in papermill if m["msg_type"] == "display_data"]
    (record,) = (data for data in displayed if not data.get(NOTICE_MIME))
    assert record == {RUNS_MIME: record[RUNS_MIME], "text/plain": ""}
    assert len(record[RUNS_MIME]["runs"]) == 3
    assert "comm_open" not in {m["msg_type"] for m in notebook.run("live = False" + every_call)}
    assert figures(notebook.run("live = True" + every_call))

    notebook.run("recording = labkit.record(cluster).start()")
    assert "requests/s" not in notebook.wait_for_chart("CPU", "pg1")
    kill = 'with labkit.background_load(cluster, "insert", rate=20) as load: cluster.primary().kill(); time.sleep(120)'
    request = notebook.client.execute(kill, allow_stdin=True, stop_on_error=False)
    notebook.wait_for_chart("kill pg1", "errors dotted")
    notebook.manager.interrupt_kernel()
    notebook.wait_until_idle(request)
    assert "requests/s" not in notebook.wait_for_chart("kill pg1")
    notebook.run("""
assert recording.stop().blocks and load.run.blocks and not list(load.run.path.glob(".live*"))
assert "labkit-live-chart" not in str(threading.enumerate())
""")
    notebook.assert_no_chart_remains()


@pytest.mark.parametrize("live", [True, False])
def test_progress_line_shows_rate_p99_and_errors(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, live: bool) -> None:
    terminal = io.StringIO()
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr(sys, "stderr", terminal)
    with serve_api() as server:
        api = labkit.http(server.url)
        labkit.load_test(cluster, [api.get("/a"), api.get("/status/404")], rate=50, duration_s=2.5, live=live)
    assert "100%" in terminal.getvalue()
    assert bool(re.search(r"\d+/s, p99 \S+ ms, \d+ errors \(HTTP 404\)", terminal.getvalue())) is live


def test_live_must_be_a_boolean(cluster: Cluster) -> None:
    calls: list[Callable[..., object]] = [labkit.load_test, labkit.background_load, labkit.record]
    for call in calls:
        with pytest.raises(BadInput, match="live: 'no'"):
            call(cluster, "insert", live="no")


def test_live_cpu_shows_nodes_and_busy_or_killed_containers() -> None:
    sampler = Sampler([], MagicMock(epoch_ns=time.monotonic_ns() - 300 * 10**9))
    cores = {"pg1": 0.0, "backend": 0.5, "idle": 0.001, "cache": 0.0}
    for second in range(300):  # The counters restart after 250 s.
        readings = [(name, "cpu_seconds_total", used * (second % 250)) for name, used in cores.items()]
        sampler._store_result(MagicMock(), second * 10**9, readings)
    cpu = read_cluster_activity(sampler, ["pg1", "remote"], list(cores)[1:], [(0, "kill cache")], 120).cpu_percent
    assert list(cpu) == ["pg1", "backend", "cache"]
    assert len(cpu["backend"]) <= 120
    assert [str(percent) for percent in cpu["backend"].values() if percent != 50] == ["nan"]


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
