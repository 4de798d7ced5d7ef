"""Parsing of Docker's container statistics, and a background reader of each container's statistics stream."""

import contextlib
import math
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.capabilities import ResourceUsage
from labkit.errors import ClusterError

StatsReading = Mapping[str, Any]
STALE_AFTER_S = 5.0
"""The age at which a reading is stale. Docker sends one reading per second."""
NO_BLOCK_IO_REASON = (
    "the engine's kernel has counted no block I/O for this container; with cgroup v1 newer kernels count none until "
    "some container has an I/O limit, and cgroup v2 needs the io controller, which a rootless engine often lacks"
)
_SYSFS_DEVICES = Path("/sys/dev/block")
_VOLUME_MAJORS = {9, *range(234, 255), *range(384, 512)}  # md, and the dynamic numbers of device-mapper and virtio
_NO_MEMORY_REASON = "the engine reports no memory usage, as without the memory controller of cgroups"
_NO_MEMORY_BREAKDOWN_REASON = "the engine reports only a container's total memory, which includes its page cache"
_NO_THROTTLING_REASON = "the engine does not report the time for which a container was throttled"


def parse_usage(
    reading: StatsReading,
    cpu_limit: float | None = None,
    read_at_ns: int | None = None,
    *,
    is_local: bool = False,
    volumes: set[tuple[int, int]] | None = None,
) -> ResourceUsage:
    """Convert a reading of the stats API, from cgroup v1 or v2, into the node's resource usage since its start.

    memory_bytes is anonymous plus shared memory, which only swapping could free. cached_bytes is the page cache.
    `docker stats` shows their sum plus kernel memory, minus the inactive part of the cache. Podman has no such
    breakdown, so its memory_bytes is the container's total. `is_local` means that the engine runs on labkit's kernel.
    """
    cpu = reading["cpu_stats"]
    memory_stats = reading.get("memory_stats", {})
    memory = memory_stats.get("stats") or {}
    # cgroup v1 has two sets of counters; those with the prefix total_ include child groups.
    total = "total_" if "total_inactive_anon" in memory else ""
    anonymous_bytes = _sum_counters(memory, f"{total}inactive_anon", f"{total}active_anon")
    throttling = cpu.get("throttling_data", {})
    # Podman fills throttling_data with constant zeros. Only Podman has the field `cpu`.
    reports_throttling = "throttled_time" in throttling and ("cpu" not in cpu or throttling.get("periods"))
    networks = (reading.get("networks") or {}).values()
    disks = _select_disks(reading, is_local=is_local, volumes=volumes)
    return ResourceUsage(
        cpu_s=cpu["cpu_usage"]["total_usage"] / 1e9,
        memory_bytes=(memory_stats.get("usage") or None) if anonymous_bytes is None else anonymous_bytes,
        cached_bytes=_sum_counters(memory, f"{total}inactive_file", f"{total}active_file"),
        read_bytes=sum_block_io_bytes(reading, "read", disks),
        written_bytes=sum_block_io_bytes(reading, "write", disks),
        # A partitioned container has no network interface, and so no traffic counters.
        received_bytes=sum(network["rx_bytes"] for network in networks) if networks else None,
        sent_bytes=sum(network["tx_bytes"] for network in networks) if networks else None,
        throttled_s=throttling["throttled_time"] / 1e9 if reports_throttling else None,
        cpu_limit=cpu_limit,
        read_at_ns=read_at_ns,
        quota_periods=throttling.get("periods") or None,
        throttled_periods=throttling.get("throttled_periods") if throttling.get("periods") else None,
    )


def explain_unmeasured_metrics(reading: StatsReading) -> dict[str, str]:
    """Return the fields of ResourceUsage that the engine does not report, each with the reason."""
    usage = parse_usage(reading)
    reasons = {
        "read_bytes": NO_BLOCK_IO_REASON,
        "written_bytes": NO_BLOCK_IO_REASON,
        "memory_bytes": _NO_MEMORY_REASON,
        "cached_bytes": _NO_MEMORY_BREAKDOWN_REASON if usage.memory_bytes else _NO_MEMORY_REASON,
        "throttled_s": _NO_THROTTLING_REASON,
    }
    return {field: reason for field, reason in reasons.items() if getattr(usage, field) is None}


def sum_block_io_bytes(reading: StatsReading, operation: str, disks: Collection[Counter[str]] = ()) -> int | None:
    """Return the bytes read from or written to `disks` (default: all); None if the kernel does not count them."""
    if disks := disks or _select_disks(reading):
        return sum(disk[operation] for disk in disks)
    # On cgroup v2, io.stat is empty until the first I/O.
    is_cgroup_v2 = "anon" in (reading.get("memory_stats", {}).get("stats") or {})
    return 0 if is_cgroup_v2 and "blkio_stats" in reading else None


