"""The choice between a container's cgroup files and the stats API, on a simulated cgroup v2."""

import dataclasses
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from labkit.clusters.capabilities import ResourceUsage
from labkit.clusters.providers.docker import cgroup_stats
from labkit.clusters.providers.docker.container import ContainerControl
from labkit.errors import ClusterError

ID = "c0ffee00" * 8
SCOPE = f"system.slice/docker-{ID}.scope"
MEMORY = {"anon": 20, "inactive_anon": 30, "active_anon": 7, "inactive_file": 4, "active_file": 2}
FILES = {
    "proc/7/cgroup": f"0::/{SCOPE}/init.scope\n",
    "proc/7/net/dev": (
        "Inter-|   Receive |  Transmit\n face |bytes    packets|bytes    packets\n"
        "    lo:     650      12 0 0 0 0 0 0      650      12 0 0 0 0 0 0\n"
        " tunl0:       9       1 0 0 0 0 0 0        9       1 0 0 0 0 0 0\n"
        "  eth0:123456789    27 0 0 0 0 0 0     4402      11 0 0 0 0 0 0\n"
    ),
    f"cgroup/{SCOPE}/cpu.stat": "usage_usec 2500000\nnr_periods 40\nnr_throttled 3\nthrottled_usec 1500000\n",
    f"cgroup/{SCOPE}/memory.stat": "".join(f"{name} {value}\n" for name, value in MEMORY.items()),
    f"cgroup/{SCOPE}/io.stat": "254:0 rbytes=100 wbytes=250 rios=1 wios=2 dbytes=1000 dios=1\n7:0 \n",
}
ENGINE_READING: dict[str, Any] = {
    "id": ID,
    "cpu_stats": {
        "cpu_usage": {"total_usage": 2_500_000_000},
        "throttling_data": {"periods": 40, "throttled_periods": 3, "throttled_time": 1_500_000_000},
    },
    "memory_stats": {"usage": 99, "stats": MEMORY},
    "blkio_stats": {
        "io_service_bytes_recursive": [
            {"major": 254, "minor": 0, "op": "read", "value": 100},
            {"major": 254, "minor": 0, "op": "write", "value": 250},
        ]
    },
    "networks": {"eth0": {"rx_bytes": 123456789, "tx_bytes": 4402}},
}


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """An engine with one container, whose files in /proc and /sys/fs/cgroup are in `tmp_path`."""
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(cgroup_stats, "_CGROUP_ROOT", f"{tmp_path}/cgroup")
    monkeypatch.setattr(cgroup_stats, "_PROC_ROOT", f"{tmp_path}/proc")
    engine = Mock(kernel_release="guest")
    engine.read_capacity().cpus = 1
    engine.client.info.return_value = {}
    attrs = {"State": {"Pid": 7}, "HostConfig": {"Runtime": "runc", "NetworkMode": "bridge"}}
    engine.container.return_value = Mock(id=ID, status="running", attrs=attrs)
    engine.read_container_stats.return_value = ENGINE_READING
    return engine


def read_usage(control: ContainerControl) -> ResourceUsage:
    return dataclasses.replace(control.read_fresh_resource_usage(), read_at_ns=None)


def test_files_give_the_engines_values_without_a_request(engine: Mock) -> None:
    control = ContainerControl(engine, "shop", "pg1")
    from_engine = read_usage(control)
    engine.reset_mock()
    assert read_usage(control) == from_engine
    assert control.read_resource_usage().cpu_s == 2.5
    assert not engine.method_calls


def test_traffic_of_the_hosts_network_is_not_the_containers(engine: Mock) -> None:
    engine.container().attrs["HostConfig"]["NetworkMode"] = "host"
    engine.read_container_stats.return_value = ENGINE_READING | {"networks": None}
    control = ContainerControl(engine, "shop", "pg1")
    assert [read_usage(control).sent_bytes for _ in range(2)] == [None, None]
    assert engine.read_container_stats.call_count == 1


@pytest.mark.parametrize("case", ["virtual machine", "other PID namespace", "gVisor", "Podman", "named interface"])
def test_otherwise_a_sample_is_one_request(engine: Mock, tmp_path: Path, case: str) -> None:
    if case == "virtual machine":
        shutil.rmtree(tmp_path / "proc")
    elif case == "other PID namespace":
        (tmp_path / "proc/7/cgroup").write_text("0::/\n")
    elif case == "gVisor":
        engine.container().attrs["HostConfig"]["Runtime"] = "runsc"
    elif case == "Podman":
        engine.read_container_stats.return_value = ENGINE_READING | {"memory_stats": {"usage": 99}}
    else:
        engine.read_container_stats.return_value = ENGINE_READING | {"networks": {"db": {"rx_bytes": 1, "tx_bytes": 2}}}
    control = ContainerControl(engine, "shop", "pg1")
    assert "throttled_s" not in control.unmeasured_metrics
    first = read_usage(control)
    engine.reset_mock()
    assert read_usage(control) == first
    assert [call[0] for call in engine.method_calls] == ["read_container_stats"]


@pytest.mark.parametrize("lost", [*FILES][:4])
def test_engine_replaces_a_file_that_cannot_be_read(engine: Mock, tmp_path: Path, lost: str) -> None:
    control = ContainerControl(engine, "shop", "pg1")
    first = read_usage(control)
    (tmp_path / lost).unlink()
    assert read_usage(control) == first


def test_process_that_reuses_the_pid_is_not_measured(engine: Mock, tmp_path: Path) -> None:
    control = ContainerControl(engine, "shop", "pg1")
    read_usage(control)
    (tmp_path / "proc/7/cgroup").write_text("0::/user.slice\n")
    engine.read_container_stats.return_value = {"id": ID}
    with pytest.raises(ClusterError, match="not running"):
        read_usage(control)


def test_recreated_container_is_looked_up_again(engine: Mock, tmp_path: Path) -> None:
    shutil.rmtree(tmp_path / "proc")
    control = ContainerControl(engine, "shop", "pg1")
    first = read_usage(control)
    engine.container.return_value = recreated = Mock(status="running", attrs=engine.container().attrs)
    engine.read_container_stats.side_effect = [ClusterError("it was removed"), ENGINE_READING]
    assert read_usage(control) == first
    engine.read_container_stats.assert_called_with(recreated)
