"""The sampler: a thread that reads every probe on a schedule and stores the readings in the run.

The thread runs an event loop, so an unresponsive server blocks only its own probe.

Samples are due at a fixed interval, and at the start and end of each block (one measured period of load). These due
times are called ticks.
"""

import asyncio
import bisect
import contextlib
import math
import threading
import time
from array import array
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from typing import Self

import psutil
import psycopg

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.capabilities import SupportsUsageMetrics
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.system import machine, procfs
from labkit.errors import ClusterError
from labkit.metrics.backend_process_probe import BackendProcessProbe
from labkit.metrics.container_probe import ContainerProbe
from labkit.metrics.host_probes import (
    DOCKER_PROXY,
    CpuSpeedProbe,
    HostProbe,
    KernelThreadProbe,
    LabkitCpuProbe,
    ProcessProbe,
    VirtualMachineProbe,
    find_docker_proxies,
    find_separate_kernel,
    is_local_host,
)
from labkit.metrics.lag_tracker import InitialLag, LagTracker
from labkit.metrics.node_load_probe import LOAD_SECONDS, NodeLoadProbe
from labkit.metrics.probe import DescriptiveProbe, Probe, Reading, TimestampedReadings
from labkit.metrics.probe_watchdog import ExcusedTimeout, ProbeWatchdog
from labkit.metrics.reading_failures import ReadingFailureLog
from labkit.metrics.server_probe import (
    LAG_METRICS,
    DiskUsageProbe,
    ResourceUsageProbe,
    ServerStatisticsProbe,
    explain_unmeasurable_metrics,
)
from labkit.metrics.setting_changes import SettingChangeLog
from labkit.results.checkers.host_cpu import COUNTERS, LOCAL_PROCESSES, PROCESS_CPU_SECONDS, CpuCounters
from labkit.results.schema import Event, SamplerOverhead
from labkit.results.schema.events import ProbeFailed, ProbeLate, ProbeRecovered, ReadingFailed, SamplerFailed
from labkit.results.store import Run

# Sample disk usage rarely: scanning a data directory of 1300 files takes 5 ms, longer than all other probes together.
DISK_INTERVAL_S = 60.0
PROBE_TIMEOUT_S = 2.0  # a probe that takes longer counts as failed
FLUSH_INTERVAL_S = 60.0
_MIN_RATE_SPAN_NS = 500_000_000  # CPU counters advance in steps, so a rate over a shorter time is mostly noise
_PROBE_ERRORS = (ClusterError, psycopg.Error, psutil.Error, OSError)

_ProbeResult = tuple[int, "list[Reading] | Exception"]
"""The result of reading a probe: (ns since the run's epoch, the readings or the error)."""

_BEFORE_END_S = 0.1
"""A block's last sample is taken up to this many seconds before its end, while the load is still connected."""


class SampleSchedule:
    """The times at which samples are due ("ticks"), in monotonic seconds. `missed` counts the skipped ticks."""

    def __init__(self, interval_s: float, start: float) -> None:
        self.missed = 0
        self._interval_s = interval_s
        self._regular = start + interval_s
        self._in_block: deque[float] = deque()
        self._block_start = math.inf

    @property
    def next_due(self) -> float:
        return self._in_block[0] if self._in_block else self._regular

    @property
    def is_at_block_start(self) -> bool:
        return self.next_due == self._block_start

    def align_to_block(self, start: float, end: float, load_continues: bool = False) -> None:
        """Schedule samples at a block's start and end, and evenly in between at about the usual interval."""
        spans = max(1, round((end - start) / self._interval_s))
        # Count the samples that fit into the warm-up. Adding 0.5 leaves at least half an interval between the last
        # warm-up sample and the sample at `start`.
        warmup_ticks = math.floor((start - self.next_due) / self._interval_s + 0.5)
        warmup = (self.next_due + tick * self._interval_s for tick in range(warmup_ticks))
        inner = (start + (end - start) * span / spans for span in range(spans))
        last = end if load_continues else end - min(_BEFORE_END_S, (end - start) / spans / 5)
        self._in_block = deque([*warmup, *inner, last])
        self._block_start, self._regular = start, end + self._interval_s

    def advance(self, began: float, ended: float) -> None:
        """Advance the schedule after a sample that lasted from `began` to `ended`.

        If another sample became due meanwhile, it is skipped, unless `align_to_block` scheduled it: then it is taken
        late.
        """
        was_due, elapsed_ticks = self.next_due <= began, 0
        while self._in_block and self._in_block[0] <= began:
            self._in_block.popleft()
            elapsed_ticks += 1
        if self._regular <= ended:
            skipped = math.floor((ended - self._regular) / self._interval_s) + 1
            self._regular += skipped * self._interval_s
            elapsed_ticks += skipped
        self.missed += elapsed_ticks - was_due


