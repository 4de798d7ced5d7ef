"""Probes of the host machine and of labkit's own processes."""

import asyncio
import contextlib
import ipaddress
import os
import socket
import sys
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psutil

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.capabilities import CpuTimes, KernelReader, SupportsSeparateKernel
from labkit.clusters.node import Node
from labkit.clusters.system import processes, procfs
from labkit.errors import ClusterError
from labkit.metrics.probe import DescriptiveProbe, Reading
from labkit.results.checkers.host_cpu import (
    BUSY,
    HOST,
    IDLE,
    KERNEL,
    LAB,
    PROCESS_CPU_SECONDS,
    SPEED_CPU,
    SPEED_UNITS,
    STOLEN,
)

NO_CPU_ACCOUNTING = (
    "this system has no CPU accounting: the CPU time of other programs and the hypervisor's steal time are unknown"
)
_LOAD_AVERAGES = ("load1", "load5", "load15")
_CPU_METRICS = ("cpu_percent", BUSY, IDLE, STOLEN)
_MEMORY_METRICS = ("memory_used_bytes", "memory_available_bytes", "cached_bytes")
_NETWORK_METRICS = ("received_bytes_total", "sent_bytes_total")


def _read_cpu_times() -> CpuTimes:
    """Return the seconds that all cores together have spent in each state.

    macOS serves only 2 to 10 requests a second for the totals (host_statistics), and then repeats its last response.
    The counters of each core have no such limit. On Linux their sum is less exact, because each is rounded to a tick.
    """
    cores = psutil.cpu_times(percpu=True) if sys.platform == "darwin" else [psutil.cpu_times()]
    return CpuTimes(*(sum(getattr(core, state, 0.0) for core in cores) for state in CpuTimes._fields))


def _has_cpu_accounting() -> bool:
    with OptionalReading():
        return procfs.HAS_PROCFS and sum(psutil.cpu_times()) > 0
    return True  # The samples report the failure, and a later one may succeed.


class HostProbe(DescriptiveProbe):
    """A probe of the whole machine: load averages, total CPU, memory and network traffic.

    Network traffic includes the loopback interface, through which a local cluster is reached.
    """

    node, name = "host", "host"
    figure, metrics = "load average and CPU use", (*_LOAD_AVERAGES, "runnable", *_CPU_METRICS)

    def __init__(self) -> None:
        self.has_cpu_accounting = _has_cpu_accounting()
        """Whether the kernel provides CPU accounting. Some sandboxes report only zeros."""
        self.not_measured: dict[str, str] = {}
        if not procfs.HAS_PROCFS:
            self.not_measured["runnable"] = "this operating system does not report its runnable tasks"
        if not self.has_cpu_accounting:
            self.not_measured |= dict.fromkeys((BUSY, IDLE, STOLEN), NO_CPU_ACCOUNTING)
        self._cpu_before: tuple[float, float] | None = None

    def reset_cpu_percent_baseline(self) -> None:
        """Omit `cpu_percent` from the next reading, where it would cover time before the measured period began."""
        self._cpu_before = None

    async def read(self) -> list[Reading]:
        values: dict[str, float] = {}
        with self.tolerate_failure(self.figure, self.metrics):
            values |= await self._read_load_and_cpu()
        with self.tolerate_failure("memory use", _MEMORY_METRICS):
            values |= self._read_memory()
        with self.tolerate_failure("network traffic", _NETWORK_METRICS):
            # All threads share psutil's correction for overflows, which takes two samplers' readings for an overflow.
            network = psutil.net_io_counters(nowrap=False)
            if network is None:
                raise OSError("the machine has no network interface")
            values |= {"received_bytes_total": network.bytes_recv, "sent_bytes_total": network.bytes_sent}
        return [(self.node, metric, float(value)) for metric, value in values.items()]

    def _read_memory(self) -> dict[str, float]:
        memory = psutil.virtual_memory()
        values: dict[str, float] = {"memory_used_bytes": memory.used, "memory_available_bytes": memory.available}
        if hasattr(memory, "cached"):
            values["cached_bytes"] = memory.cached
        else:
            self.not_measured["cached_bytes"] = "this operating system does not report its page cache"
        return values

    async def _read_load_and_cpu(self) -> dict[str, float]:
        values: dict[str, float] = {}
        with self.tolerate_failure("load average", _LOAD_AVERAGES):
            values.update(zip(_LOAD_AVERAGES, psutil.getloadavg(), strict=True))
        if procfs.HAS_PROCFS:
            with self.tolerate_failure("runnable tasks", ["runnable"]):
                values["runnable"] = procfs.count_runnable_tasks()
        with self.tolerate_failure("CPU use", _CPU_METRICS):
            return values | self._compute_cpu_metrics(_read_cpu_times())
        self.reset_cpu_percent_baseline()
        return values

    def _compute_cpu_metrics(self, times: Any) -> dict[str, float]:
        """Return the host's CPU time counters, and `cpu_percent` since the previous reading if there was one."""
        stolen = getattr(times, "steal", 0.0)
        idle = times.idle + getattr(times, "iowait", 0.0)
        # Add up the busy fields, because `total - idle` can decrease through rounding on an idle machine. Leave out
        # guest time, which `user` and `nice` already include.
        busy = sum(getattr(times, field, 0.0) for field in ("user", "nice", "system", "irq", "softirq"))
        total = busy + idle + stolen
        metrics = {BUSY: busy, IDLE: idle, STOLEN: stolen} if self.has_cpu_accounting else {}
        if self._cpu_before is not None and total > self._cpu_before[0]:
            total_s, idle_s = total - self._cpu_before[0], idle - self._cpu_before[1]
            metrics["cpu_percent"] = max(100 * (1 - idle_s / total_s), 0.0)
        self._cpu_before = total, idle
        return metrics


