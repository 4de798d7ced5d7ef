"""Attribution of the host's CPU time to servers, the HTTP service, load generators, labkit, the kernel and others.

The sampler reads the kernel's counters for the whole machine (proc(5), /proc/stat) and for each process involved.
Kernel threads are counted separately: they do disk and network work, mostly for the servers under load. The remaining
busy time, including interrupts that are charged to no process, is attributed to other programs.

The machine's CPU time is counted in clock ticks, whereas that of a process is exact. A share may therefore be off by a
few ticks: about 4 % over half a second on two cores.
"""

from collections.abc import Collection, Hashable, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from labkit.results.schema import Block, HostCpu, LoadBlock

HOST, GENERATOR, LAB, KERNEL, SERVICE = "host", "generator", "lab", "kernel", "service"
LOCAL_PROCESSES = (SERVICE, GENERATOR, LAB, KERNEL, "docker-proxy")
"""The process groups that are sampled on labkit's own kernel, wherever the servers run."""
NON_SERVERS = (HOST, *LOCAL_PROCESSES)
"""The names in the column `node` of the samples that are neither nodes nor containers."""
BUSY, IDLE, STOLEN = "cpu_busy_seconds_total", "cpu_idle_seconds_total", "cpu_stolen_seconds_total"
PROCESS_CPU_SECONDS = "cpu_seconds_total"
SPEED_UNITS, SPEED_CPU = "speed_pieces_total", "speed_pieces_cpu_seconds_total"
"""The counters of `CpuSpeedProbe`: how often it has run its fixed computation, and the CPU time that this took."""
COUNTERS = (BUSY, IDLE, STOLEN, PROCESS_CPU_SECONDS, SPEED_UNITS, SPEED_CPU)
_MIN_DURATION_S = 1.0
"""Blocks shorter than this are too short to measure CPU usage, so their repetitions are averaged."""
_MIN_TURN_S = 3.0
"""The same for turns. Docker's own work on statistics and health checks can exceed the limit in a shorter one."""

CounterSeries = tuple[Sequence[int] | npt.NDArray[np.int64], Sequence[float] | npt.NDArray[np.float64]]
"""The samples of one counter, as two parallel sequences: (times in ns, ascending; values)."""