def _find_next_rate_time_ns(at_ns: int) -> int:
    return max(at_ns + _MIN_RATE_SPAN_NS, (at_ns // 10**9 + 1) * 10**9)


def _list_controls(nodes: Sequence[Node], probes: Sequence[Probe]) -> dict[str, object]:
    """Return the controllers of the nodes, and then those of a Compose project's other containers, by name."""
    containers = {probe.node: probe.control for probe in probes if isinstance(probe, ContainerProbe)}
    return {**{node.name: node.control for node in nodes}, **containers}


def _list_backend_pids(probes: Sequence[Probe]) -> dict[str, Sequence[int]]:
    """Return the pids of a backend on labkit's machine, by name. A notebook may have started it as its own child."""
    return {probe.node: probe.pids for probe in probes if isinstance(probe, BackendProcessProbe)}


def _uses_published_ports(run: Run, nodes: Sequence[Node], published_ports: Collection[int]) -> bool:
    """Return whether labkit reaches containers at its own machine's address, and not on their network."""
    has_containers = run.record.provider in ("docker", "compose") or bool(published_ports)
    return has_containers and any(is_local_host(node.host) for node in nodes)


class Sampler:
    """A context manager that samples `nodes`, the host and named processes into the run's `samples` table.

    `pids` maps the name of a process group, such as `generator`, to its process ids. The caller may add ids later. The
    group's name appears in the table's `node` column. The CPU time of this process and its children, apart from those
    groups and the servers, appears under the name `lab`. `probes` are extra probes to read at every tick, such as a
    ServicePoolProbe. `published_ports` are those of other containers, whose docker-proxy processes are also sampled.
    `initial_lags` has the nodes that are already behind.

    A sample is due every `interval_s`. One that cannot be taken in time is skipped and counted. `align_to_block`
    schedules samples at the start and end of a block, so that even a short block has the two samples needed to compute
    a counter's rate. A probe that fails records no values and logs one `probe_failed` event (node, probe, reason). It
    is retried at every tick, and logs `probe_recovered` when it succeeds. A DescriptiveProbe does so only if its
    subject is not running. Any other failure of it logs one `reading_failed` event. A timeout that the
    ProbeWatchdog excuses logs `probe_late`.

    With `cpu_only`, the servers are not queried and nothing is written: only the CPU counters are kept, in memory.

    `cpu_counters()` returns the CPU use so far, and `summarize_overhead()` the sampler's own cost. An error in the
    sampler itself is raised on exit.
    """

    def __init__(
        self,
        nodes: Sequence[Node],
        run: Run,
        interval_s: float = 1.0,
        pids: Mapping[str, Sequence[int]] | None = None,
        *,
        probes: Sequence[Probe] = (),
        cpu_only: bool = False,
        published_ports: Collection[int] = (),
        initial_lags: Mapping[str, InitialLag] | None = None,
    ) -> None:
        self.interval_s, self._run, self._cpu_only = interval_s, run, cpu_only
        self.ticks = self.rows = 0
        self._schedule = SampleSchedule(interval_s, time.monotonic())
        self._block: tuple[float, float, bool] | None = None
        self._unmeasurable: dict[str, dict[str, str]] = {}
        self._sampled: set[tuple[str, str]] = set()  # (node, metric)
        self.setting_log = SettingChangeLog(run)
        self._reading_failures = ReadingFailureLog(run)
        groups = dict(pids or {})
        kernel = find_separate_kernel(nodes, self._record_failed_kernel_search)
        self._host = host = VirtualMachineProbe(kernel) if kernel else HostProbe()
        self._cores = kernel.cores if kernel else machine.count_cores()
        backends = _list_backend_pids(probes)
        self._outside = {*LOCAL_PROCESSES, *backends, *groups} if kernel else set()
        if kernel and run.record.host:
            run.update(host=run.record.host.with_changes(engine_cores=kernel.cores, engine_os=kernel.os))
        self._every_tick: list[Probe] = [host, CpuSpeedProbe()]
        self._every_tick += [ProcessProbe(name, members) for name, members in groups.items()]
        if host.has_cpu_accounting and not kernel:
            self._every_tick.append(LabkitCpuProbe([*groups.values(), *backends.values()]))
            self._every_tick += [KernelThreadProbe()] if KernelThreadProbe.is_available() else []
        if proxies := self._find_docker_proxies(nodes, published_ports):
            self._every_tick.append(ProcessProbe(DOCKER_PROXY, proxies))
        self._has_hidden_forwarder = not proxies and _uses_published_ports(run, nodes, published_ports)
        # Note whether a server runs on this machine but cannot be measured. Its CPU time would otherwise be mistaken
        # for that of unrelated programs.
        self._has_unmeasured_servers = any(
            not isinstance(n.control, SupportsUsageMetrics) and is_local_host(n.host) for n in nodes
        )
        self._disk_probes: list[Probe] = []
        self._lags = LagTracker(initial_lags)
        self._add_node_probes(nodes)
        self._node_load = NodeLoadProbe({} if cpu_only else _list_controls(nodes, probes))
        self._every_tick += [self._node_load, *probes]
        self._in_flight: dict[Probe, tuple[float, asyncio.Task[_ProbeResult]]] = {}
        self._failing: set[Probe] = set()
        self._late: set[Probe] = set()
        self._watchdog = ProbeWatchdog()
        self._buffer: list[tuple[int, Reading]] = []
        self._counters: dict[tuple[str, str], tuple[array[int], array[float]]] = {}
        self._counters_lock = threading.Lock()
        self._delayed_nodes: set[str] = set()
        self._flushed_at = self._ticked_at = time.monotonic()
        self._cpu_s = self._duration_s = 0.0
        self._error: BaseException | None = None
        self._started = threading.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._wake_event: asyncio.Event | None = None
        self._ending = False
        self._sample_requests: list[threading.Event] = []
        self._thread = threading.Thread(target=self._run_loop, name="labkit-sampler", daemon=True)

    def _record_failed_kernel_search(self, reason: str) -> None:
        failure = ReadingFailed(node="Docker's engine", figure=HostProbe.figure, reason=reason)
        self._reading_failures.add_failures([failure])

    def _find_docker_proxies(self, nodes: Sequence[Node], published_ports: Collection[int]) -> list[int]:
        ports = {*(node.port for node in nodes if not isinstance(node.control, EmbeddedServer)), *published_ports}
        if ports and procfs.HAS_PROCFS:  # docker-proxy runs only on Linux
            with OptionalReading() as search:
                return find_docker_proxies(ports)
            failure = ReadingFailed(node=DOCKER_PROXY, figure=ProcessProbe.figure, reason=search.failure)
            self._reading_failures.add_failures([failure])
        return []

    def _add_node_probes(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            if not self._cpu_only:
                others = [other for other in nodes if other is not node]
                on_settings = self.setting_log.add_readings
                self._every_tick.append(ServerStatisticsProbe(node, others, lags=self._lags, on_settings=on_settings))
            if isinstance(node.control, SupportsUsageMetrics):
                self._every_tick.append(ResourceUsageProbe(node.name, node.control, fresh=not self._cpu_only))
                self._disk_probes += [] if self._cpu_only else [DiskUsageProbe(node.name, node.control)]
            else:
                self._unmeasurable[node.name] = explain_unmeasurable_metrics(node)

    def __enter__(self) -> Self:
        """Start sampling, and return once the first samples have been taken or have failed."""
        self._thread.start()
        self._started.wait()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._ending = True
        self._wake_sampler_thread()
        self._thread.join()
        if self._error is not None and error is None:
            raise self._error

    def sample_now(self) -> None:
        """Take an extra sample now, and wait until it has been taken or has failed."""
        taken = threading.Event()
        self._sample_requests.append(taken)
        self._wake_sampler_thread()
        if self._thread.is_alive():
            taken.wait(2 * PROBE_TIMEOUT_S)

    def align_to_block(self, from_ns: int, to_ns: int, *, load_continues: bool = False) -> None:
        """Sample at both boundaries of a block's measured part, and evenly in between. Times are monotonic.

        The last sample is taken slightly early, unless `load_continues` after `to_ns`.
        """
        self._block = from_ns / 1e9, to_ns / 1e9, load_continues
        self._wake_sampler_thread()

    def sample_between_loads(self) -> None:
        """Take an extra sample between two periods of load, so that no sampling interval overlaps both.

        Do nothing if a sample was just taken.
        """
        if time.monotonic() - self._ticked_at > self.interval_s / 4:
            self.sample_now()

    def cpu_counters(self) -> CpuCounters:
        """Return the CPU time counters of the host, the servers and labkit's processes, as sampled so far."""
        with self._counters_lock:
            counters = {key: (list(times), list(values)) for key, (times, values) in self._counters.items()}
            late, gaps_ns = set(self._delayed_nodes), self._reading_failures.list_cpu_gaps_ns()
        return CpuCounters(
            counters,
            self._cores,
            blind=self._has_unmeasured_servers,
            late=late,
            gaps_ns=gaps_ns,
            outside=self._outside,
            hidden_forwarder=self._has_hidden_forwarder,
        )

    def compute_recent_cpu_percent(self, name: str, since_s: float) -> dict[float, float]:
        """Return a node's or container's CPU use by monotonic time, about once a second. NaN marks a gap or restart."""
        epoch_ns, percents = self._run.epoch_ns, dict[float, float]()
        with self._counters_lock:
            if (name, PROCESS_CPU_SECONDS) not in self._counters:
                return percents
            times, values = self._counters[name, PROCESS_CPU_SECONDS]
            first = bisect.bisect_left(times, since_s * 1e9 - epoch_ns)
            times, values = times[first:], values[first:]
        begin = 0
        # Take the first sample after a whole second, so that the points stay in place as `since_s` advances.
        while times and (end := bisect.bisect_left(times, _find_next_rate_time_ns(times[begin]), begin)) < len(times):
            span_s, used_s = (times[end] - times[begin]) / 1e9, values[end] - values[begin]
            is_gap = used_s < 0 or span_s > 2 * (self.interval_s + PROBE_TIMEOUT_S)  # a kill delays `docker stats`
            percents[(epoch_ns + times[end]) / 1e9] = math.nan if is_gap else 100 * used_s / span_s
            begin = end
        return percents

    @property
    def not_measured(self) -> dict[str, dict[str, str]]:
        """For each node, the metrics that are missing from this run's samples, each with the reason."""
        reasons = dict(self._unmeasurable)
        for probe in self._every_tick:
            if probe.not_measured:
                reasons[probe.node] = {**reasons.get(probe.node, {}), **probe.not_measured}
        for node, reason in self._node_load.reasons.items():
            if (node, LOAD_SECONDS) not in self._sampled:
                reasons[node] = reasons.get(node, {}) | {LOAD_SECONDS: reason}
        for node in self._lags.diverged_nodes.copy():
            reasons[node] = reasons.get(node, {}) | dict.fromkeys(
                LAG_METRICS, "the replica has diverged from the primary"
            )
        # A metric can become available during the run, for example when a CPU limit is set.
        return {
            node: {metric: reason for metric, reason in of_node.items() if (node, metric) not in self._sampled}
            for node, of_node in reasons.items()
        }

    @property
    def missed_sample_count(self) -> int:
        return self._schedule.missed

    @property
    def cpu_cost_fraction(self) -> float:
        """The CPU time of the sampler's thread, as a fraction of its elapsed time."""
        return self._cpu_s / self._duration_s if self._duration_s else 0.0

    def summarize_overhead(self) -> SamplerOverhead:
        """Return the counts of samples taken and missed and of rows written, and the sampler's CPU cost so far."""
        return SamplerOverhead(
            interval_s=self.interval_s,
            ticks=self.ticks,
            missed=self.missed_sample_count,
            rows=self.rows,
            cpu_s=self._cpu_s,
            cost_fraction=self.cpu_cost_fraction,
        )

    def _wake_sampler_thread(self) -> None:
        if self._loop is not None and self._wake_event is not None:
            with contextlib.suppress(RuntimeError):  # the event loop is already closed
                self._loop.call_soon_threadsafe(self._wake_event.set)

    def _run_loop(self) -> None:
        try:
            asyncio.run(self._sample_until_stopped())
        except BaseException as error:
            self._error = error
            with contextlib.suppress(OSError):  # Ignore a full disk here: the load fails too and reports the error.
                self._run.record_event(SamplerFailed(reason=f"{type(error).__name__}: {error}"))
        finally:
            for taken in (self._started, *self._sample_requests):
                taken.set()

    async def _sample_until_stopped(self) -> None:
        self._loop, self._wake_event = asyncio.get_running_loop(), asyncio.Event()
        start, start_cpu = time.monotonic(), time.thread_time()
        self._schedule, disk_due = SampleSchedule(self.interval_s, start), start
        try:
            while True:
                began, ending, requests = time.monotonic(), self._ending, len(self._sample_requests)
                first_or_last = ending or not self.ticks
                if with_disk := first_or_last or began >= disk_due:
                    disk_due = began + DISK_INTERVAL_S - self.interval_s / 2
                if self._schedule.is_at_block_start:
                    self._host.reset_cpu_percent_baseline()
                await self._read_all_probes(with_disk, waits_for_all=first_or_last)
                now = time.monotonic()
                self._cpu_s, self._duration_s = time.thread_time() - start_cpu, now - start
                if ending:
                    return
                self._started.set()
                for taken in self._sample_requests[:requests]:
                    taken.set()
                del self._sample_requests[:requests]
                self._schedule.advance(began, now)
                await self._sleep_until_due(self._wake_event)
        finally:
            # Close connections first: cancelling a read makes psycopg wait for the server, which may never respond.
            for probe in (*self._every_tick, *self._disk_probes):
                probe.close()
            self._write_buffered_samples()
            self._cpu_s, self._duration_s = time.thread_time() - start_cpu, time.monotonic() - start

    async def _sleep_until_due(self, wake_event: asyncio.Event) -> None:
        """Return when a tick is due, a sample is requested, or sampling ends."""
        while True:
            wake_event.clear()
            if (block := self._block) is not None:
                self._block = None
                self._schedule.align_to_block(*block)
            if self._ending or self._sample_requests or (left_s := self._schedule.next_due - time.monotonic()) <= 0:
                return
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(wake_event.wait(), left_s)

    async def _read_all_probes(self, with_disk: bool, *, waits_for_all: bool) -> None:
        self.ticks += 1
        self._ticked_at = now = time.monotonic()
        for probe in (*self._every_tick, *(self._disk_probes if with_disk else ())):
            if probe not in self._in_flight:
                self._in_flight[probe] = (now, asyncio.create_task(self._read_probe(probe)))
        # Do not wait for the disk probes: they are slow in a container, and could delay the sample at a block boundary.
        awaited = [
            task for probe, (_, task) in self._in_flight.items() if waits_for_all or probe not in self._disk_probes
        ]
        timeout_s = PROBE_TIMEOUT_S if waits_for_all else min(PROBE_TIMEOUT_S, 0.8 * self.interval_s)
        await asyncio.sleep(0)  # Start the readings first, so that their timeouts have expired when this wait ends.
        await asyncio.wait(awaited, timeout=timeout_s)
        for probe, (started_at, task) in list(self._in_flight.items()):
            if task.done():
                del self._in_flight[probe]
                self._store_result(probe, *task.result())
            elif time.monotonic() - started_at >= PROBE_TIMEOUT_S:
                # Do not reword this message: analysis/frames/node_outages.py searches stored runs for it.
                self._report_timeout(probe, f"no answer within {PROBE_TIMEOUT_S:g} s")
        sampled_s, lags = self._lags.finish_tick()
        self._buffer += [(round(sampled_s * 1e9) - self._run.epoch_ns, reading) for reading in lags]
        self._sampled.update((node, metric) for node, metric, _ in lags)
        if time.monotonic() - self._flushed_at >= FLUSH_INTERVAL_S:
            self._write_buffered_samples()

    async def _read_probe(self, probe: Probe) -> _ProbeResult:
        try:
            with self._watchdog.watch(probe, PROBE_TIMEOUT_S):
                read = probe.read_or_record_failure if isinstance(probe, DescriptiveProbe) else probe.read
                readings = await read()
        except _PROBE_ERRORS as error:
            return self._run.now_ns(), error
        if not isinstance(readings, TimestampedReadings):
            return self._run.now_ns(), readings
        if probe is not self._node_load:  # That probe has no CPU counter.
            with self._counters_lock:
                self._delayed_nodes.add(probe.node)
        return readings.at_ns - self._run.epoch_ns, readings

    def _store_result(self, probe: Probe, t_ns: int, result: list[Reading] | Exception) -> None:
        if isinstance(probe, DescriptiveProbe):
            with self._counters_lock:
                self._reading_failures.add_failures(probe.pop_failures())
                if isinstance(result, Exception):
                    self._reading_failures.mark_stopped(probe.node, probe.metrics, t_ns)
        if isinstance(result, Exception):
            self._report_error(probe, result)
            return
        self._late.discard(probe)
        self._report_recovery(probe)
        if not self._cpu_only:
            for node, metric, _ in result if isinstance(result, TimestampedReadings) else ():
                if metric in ("read_bytes_total", "written_bytes_total") and (node, metric) not in self._sampled:
                    # On cgroup v1, only a container's first I/O shows that the kernel counts it. It was 0 until now.
                    earlier_ns = self._counters.get((node, PROCESS_CPU_SECONDS), ((), ()))[0]
                    self._buffer += [(at_ns, (node, metric, 0.0)) for at_ns in earlier_ns]
            self._buffer += [(t_ns, reading) for reading in result]
            self._sampled.update((node, metric) for node, metric, _ in result)
        with self._counters_lock:
            for node, metric, value in result:
                if metric in COUNTERS:
                    times, values = self._counters.setdefault((node, metric), (array("q"), array("d")))
                    times.append(t_ns)
                    values.append(value)
                    self._reading_failures.add_counter_reading(node, metric, t_ns)

    def _report_error(self, probe: Probe, error: Exception) -> None:
        # Omit the server log lines that a ClusterError includes: the log file is kept anyway.
        reason = error.reason if isinstance(error, ClusterError) else str(error).strip()
        if isinstance(error, ExcusedTimeout):
            self._report_timeout(probe, reason)
        else:
            self._report_failure(probe, reason or type(error).__name__)

    def _report_timeout(self, probe: Probe, reason: str) -> None:
        """Report a failure if the probe's source is unresponsive, and otherwise a late reading.

        The figures of a container or a backend's process come from Docker or the kernel, so their timeout says nothing
        about it.
        """
        if isinstance(probe, DescriptiveProbe) and PROCESS_CPU_SECONDS in probe.metrics:
            with self._counters_lock:  # Its unread CPU time must not count as that of other programs.
                self._delayed_nodes.add(probe.node)
        if self._watchdog.has_timed_out(probe, PROBE_TIMEOUT_S) and probe.name != ContainerProbe.name:
            self._report_failure(probe, reason)
            return
        if self._watchdog.has_response(probe):
            self._report_recovery(probe)
        if probe not in self._late | self._failing:
            self._late.add(probe)
            self._record_event(ProbeLate(node=probe.node, probe=probe.name, reason=reason))

    def _report_recovery(self, probe: Probe) -> None:
        if probe in self._failing:
            self._failing.remove(probe)
            self._record_event(ProbeRecovered(node=probe.node, probe=probe.name))

    def _report_failure(self, probe: Probe, reason: str) -> None:
        if probe not in self._failing:
            self._failing.add(probe)
            self._record_event(ProbeFailed(node=probe.node, probe=probe.name, reason=reason))

    def _record_event(self, event: Event) -> None:
        if not self._cpu_only:  # In CPU-only mode servers may be killed on purpose, so probe failures are expected.
            self._run.record_event(event)

    def _write_buffered_samples(self) -> None:
        self._flushed_at = time.monotonic()
        if not self._buffer:
            return
        times = [t_ns for t_ns, _ in self._buffer]
        nodes, metrics, values = zip(*(reading for _, reading in self._buffer), strict=True)
        with self._run.open_table_writer("samples") as writer:
            writer.write({"t_ns": times, "node": list(nodes), "metric": list(metrics), "value": list(values)})
        self.rows += len(times)
        self._buffer.clear()
