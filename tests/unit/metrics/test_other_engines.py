"""Disk counters and logs of Docker engines on cgroup v2, on LVM, or with a clock of their own."""

import datetime as dt
import platform
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from labkit.clusters.logs import node_log
from labkit.clusters.providers.docker import stats
from labkit.clusters.providers.docker.container import ContainerControl
from labkit.clusters.waiting import wait_until
from labkit.metrics.log_recorder import record_server_logs
from labkit.metrics.sampler import Sampler
from labkit.metrics.server_probe import ResourceUsageProbe
from labkit.results import json_files, layout
from labkit.results.store import RunStore


def make_engine(written: dict[str, int], kernel_release: str = "guest") -> Mock:
    """Return an engine on cgroup v2 whose container has written these bytes, by `major:minor`."""
    entries = [
        {"major": int(device.split(":")[0]), "minor": int(device.split(":")[1]), "op": op, "value": value}
        for device, count in written.items()
        for op, value in (("read", 0), ("write", count))
    ]
    engine = Mock(kernel_release=kernel_release)
    engine.client.info.return_value = {}
    engine.read_capacity().cpus = 1
    engine.container().attrs = {"HostConfig": {}}
    engine.read_container_stats.return_value = {
        "cpu_stats": {"cpu_usage": {"total_usage": 1}},
        "memory_stats": {"stats": {"anon": 1}},
        "blkio_stats": {"io_service_bytes_recursive": entries or None},
    }
    return engine


def read_written_bytes(engine: Mock) -> int | None:
    return ContainerControl(engine, "shop", "pg1").read_fresh_resource_usage().written_bytes


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        pytest.param({}, 0, id="no I/O yet"),
        pytest.param({"254:32": 320, "253:0": 320}, 320, id="volume on virtio"),
        pytest.param({"252:0": 320, "254:0": 320}, 320, id="other dynamic numbers"),
        pytest.param({"259:0": 320, "252:0": 322}, 320, id="I/O in flight"),
        pytest.param({"8:0": 30, "253:0": 10, "253:1": 20}, 30, id="two volumes"),
        pytest.param({"259:0": 30, "254:0": 30, "254:1": 30}, 30, id="LVM on LUKS"),
        pytest.param({"8:0": 10, "8:16": 20, "253:0": 30}, 30, id="volume on two disks"),
        pytest.param({"254:16": 5, "254:32": 30, "253:0": 30}, 35, id="volume and another disk"),
        pytest.param({"253:1": 30}, 30, id="only the volume is counted"),
        pytest.param({"254:0": 30, "254:16": 30}, 60, id="two virtio disks"),
        pytest.param({"8:0": 30, "259:0": 30}, 60, id="SATA and NVMe"),
        pytest.param({"8:0": 30, "253:0": 10}, 40, id="SATA and virtio"),
    ],
)
def test_each_written_byte_counts_once(written: dict[str, int], expected: int) -> None:
    assert read_written_bytes(make_engine(written)) == expected


def test_volume_stays_uncounted_while_its_counter_is_ahead_of_the_disk() -> None:
    engine, counts = make_engine({}), [(0, 0), (100, 100), (110, 150), (150, 150)]
    readings = [make_engine({"8:0": disk, "253:0": volume}).read_container_stats() for disk, volume in counts]
    engine.read_container_stats.side_effect = readings
    control = ContainerControl(engine, "shop", "pg1")
    assert [control.read_fresh_resource_usage().written_bytes for _ in counts] == [0, 100, 110, 150]


def test_volumes_of_a_local_engine_come_from_sysfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for folder in ("sda/sda3", "vda/slaves", "dm-0/slaves"):
        (tmp_path / folder).mkdir(parents=True)
    for link, target in {"8:0": "sda", "254:0": "vda", "253:0": "dm-0", "dm-0/slaves/sda3": "sda/sda3"}.items():
        (tmp_path / link).symlink_to(tmp_path / target)
    monkeypatch.setattr(stats, "_SYSFS_DEVICES", tmp_path)
    assert read_written_bytes(make_engine({"8:0": 30, "254:0": 30, "253:0": 10}, platform.release())) == 60


def test_io_is_unknown_without_the_io_controller() -> None:
    engine = make_engine({})
    engine.client.info.return_value = {"Warnings": ["WARNING: No io.max (rbps) support"]}
    assert read_written_bytes(engine) is None


def test_first_burst_counts_on_cgroup_v1(tmp_path: Path) -> None:
    run, engine = RunStore(tmp_path).create("load-test", {}), make_engine({})
    readings = iter([engine.read_container_stats() | {"memory_stats": {}}])
    after = make_engine({"8:0": 32}).read_container_stats()
    engine.read_container_stats = Mock(side_effect=lambda _: next(readings, after))
    probe = ResourceUsageProbe("pg1", ContainerControl(engine, "shop", "pg1"), fresh=True)
    with Sampler([], run, 0.05, probes=[probe]):
        wait_until(lambda: engine.read_container_stats.call_count > 2, 60, "three readings")
    assert run.table("samples").query("metric == 'written_bytes_total'")["value"].tolist()[:2] == [0, 32]


@pytest.mark.parametrize("offset_s", [0, -30, 30, -86_400])
def test_server_log_is_independent_of_the_engines_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, offset_s: int
) -> None:
    def format_time(unix_s: float) -> str:
        return dt.datetime.fromtimestamp(unix_s, dt.UTC).isoformat()

    run, engine, now_s = RunStore(tmp_path).create("load-test", {}), make_engine({}), int(time.time())
    (run.path / layout.SERVER_LOG).parent.mkdir(exist_ok=True)
    monkeypatch.setattr(time, "time", lambda: now_s)
    monkeypatch.setattr(time, "time_ns", lambda: now_s * 10**9)
    monkeypatch.setattr(type(run), "now_ns", lambda _: 0)
    logged = {now_s + offset_s - 10: "before", now_s + offset_s + 1: "during"}
    engine.client.info.return_value = {"SystemTime": format_time(now_s + offset_s)}
    engine.find_container().logs = lambda since, **_: b"".join(
        f"{format_time(at_s)} LOG:  {text}\n".encode() for at_s, text in logged.items() if at_s >= (since or 0)
    )
    node: Any = SimpleNamespace(name="pg1", control=ContainerControl(engine, "shop", "pg1"))
    with record_server_logs(run, Mock(nodes=[node])):
        assert node_log.read_raw_tail(node, since_s=now_s) == "LOG:  during"
    (record,) = json_files.read_json_lines(run.path / layout.SERVER_LOG)
    assert (record["message"], record["t_ns"]) == ("during", pytest.approx(1e9))