def _select_disks(
    reading: StatsReading, *, is_local: bool = False, volumes: set[tuple[int, int]] | None = None
) -> list[Counter[str]]:
    """Return the bytes of each disk, by operation.

    The kernel counts the I/O of a volume, such as one of LVM, again for each device below it. Skip such volumes.
    `volumes` remembers them between readings, so that the sum does not double when queued I/O makes counters differ.
    """
    devices: dict[tuple[int, int], Counter[str]] = defaultdict(Counter)
    for entry in reading.get("blkio_stats", {}).get("io_service_bytes_recursive") or []:
        devices[entry["major"], entry["minor"]][entry["op"].lower()] += int(entry["value"])
    disks = _identify_disks(devices, is_local=is_local)
    if volumes is not None:
        disks = set(disks) - volumes or devices.keys() - volumes or set(devices)
        volumes.update([device for device in devices.keys() - disks if devices[device].total()])
    return [devices[disk] for disk in disks]


def _identify_disks(devices: Mapping[tuple[int, int], Counter[str]], *, is_local: bool) -> Iterable[tuple[int, int]]:
    if len(devices) < 2:
        return list(devices)
    with OptionalReading():
        if is_local and _SYSFS_DEVICES.is_dir():
            return list(_find_disks(devices))
    return _infer_disks(devices)


def _find_disks(devices: Collection[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Yield the devices that sysfs does not show on top of another one, or on top of its partition."""
    folders = {(major, minor): (_SYSFS_DEVICES / f"{major}:{minor}").resolve() for major, minor in devices}
    for device, folder in folders.items():
        below = map(Path.resolve, folder.glob("slaves/*"))
        if all({lower, lower.parent}.isdisjoint(folders.values()) for lower in below):
            yield device


def _infer_disks(devices: Mapping[tuple[int, int], Counter[str]]) -> Iterable[tuple[int, int]]:
    """Return the devices of another kernel, without those whose numbers or repeated counters indicate a volume."""
    # The minor number of a virtio disk is a multiple of 16, whereas volumes are numbered consecutively.
    volume_majors = {major for major, minor in devices if major in _VOLUME_MAJORS and minor % 16}
    disks = [device for device in devices if device[0] not in volume_majors] or list(devices)
    for volume in sorted(device for device in disks if device[0] in _VOLUME_MAJORS):
        others = [devices[disk] for disk in disks if disk[0] != volume[0]]
        for below in (*others, sum(others, Counter[str]())):  # A volume may span several disks.
            if all(math.isclose(devices[volume][op], below[op], rel_tol=0.02) for op in ("read", "write")):
                disks.remove(volume)
                break
    return disks


def _sum_counters(memory: Mapping[str, int], *names: str) -> int | None:
    return sum(memory[name] for name in names) if all(name in memory for name in names) else None


class StatsStream:
    """A cache of a container's newest statistics, which a thread keeps up to date after the first request.

    The thread ends when the container exits, or when `is_wanted` is false for the seconds since the last request.
    """

    def __init__(
        self,
        request: Callable[[], StatsReading],
        stream: Callable[[], Generator[StatsReading]],
        is_wanted: Callable[[float], bool],
    ) -> None:
        self._request, self._stream, self._is_wanted = request, stream, is_wanted
        self._lock = threading.Lock()
        self._reading: StatsReading | None = None
        self._read_at_ns, self._requested_at = 0, 0.0
        self._thread: threading.Thread | None = None

    def get_newest_reading_with_time(self) -> tuple[StatsReading, int]:
        """Return the newest reading and its monotonic arrival time, which is practically when it was taken."""
        now = time.monotonic()
        with self._lock:
            self._requested_at = now
            if self._reading is not None and now - self._read_at_ns / 1e9 < STALE_AFTER_S:
                return self._reading, self._read_at_ns
        reading, read_at_ns = self.read_now()
        with self._lock:
            if not self._is_wanted(0.0):
                return reading, read_at_ns
            self._store_reading(reading)
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._read_stream, name="labkit-docker-stats", daemon=True)
                self._thread.start()
            return reading, self._read_at_ns

    def read_now(self) -> tuple[StatsReading, int]:
        """Request one reading, and return it with its time. Raises ClusterError if the container does not run."""
        reading = self._request()
        if not is_running(reading):
            raise ClusterError("the engine has no statistics of the container, which is not running")
        return reading, time.monotonic_ns()

    def _read_stream(self) -> None:
        with OptionalReading(), contextlib.closing(self._stream()) as readings:
            for reading in readings:
                with self._lock:
                    if not is_running(reading) or not self._is_wanted(time.monotonic() - self._requested_at):
                        break
                    self._store_reading(reading)
        # The next request queries the engine itself, and so reports a lasting failure or opens a new stream.
        with self._lock:
            self._reading = None

    def _store_reading(self, reading: StatsReading) -> None:
        self._reading, self._read_at_ns = reading, time.monotonic_ns()


def is_running(reading: StatsReading) -> bool:
    """Return whether a reading has values. For a container that has exited, Docker still sends empty ones."""
    return bool(reading.get("cpu_stats", {}).get("cpu_usage", {}).get("total_usage"))