class VirtualMachineProbe(HostProbe):
    """A HostProbe that takes the load averages and CPU use from the virtual machine in which the servers run."""

    def __init__(self, kernel: KernelReader) -> None:
        super().__init__()
        self._kernel, self.has_cpu_accounting = kernel, True
        self._thread = ThreadPoolExecutor(1, "labkit-kernel-probe")
        for metric in self.metrics:
            self.not_measured.pop(metric, None)
        with OptionalReading():  # The samples report any other failure.
            try:
                kernel.read_load()  # the first reading starts a container, which may take longer than a tick
            except ClusterError as error:
                self.not_measured |= dict.fromkeys(self.metrics, error.reason)

    async def _read_load_and_cpu(self) -> dict[str, float]:
        try:
            load = await asyncio.wrap_future(self._thread.submit(self._kernel.read_load))
        except ClusterError:
            if BUSY in self.not_measured:  # The run already has the reason. Keep sampling memory and network traffic.
                return {}
            raise
        averages = dict(zip(_LOAD_AVERAGES, load.averages, strict=True))
        return {**averages, "runnable": load.runnable, **self._compute_cpu_metrics(load.cpu_times)}

    def close(self) -> None:
        self._thread.submit(self._kernel.close)
        self._thread.shutdown(wait=False)


def find_separate_kernel(nodes: Sequence[Node], on_failure: Callable[[str], None] | None = None) -> KernelReader | None:
    """Return a reader of the nodes' kernel if they are containers in a virtual machine that labkit is outside of.

    `on_failure` receives the type and text of an unexpected exception.
    """
    for node in nodes:
        if isinstance(node.control, SupportsSeparateKernel):
            with OptionalReading() as search, contextlib.suppress(ClusterError):  # the container may have been removed
                return node.control.find_separate_kernel()
            if search.failure and on_failure:
                on_failure(search.failure)
    return None


