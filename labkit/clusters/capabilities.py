"""Protocols for controlling servers: `NodeControl`, which every node has, and the optional capabilities.

Test for a capability with `isinstance(control, Killable)`. For example, an embedded node can be killed and measured,
and an attached one cannot.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple, Protocol, Self, runtime_checkable

from labkit.errors import ClusterError

if TYPE_CHECKING:
    from labkit.clusters.system.task_times import ProcessTimes

StopMode = Literal["fast", "smart", "immediate"]
KillScope = Literal["tree", "postmaster"]
MIN_CPUS = 0.01
"""The smallest CPU limit of a node."""


@dataclass(frozen=True)
class ResourceUsage:
    """The resource usage of a node. Counters are totals since the node started; None means not measurable.

    Attributes:
        cpu_s: CPU seconds, user and system.
        memory_bytes: private memory of all processes, plus shared memory counted once.
        cached_bytes: page cache charged to the node.
        read_bytes: bytes fetched from storage, without hits in the page cache.
        written_bytes: bytes written to files by an embedded server, or to block devices by a container.
        received_bytes, sent_bytes: network traffic.
        throttled_s: time spent waiting because of the CPU limit.
        cpu_limit: CPUs that the node may use; all of the machine's if it has no limit.
        read_at_ns: time of the reading, on the monotonic clock; None means just now.
        quota_periods, throttled_periods: the periods of a container's CPU quota in which it ran, and was throttled.
        failures: the exception's type and text for each field whose reading failed.
    """

    cpu_s: float | None = None
    memory_bytes: int | None = None
    cached_bytes: int | None = None
    read_bytes: int | None = None
    written_bytes: int | None = None
    received_bytes: int | None = None
    sent_bytes: int | None = None
    throttled_s: float | None = None
    cpu_limit: float | None = None
    read_at_ns: int | None = None
    quota_periods: int | None = None
    throttled_periods: int | None = None
    failures: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)


@dataclass(frozen=True)
class SignalTiming:
    """When a node's processes were signalled, on the monotonic clock.

    `first_ns` is taken just before the first signal, and `last_ns` just after the last one. `last_ns` is None for a
    container, because labkit cannot observe the signals that Docker sends.
    """

    first_ns: int
    last_ns: int | None = None

    @property
    def took_ms(self) -> float | None:
        return None if self.last_ns is None else (self.last_ns - self.first_ns) / 1e6


@runtime_checkable
class NodeControl(Protocol):
    """The basic operations on one server, such as start and stop. An attached server refuses most of them."""

    def start(self) -> None: ...

    def stop(self, mode: StopMode = "fast") -> None: ...

    def kill(self, scope: KillScope = "tree") -> SignalTiming:
        """Send SIGKILL to all processes of the server simultaneously, or only to the postmaster."""
        ...

    def pause(self) -> SignalTiming:
        """Freeze all processes of the server simultaneously."""
        ...

    def resume(self) -> None: ...

    def running(self) -> bool:
        """Return whether the server process exists; it may not accept queries yet."""
        ...

    def log_tail(self, lines: int = 20) -> str: ...

    def describe_location(self) -> Mapping[str, str | int | None]:
        """Return details for locating the server: its process or container, data directory and log."""
        ...


@runtime_checkable
class Killable(NodeControl, Protocol):
    """A node whose processes labkit can signal. An attached node, by contrast, refuses `kill` and `pause`."""

    def kill_orphaned_backends(self) -> bool:
        """Send SIGKILL to backends that have outlived their postmaster; return whether there were any."""
        ...

    def is_paused(self) -> bool: ...


@runtime_checkable
class Isolatable(Protocol):
    """A node that can be disconnected from its network while its server keeps running."""

    def isolate(self) -> None: ...

    def rejoin_network(self) -> None: ...


class SupportsNetworkFaults(Protocol):
    """A protocol for partitioning, delaying and healing a node's links. `heal()` without a node heals all links."""

    def partition(self, node: str) -> None: ...

    def delay(self, node: str, delay_ms: float) -> None: ...

    def heal(self, node: str = "") -> None: ...

    def partitioned(self) -> set[str]: ...


@runtime_checkable
class CpuLimitable(Protocol):
    """A node whose CPU usage can be limited."""

    def set_cpu_limit(self, cpus: float | None) -> None:
        """Limit the node to `cpus` CPUs; None removes the limit."""
        ...

    def cpu_limit(self) -> float | None:
        """Return the number of CPUs to which the node is limited; None if it has no limit."""
        ...


@runtime_checkable
class SupportsUsageMetrics(Protocol):
    """A node whose resource usage can be measured."""

    @property
    def unmeasured_metrics(self) -> Mapping[str, str]:
        """The reason for each field of ResourceUsage that cannot be measured on this node.

        It must not raise. The samples report a failed reading.
        """
        ...

    def read_resource_usage(self) -> ResourceUsage:
        """Return the node's resource usage since its start. Raises ClusterError if the node is not running."""
        ...

    def disk_usage(self) -> Mapping[str, int]:
        """Return the allocated disk space: `data_directory_bytes`, which includes pg_wal, and `pg_wal_bytes`."""
        ...