class CpuCounters:
    """The CPU counters of one machine, by node and metric, which can be queried for any time span.

    Args:
        cores: the machine's core count.
        blind: whether the machine runs servers whose CPU time could not be measured.
        late: the servers whose counters are updated with a delay, as Docker's are. CPU time that they have not
            reported yet must not be attributed to other programs.
        outside: the process groups that use none of these cores, because the machine is Docker's virtual machine.
            Their usage is reported, but explains none of the machine's busy time.
        gaps_ns: the spans in which the readings of a counter failed.
        hidden_forwarder: whether Docker forwards published ports in a process that cannot be measured.
    """

    def __init__(
        self,
        counters: Mapping[tuple[str, str], CounterSeries],
        cores: int,
        *,
        blind: bool = False,
        late: Collection[str] = (),
        outside: Collection[str] = (),
        gaps_ns: Collection[tuple[float, float]] = (),
        hidden_forwarder: bool = False,
    ) -> None:
        self._has_hidden_forwarder = hidden_forwarder
        self._monotonic = {
            key: _remove_counter_resets(series, restarts=key[0] != HOST)
            for key, series in counters.items()
            if len(series[0]) > 1
        }
        self._outside, self._gaps_ns = outside, gaps_ns
        self._cores, self._has_unmeasured_servers, self._delayed_nodes = cores, blind, late

    def usage_between(self, from_ns: int, to_ns: int) -> HostCpu | None:
        """Return the CPU usage between two times; None if the samples do not cover enough of the span.

        Counters are interpolated linearly between samples.
        """
        span = self._find_sampled_span(from_ns, to_ns)
        if span is None:
            return None
        busy_s = self._compute_counter_increase(HOST, BUSY, *span) or 0.0
        idle_s = self._compute_counter_increase(HOST, IDLE, *span) or 0.0
        stolen_s = self._compute_counter_increase(HOST, STOLEN, *span)
        cpu_s_by_process = self._compute_cpu_s_by_process(*span)
        total_s = busy_s + idle_s + (stolen_s or 0.0)
        if total_s <= 0:
            return None
        cores_per_cpu_s = self._cores / total_s

        cpu_s_by_process.setdefault(GENERATOR, 0.0)
        cores_by_process = {name: cpu_s * cores_per_cpu_s for name, cpu_s in cpu_s_by_process.items()}
        # Take out the process groups that have their own field. The servers remain.
        generator = cores_by_process.pop(GENERATOR)
        lab = cores_by_process.pop(LAB, None)
        kernel = cores_by_process.pop(KERNEL, None)
        service = cores_by_process.pop(SERVICE, None)
        servers: dict[str, float] | None = None
        others: float | None = None
        if self._are_all_servers_measured(*span):
            servers = cores_by_process
            attributed_s = sum(cpu_s for name, cpu_s in cpu_s_by_process.items() if name not in self._outside)
            others = max(busy_s - attributed_s, 0.0) * cores_per_cpu_s
        return HostCpu(
            cores=self._cores,
            servers=servers,
            generator=generator,
            lab=lab,
            others=others,
            idle=idle_s * cores_per_cpu_s,
            stolen=None if stolen_s is None else stolen_s * cores_per_cpu_s,
            kernel=kernel,
            service=service,
            speed=self._compute_cpu_speed(*span),
            others_include_forwarding=self._has_hidden_forwarder,
        )

    def _compute_cpu_s_by_process(self, from_ns: int, to_ns: int) -> dict[str, float]:
        """Return the CPU seconds that each server and each other process group used in a span."""
        cpu_s_by_process = {}
        for name, metric in self._monotonic:
            if metric == PROCESS_CPU_SECONDS:
                cpu_s_by_process[name] = self._compute_counter_increase(name, metric, from_ns, to_ns) or 0.0
        return cpu_s_by_process

    def _are_all_servers_measured(self, from_ns: int, to_ns: int) -> bool:
        """Return whether every server's CPU time is known. A delayed counter must cover at least half of the span."""
        if self._has_unmeasured_servers:
            return False
        for node in self._delayed_nodes:
            covered_ns = self._measure_covered_ns(node, PROCESS_CPU_SECONDS, from_ns, to_ns)
            if 2 * covered_ns < to_ns - from_ns:
                return False
        return True

    def _find_sampled_span(self, from_ns: int, to_ns: int) -> tuple[int, int] | None:
        """Return the part of a span that the machine's samples cover; None if it is less than half."""
        if not {(HOST, BUSY), (HOST, IDLE)} <= self._monotonic.keys():
            return None
        half_ns = (to_ns - from_ns) / 2
        if any(min(to_ns, end) - max(from_ns, start) > half_ns for start, end in self._gaps_ns):
            return None  # The missing share would appear as zero, and be attributed to other programs.
        times, _ = self._monotonic[HOST, BUSY]
        first_ns, last_ns = max(from_ns, int(times[0])), min(to_ns, int(times[-1]))
        return (first_ns, last_ns) if last_ns - first_ns >= half_ns else None

    def _compute_cpu_speed(self, from_ns: int, to_ns: int) -> float | None:
        units = self._compute_counter_increase(HOST, SPEED_UNITS, from_ns, to_ns)
        cpu_s = self._compute_counter_increase(HOST, SPEED_CPU, from_ns, to_ns)
        return units / cpu_s if units and cpu_s else None

    def _measure_covered_ns(self, node: str, metric: str, from_ns: int, to_ns: int) -> int:
        """Return how many ns of [from_ns, to_ns] lie between a counter's first and last sample; 0 if it has none."""
        if (node, metric) not in self._monotonic:
            return 0
        times, _ = self._monotonic[node, metric]
        return min(to_ns, int(times[-1])) - max(from_ns, int(times[0]))

    def _compute_counter_increase(self, node: str, metric: str, from_ns: int, to_ns: int) -> float | None:
        """Return a counter's increase over a span; None if there is no such counter."""
        if (node, metric) not in self._monotonic:
            return None
        times, values = self._monotonic[node, metric]
        before, after = np.interp([from_ns, to_ns], times, values)
        # The samples may end before the span does, as Docker updates its counters only once a second. Extrapolate to
        # the whole span if they cover at least half of it.
        counted_ns = self._measure_covered_ns(node, metric, from_ns, to_ns)
        is_mostly_uncovered = 2 * counted_ns < to_ns - from_ns
        return float(after - before) * (1.0 if is_mostly_uncovered else (to_ns - from_ns) / counted_ns)