class CpuSpeedProbe(DescriptiveProbe):
    """A probe of CPU speed, which measures the CPU time of a small, fixed computation.

    No kernel counter shows the CPU's effective speed. If another virtual machine uses the sibling hyperthread, or the
    processor is hot, the same program takes up to twice the CPU time, which affects every result.
    """

    node, name = HOST, "speed"
    figure, metrics = "CPU speed", (SPEED_UNITS, SPEED_CPU)
    _WORK = range(2_000)  # The computation takes about 0.1 ms.
    _TRIES = 2  # Time the computation twice and keep the faster time, in case one try was interrupted.

    def __init__(self) -> None:
        self._computation_count, self._cpu_ns = 0, 0

    async def read(self) -> list[Reading]:
        self._computation_count += 1
        self._cpu_ns += min(self._time_fixed_computation() for _ in range(self._TRIES))
        return [(self.node, SPEED_UNITS, float(self._computation_count)), (self.node, SPEED_CPU, self._cpu_ns / 1e9)]

    def _time_fixed_computation(self) -> int:
        begun_ns, total = time.thread_time_ns(), 0
        for number in self._WORK:
            total += number * number
        return time.thread_time_ns() - begun_ns


class ProcessProbe(DescriptiveProbe):
    """A probe of the total CPU time and resident memory of a group of processes and their children.

    The caller may add to `pids` later. The CPU time of a process that has exited stays in the total while any process
    of the group is alive.
    """

    name = "processes"
    figure, metrics = "resource usage", (PROCESS_CPU_SECONDS, "memory_bytes")

    def __init__(self, node: str, pids: Sequence[int]) -> None:
        self.node, self._pids = node, pids
        self._processes: dict[int, psutil.Process] = {}
        self._cpu_s: dict[int, float] = {}

    async def read(self) -> list[Reading]:
        memory_bytes, exit_error = [], None
        for pid in self._pids:
            try:
                used_s, memory = self._read_process_usage(pid)
                for child in procfs.list_children_of_all_threads(pid) if procfs.HAS_PROCFS else ():
                    # The CPU time of a child that has exited is added to its parent's.
                    with contextlib.suppress(psutil.NoSuchProcess):
                        child_s, child_memory = self._read_process_usage(child)
                        used_s, memory = used_s + child_s, memory + child_memory
                memory_bytes.append(memory)
                # Never let the counter decrease. A child's CPU time is briefly missing between its exit and the moment
                # at which it is added to the parent's.
                self._cpu_s[pid] = max(used_s, self._cpu_s.get(pid, 0.0))
            except (psutil.NoSuchProcess, FileNotFoundError) as error:
                exit_error = error
        if exit_error is not None and not memory_bytes:
            raise exit_error
        return [
            *self.report_psutil_cpu(sum(self._cpu_s.values())),
            (self.node, "memory_bytes", float(sum(memory_bytes))),
        ]

    async def is_subject_gone(self, error: Exception) -> bool:
        if isinstance(error, FileNotFoundError):
            return not all(map(psutil.pid_exists, self._pids))
        return await super().is_subject_gone(error)

    def _read_process_usage(self, pid: int) -> tuple[float, int]:
        """Return the CPU seconds of a process and its reaped children, and its resident memory."""
        process = self._processes.get(pid) or psutil.Process(pid)
        self._processes[pid] = process
        with process.oneshot():
            times = process.cpu_times()
            reaped_s = times.children_user + times.children_system
            return times.user + times.system + reaped_s, process.memory_info().rss


class LabkitCpuProbe(DescriptiveProbe):
    """A probe of the CPU time of this process and its children, excluding PostgreSQL and the processes in `others`."""

    node, name = LAB, "lab"
    figure, metrics = "CPU use", (PROCESS_CPU_SECONDS,)

    def __init__(self, others: Sequence[Sequence[int]]) -> None:
        self._excluded_pids = others
        self._ticks: dict[int, int] = {}
        self._ended_ticks = 0

    async def read(self) -> list[Reading]:
        ticks_by_pid: dict[int, int] = {}
        others = {pid for pids in self._excluded_pids for pid in pids}
        started = [*procfs.list_children_of_all_threads(os.getpid()), *processes.list_launched_orphans()]
        self._collect_cpu_ticks(started, others, ticks_by_pid)
        # Keep our own total of the CPU time of children that have exited. The kernel has such a total too, but it
        # includes the PostgreSQL servers.
        self._ended_ticks += sum(ticks for pid, ticks in self._ticks.items() if ticks_by_pid.get(pid, -1) < ticks)
        self._ticks = ticks_by_pid
        own_s = 0.0 if os.getpid() in others else time.process_time()
        ticks = self._ended_ticks + sum(ticks_by_pid.values())
        return [(self.node, PROCESS_CPU_SECONDS, own_s + ticks / procfs.TICKS_PER_S)]

    def _collect_cpu_ticks(self, pids: Sequence[int], others: set[int], ticks_by_pid: dict[int, int]) -> None:
        for pid in pids:
            try:
                command, fields = procfs.read_stat(pid)
                if pid in others or command == "postgres":
                    continue
                ticks_by_pid[pid] = procfs.sum_own_cpu_ticks(fields)
                self._collect_cpu_ticks(procfs.list_children(pid), others, ticks_by_pid)
            except (*procfs.GONE_OR_HIDDEN, psutil.NoSuchProcess):  # the process has exited meanwhile
                continue


