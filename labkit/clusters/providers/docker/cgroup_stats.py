"""A container's statistics from the kernel's files, for an engine whose processes and cgroups labkit can see.

A request to the stats API passes through dockerd, containerd and a shim, which reads these same files and many others.
Reading only the needed ones takes a small fraction of that CPU time. The readings have the format of the API.
"""

import contextlib
import os
import re
from collections.abc import Iterator
from typing import Any

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.providers.docker.engine import Container
from labkit.clusters.providers.docker.stats import StatsReading, explain_unmeasured_metrics
from labkit.clusters.system.procfs import read_proc_file, read_proc_list

_CGROUP_ROOT, _PROC_ROOT = "/sys/fs/cgroup", "/proc"
# Other runtimes, such as gVisor, count inside a sandbox of their own.
_HOST_KERNEL_RUNTIMES = ("runc", "crun", "io.containerd.runc.v2")
# Docker counts only the interfaces that it has created. In /proc/PID/net/dev, `eth0: 213569 2704 0 0 0 0 0 0 1237 …`
# has the bytes received, seven other counters, and the bytes sent.
_INTERFACE = re.compile(r"^ *(eth\d+): *(\d+)(?: +\d+){7} +(\d+)", re.MULTILINE)


class CgroupStats:
    """The files of a running container, on cgroup v1 or v2. Raises OSError if labkit cannot see its main process."""

    def __init__(self, container: Container) -> None:
        self._id, self._process = str(container.id), f"{_PROC_ROOT}/{container.attrs['State']['Pid']}"
        self._has_host_network = container.attrs["HostConfig"]["NetworkMode"] == "host"
        self._membership = read_proc_file(f"{self._process}/cgroup")
        self._folders = dict(_list_cgroup_folders(self._membership.decode(), self._id))
        if not self._folders:
            raise ProcessLookupError(f"{self._process} belongs to another PID namespace than the container")

    def read(self) -> StatsReading:
        """Return a reading. Raises OSError once the container has exited, even if it has been restarted."""
        if read_proc_file(f"{self._process}/cgroup") != self._membership:
            raise ProcessLookupError(f"{self._process} is no longer in the container's cgroup")
        cpu_ns, throttling, disks = self._read_v1() if self._is_v1 else self._read_v2()
        return {
            "id": self._id,
            "cpu_stats": {"cpu_usage": {"total_usage": cpu_ns}, "throttling_data": throttling},
            "memory_stats": {"stats": self._read_counters("memory.stat")},
            "blkio_stats": {"io_service_bytes_recursive": disks},
            "networks": {} if self._has_host_network else self._read_networks(),
        }

    @property
    def _is_v1(self) -> bool:
        return "cpuacct" in self._folders

    def _read_v1(self) -> tuple[int, dict[str, int], list[dict[str, Any]]]:
        cpu_ns, cpu = int(self._read_file("cpuacct.usage")), self._read_counters("cpu.stat")
        disks = [
            _format_disk_entry(*words)
            for words in map(str.split, self._read_file("blkio.throttle.io_service_bytes").splitlines())
            if len(words) == 3  # as in `254:0 Read 4096`, unlike the last line, `Total 4096`
        ]
        return cpu_ns, _format_throttling(cpu, cpu.get("throttled_time", 0)), disks

    def _read_v2(self) -> tuple[int, dict[str, int], list[dict[str, Any]]]:
        cpu, disks = self._read_counters("cpu.stat"), []
        with contextlib.suppress(FileNotFoundError):  # A rootless engine often lacks the io controller.
            for device, *pairs in map(str.split, self._read_file("io.stat").splitlines()):
                counters = dict(pair.split("=", 1) for pair in pairs if "=" in pair)  # as in `254:0 rbytes=4096 …`
                disks.append(_format_disk_entry(device, "read", counters.get("rbytes", "0")))
                disks.append(_format_disk_entry(device, "write", counters.get("wbytes", "0")))
        return 1000 * cpu["usage_usec"], _format_throttling(cpu, 1000 * cpu.get("throttled_usec", 0)), disks

    def _read_networks(self) -> dict[str, dict[str, int]]:
        interfaces = _INTERFACE.findall(read_proc_list(f"{self._process}/net/dev").decode(errors="replace"))
        return {name: {"rx_bytes": int(received), "tx_bytes": int(sent)} for name, received, sent in interfaces}

    def _read_counters(self, name: str) -> dict[str, int]:
        words = self._read_file(name).split()
        return dict(zip(words[::2], map(int, words[1::2]), strict=True))

    def _read_file(self, name: str) -> str:
        return read_proc_list(self._locate_file(name)).decode()

    def _locate_file(self, name: str) -> str:
        controller = name.partition(".")[0] if self._is_v1 else ""
        if controller not in self._folders:
            raise FileNotFoundError(f"the container has no cgroup with {name}")
        return f"{self._folders[controller]}/{name}"

    def has_same_counters(self, engine_reading: StatsReading) -> bool:
        """Return whether the files have the metrics and interfaces of a reading of the stats API. Raises OSError."""
        # Before Linux 5.0, the engine prefers the counters of the I/O scheduler CFQ.
        if self._is_v1 and os.access(self._locate_file("blkio.io_serviced_recursive"), os.F_OK):
            return False
        reading = self.read()
        has_same_interfaces = reading["networks"].keys() == (engine_reading.get("networks") or {}).keys()
        return has_same_interfaces and explain_unmeasured_metrics(reading) == explain_unmeasured_metrics(engine_reading)


def find_cgroup_stats(container: Container, engine_reading: StatsReading) -> CgroupStats | None:
    """Return a running container's files, if they can continue the series that `engine_reading` begins."""
    with OptionalReading():
        if container.attrs["HostConfig"].get("Runtime") in _HOST_KERNEL_RUNTIMES:
            files = CgroupStats(container)
            return files if files.has_same_counters(engine_reading) else None
    return None


def _list_cgroup_folders(membership: str, container_id: str) -> Iterator[tuple[str, str]]:
    """Yield each controller of /proc/PID/cgroup with the container's folder. That of cgroup v2 has no name."""
    for line in membership.splitlines():
        _, controllers, path = line.split(":", 2)
        # The process may be in a child group, as in /system.slice/docker-ID.scope/init.scope.
        if own_path := re.match(rf".*?{container_id}[^/]*", path):
            yield from ((name, f"{_CGROUP_ROOT}/{name}{own_path[0]}") for name in controllers.split(","))


def _format_throttling(cpu: dict[str, int], throttled_ns: int) -> dict[str, int]:
    periods = {"periods": cpu.get("nr_periods", 0), "throttled_periods": cpu.get("nr_throttled", 0)}
    return {**periods, "throttled_time": throttled_ns}


def _format_disk_entry(device: str, operation: str, value: str) -> dict[str, Any]:
    major, minor = map(int, device.split(":"))
    return {"major": major, "minor": minor, "op": operation, "value": int(value)}