class CpuTimes(NamedTuple):
    """The seconds that all cores have spent in each state since boot, in the order of /proc/stat."""

    user: float
    nice: float
    system: float
    idle: float
    iowait: float
    irq: float
    softirq: float
    steal: float


class KernelLoad(NamedTuple):
    """One reading of a Linux kernel's /proc/loadavg and /proc/stat."""

    averages: tuple[float, float, float]
    runnable: int  # without the reader itself
    cpu_times: CpuTimes


class KernelReader(Protocol):
    """A reader of the load of a kernel on which labkit itself does not run."""

    cores: int
    os: str

    def read_load(self) -> KernelLoad:
        """Return the current load. Raises ClusterError; a later call tries again."""
        ...

    def close(self) -> None:
        """Release the reader's resources."""
        ...


@runtime_checkable
class SupportsSeparateKernel(Protocol):
    """A node that may run in a virtual machine on labkit's computer, as with Docker Desktop."""

    def find_separate_kernel(self) -> KernelReader | None:
        """Return a reader of the node's kernel; None if that is also labkit's kernel. Raises ClusterError."""
        ...


class TaskReading(NamedTuple):
    """The processes of each running node, and the time of the reading on the monotonic clock."""

    processes: Mapping[str, list[ProcessTimes]]
    at_ns: int


class TaskReader(Protocol):
    """A reader of how long the tasks of several nodes have run and have waited for a core."""

    may_block: bool
    """Whether a reading can wait for another program, and so needs a thread."""

    def read_tasks(self) -> TaskReading:
        """Read the tasks of all nodes. Raises ClusterError; a later call tries again."""
        ...

    def close(self) -> None:
        """Release the reader's resources."""
        ...


@runtime_checkable
class SupportsTaskTimes(Protocol):
    """A node whose load can be measured."""

    def open_task_reader(self, controls: Mapping[str, Self]) -> TaskReader:
        """Return one reader for these nodes of the same cluster. Raises ClusterError if the system allows none."""
        ...


@runtime_checkable
class SupportsOnDemandUsageMetrics(Protocol):
    """A node whose `read_resource_usage` may be up to 1 s old, but which can also take a fresh reading on request."""

    @property
    def min_usage_span_s(self) -> float:
        """The shortest period, in seconds, for which fresh readings reliably give a rate."""
        ...

    def read_fresh_resource_usage(self) -> ResourceUsage:
        """Measure the usage now, if possible. This is slower than `read_resource_usage`. Raises ClusterError."""
        ...


@runtime_checkable
class SupportsOfflineFileAccess(Protocol):
    """A node whose data directory can be read and changed while its server is down."""

    @property
    def data_directory_path(self) -> str:
        """The path of the data directory, as this node's programs see it."""
        ...

    def write_file(self, name: str, text: str, *, append: bool = False) -> None:
        """Write a file of the data directory, as the server's user. Raises ClusterError."""
        ...

    def remove_file(self, name: str) -> None:
        """Delete a file of the data directory, if it exists. Raises ClusterError."""
        ...

    def list_files(self, folder: str) -> list[str]:
        """List a folder of the data directory, in arbitrary order. Raises ClusterError."""
        ...

    def read_file(self, name: str, offset: int, length: int) -> bytes:
        """Read a byte range of a file in the data directory; empty if it is missing. Raises ClusterError."""
        ...

    def run_program(self, name: str, *arguments: str, password: str = "") -> str:
        """Run one of PostgreSQL's programs as the server's user, and return its output.

        `password` is for the server that the program connects to. Raises ClusterError with the program's message if it
        fails.
        """
        ...

    def read_setting(self, name: str) -> str:
        """Read a setting from the configuration files. Raises ClusterError on failure or without a data directory."""
        ...

    def copy_data_directory_to(self, folder: Path) -> None:
        """Copy the data directory of a stopped server into a new folder on this machine.

        Raises BadInput if the folder exists. Raises ClusterError if the copy fails, and then leaves no folder behind.
        """
        ...

    def delete_data_directory(self) -> None:
        """Delete the data directory to make room for a base backup. Raises ClusterError if the server is running."""
        ...


@runtime_checkable
class SupportsFileDamage(Protocol):
    """A node whose files can be deliberately damaged for an experiment, whether or not its server is running."""

    @property
    def owner_uid(self) -> int:
        """The user id that the server's files belong to, as the node sees it."""
        ...

    def run_shell_script(self, script: str) -> None:
        """Run a shell script in the data directory: as root in a container, or else as labkit's own user.

        Raises ClusterError with the script's message if it fails.
        """
        ...


@runtime_checkable
class SupportsReplicaRebuild(Protocol):
    """A provider that can rebuild and remove replicas."""

    def rebuild_replica(self, name: str, node: str) -> None:
        """Rebuild a node as a replica, replacing its data by a base backup of the current primary.

        Raises ClusterError if the node is the only primary, or if there is no primary.
        """
        ...

    def remove_replicas(self, name: str) -> list[str]:
        """Remove every node except the primary, with its data and replication slot; return their names."""
        ...


def list_files_or_none(control: NodeControl, folder: str = ".") -> list[str] | None:
    """List a folder of a node's data directory; None if the provider has no file access, or the listing fails."""
    if isinstance(control, SupportsOfflineFileAccess):
        with contextlib.suppress(ClusterError):
            return control.list_files(folder)
    return None