class KernelThreadProbe(DescriptiveProbe):
    """A probe of the CPU time of kernel threads: the cost of disk and network I/O that no process is charged for.

    There are about sixty such threads on two cores, and over a thousand on a large machine. To keep its own cost below
    2 % of one core, the probe skips readings when necessary, and repeats its last value instead.
    """

    node, name = KERNEL, "kernel threads"
    figure, metrics = "CPU use", (PROCESS_CPU_SECONDS,)
    _KTHREADD_PID = 2  # kthreadd is the parent of all other kernel threads.
    _MAX_CPU_SHARE = 0.02

    def __init__(self) -> None:
        self._ticks: dict[int, int] = {}
        self._total = 0
        self._due_s = 0.0

    @classmethod
    def is_available(cls) -> bool:
        """Return whether kernel threads are visible. They are hidden inside a container, and without /proc."""
        with OptionalReading():
            return procfs.HAS_PROCFS and procfs.read_stat(cls._KTHREADD_PID)[0] == "kthreadd"
        return False

    async def read(self) -> list[Reading]:
        if (begun_s := time.monotonic()) >= self._due_s:
            ticks_by_pid: dict[int, int] = {}
            for pid in [self._KTHREADD_PID, *procfs.list_children(self._KTHREADD_PID)]:
                with contextlib.suppress(*procfs.GONE_OR_HIDDEN):  # the thread has exited meanwhile
                    ticks_by_pid[pid] = procfs.sum_own_cpu_ticks(procfs.read_stat(pid)[1])
            if self._due_s:
                self._total += sum(max(ticks - self._ticks.get(pid, 0), 0) for pid, ticks in ticks_by_pid.items())
            self._ticks = ticks_by_pid
            ended_s = time.monotonic()
            self._due_s = ended_s + (ended_s - begun_s) / self._MAX_CPU_SHARE
        return [(self.node, PROCESS_CPU_SECONDS, self._total / procfs.TICKS_PER_S)]


DOCKER_PROXY = "docker-proxy"
"""The Docker process that forwards a host port to a container."""


def find_docker_proxies(ports: Collection[int]) -> list[int]:
    """Return the pids of the docker-proxy processes that forward these ports. Their CPU time counts as the servers'."""
    pids = []
    for process in psutil.process_iter(["name", "cmdline"]):
        arguments = process.info["cmdline"] or []
        if process.info["name"] == DOCKER_PROXY and "-host-port" in arguments:
            port = arguments[arguments.index("-host-port") + 1]
            pids += [process.pid] if port in map(str, ports) else []
    return pids


def is_local_host(host: str) -> bool:
    """Return whether a host name or address belongs to this machine. If that is unknown, it counts as local."""
    if not host or host.startswith(("/", "@")):
        return True
    with OptionalReading():
        resolved = {str(info[4][0]).partition("%")[0] for info in socket.getaddrinfo(host, None)}
        local = {each.address.partition("%")[0] for addresses in psutil.net_if_addrs().values() for each in addresses}
        return any(address in local or ipaddress.ip_address(address).is_loopback for address in resolved)
    return True