def _remove_counter_resets(
    series: CounterSeries, *, restarts: bool
) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.float64]]:
    """Return a counter's samples, adjusted so that the values start at 0 and never decrease.

    If `restarts` is true, a decrease means that a server restarted and counts from zero again. Otherwise a decrease
    counts as no change, which suits the host's counters: they fall only through rounding or iowait accounting
    (proc(5)).
    """
    times, values = np.asarray(series[0], dtype=np.int64), np.asarray(series[1], dtype=np.float64)
    steps = np.diff(values)
    steps = np.where(steps < 0, values[1:] if restarts else 0.0, steps)
    return times, np.concatenate([[0.0], np.cumsum(steps)])


def compute_average_usage(weighted_usages: Sequence[tuple[HostCpu, float]]) -> HostCpu:
    """Return the weighted mean of several CPU usages of one machine. A field is None if it is None in any of them."""
    total_weight = sum(weight for _, weight in weighted_usages)

    def compute_weighted_mean(values: Sequence[float | None]) -> float | None:
        known = [value for value in values if value is not None]
        if len(known) < len(values):
            return None
        return sum(value * weight for value, (_, weight) in zip(known, weighted_usages, strict=True)) / total_weight

    by_node = [usage.servers for usage, _ in weighted_usages if usage.servers is not None]
    names = dict.fromkeys(name for usage in by_node for name in usage)
    servers = None
    if len(by_node) == len(weighted_usages):
        servers = {name: compute_weighted_mean([usage.get(name, 0.0) for usage in by_node]) or 0.0 for name in names}
    parts: dict[str, Any] = {
        name: compute_weighted_mean([getattr(usage, name) for usage, _ in weighted_usages])
        for name in HostCpu.model_fields.keys() - {"cores", "servers", "others_include_forwarding"}
    }
    parts["others_include_forwarding"] = any(usage.others_include_forwarding for usage, _ in weighted_usages)
    return HostCpu(cores=weighted_usages[0][0].cores, servers=servers, **parts)


def _is_too_short_to_judge(block: Block) -> bool:
    is_turn = isinstance(block, LoadBlock) and block.batch is not None
    return block.measured_s < (_MIN_TURN_S if is_turn else _MIN_DURATION_S)


def find_blocks_with_cpu_interference(usages: Sequence[tuple[Block, HostCpu]]) -> dict[int, bool | None]:
    """Return, by block number, whether other programs took enough CPU to disturb the block; None if unknown.

    The kernel counts CPU time in clock ticks, which are too coarse for a short block. So a block of less than a second,
    or a turn of less than three, is judged by the average over all its repetitions. The short diagnostic rounds that
    look for the bottleneck are averaged by workload and arm.
    """
    groups: dict[Hashable, list[tuple[Block, HostCpu]]] = {}
    for block, usage in usages:
        key: Hashable = block.block
        if isinstance(block, LoadBlock) and block.intervention:
            key = block.workload, block.arm
        elif _is_too_short_to_judge(block):
            key = block.comparison_group_key
        groups.setdefault(key, []).append((block, usage))
    by_block: dict[int, bool | None] = {}
    for group in groups.values():
        weighted = [(usage, block.measured_s) for block, usage in group]
        average = group[0][1] if len(group) == 1 else compute_average_usage(weighted)
        for block, _ in group:
            by_block[block.block] = (
                average.has_interference_and_is_saturated if block.depends_on_timeouts else average.has_interference
            )
    return by_block
