"""CPU usage on the machine that ran labkit, and warnings about other programs that disturbed the measurement."""

import statistics
from collections.abc import Iterable, Sequence

import numpy as np
import pandas as pd

from labkit._internal.number_formatting import format_number, format_percent, format_quantity
from labkit.analysis.frames.outside_backend import list_backend_processes
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.results.checkers import host_cpu as checker
from labkit.results.checkers.host_cpu import (
    BUSY,
    HOST,
    IDLE,
    PROCESS_CPU_SECONDS,
    CounterSeries,
    CpuCounters,
    compute_average_usage,
)
from labkit.results.schema import IMPORTED, SEPARATE_TURNS, Block, HostCpu, LoadBlock
from labkit.results.schema.events import ReadingFailed
from labkit.results.store import Run

MIN_STEADY_SPEED = 0.8
"""`uneven_speed` reports a round whose CPU speed fell below this fraction of the highest measured speed."""
_CPU_FIELDS = ("cores", "generator", "lab", "kernel", "others", "idle", "stolen")


def host_cpu(run: Run) -> pd.DataFrame:
    """Return the host's CPU usage, one row per block in execution order.

    Includes the short extra rounds that change one setting to find the bottleneck. Omits blocks without CPU data,
    unless a reading failed: their values are then NaN.

    - block (int). cell (str): the combination of settings that the block measured.
    - round (int); workload, arm (str): for load blocks only, like the next two columns.
    - intervention (str): the setting that an extra round changed; otherwise "".
    - counts (bool): whether the block is included in the run's results.
    - CPU usage in cores (float), one column per consumer: each server on this machine, generator (the load generator),
      lab (the labkit process and its children), kernel (kernel threads), others (other programs), idle, stolen (by the
      hypervisor), and service if an HTTP service was used. These columns add up to the column `cores`. An unknown value
      is NaN. If lab, kernel or stolen is unknown, its CPU usage is included in others. If `cores` are those of
      Docker's virtual machine, generator, lab, service and a backend's process ran outside it, and are not in the sum.
      Docker's port forwarding is in others if no docker-proxy process was visible, as with Docker Desktop.
    - disturbed (bool or None): whether others and stolen together exceeded 10 % of the cores.
    """
    usage_by_block = cpu_usage_by_block(run)
    unread, rows = build_unread_cpu_usage(run), []
    for block in run.blocks:
        names = {"block": block.block, "cell": block.comparison_group_key}
        if isinstance(block, LoadBlock):
            names |= {"workload": block.workload, "arm": block.arm, "round": block.round}
            names |= {"intervention": block.intervention or "", "counts": block.counts_in_results}
        if (usage := usage_by_block[block.block]) is not None:
            rows.append(names | split_cpu_usage_by_consumer(usage) | {"disturbed": usage.has_interference})
        elif unread and block.measured_span_ns:
            rows.append(names | unread | {"disturbed": None})
    return pd.DataFrame(rows)


def build_unread_cpu_usage(run: Run) -> dict[str, float]:
    """Return the keys of `split_cpu_usage_by_consumer` with NaN if a reading of CPU time failed; otherwise empty."""
    if run.record.host is None or not has_failed_cpu_reading(run):
        return {}
    names = [failure.node for failure in run._events_of(ReadingFailed) if PROCESS_CPU_SECONDS in failure.metrics]
    for batch in run.iter_table_batches("samples", ["node", "metric"]) if run.has_table("samples") else ():
        names += list(batch.loc[batch["metric"] == PROCESS_CPU_SECONDS, "node"].unique())
    servers = sorted(set(names).difference(_CPU_FIELDS))
    return dict.fromkeys([*servers, *_CPU_FIELDS], np.nan) | {"cores": run.record.host.sampled_cores}


def split_cpu_usage_by_consumer(usage: HostCpu) -> dict[str, float]:
    """Return CPU usage in cores by name: each server, the load generator, the kernel and so on; NaN if unknown."""
    parts = {name: getattr(usage, name) for name in _CPU_FIELDS}
    if usage.service is not None:
        parts[checker.SERVICE] = usage.service
    return dict(usage.servers or {}) | {name: np.nan if value is None else value for name, value in parts.items()}


def cpu_usage_by_block(run: Run) -> dict[int, HostCpu | None]:
    """Map each block number to its CPU usage, or to None if that is unknown.

    The usage comes from run.json. For a load block without it, the usage is derived from the resource samples. A killed
    server's CPU time is then missing, unless a sample was taken just before the kill.
    """
    return _compute_cpu_usage_of_blocks(run, run.blocks)


def _compute_cpu_usage_of_blocks(run: Run, blocks: Sequence[Block]) -> dict[int, HostCpu | None]:
    usage_by_block = {block.block: block.host_cpu for block in blocks}
    loads = [block for block in blocks if isinstance(block, LoadBlock) and block.host_cpu is None]
    if loads and (derived := _build_cpu_counters_from_samples(run)):
        usage_by_block |= {block.block: derived.usage_between(*block.measured_span_ns) for block in loads}
    return usage_by_block


def has_failed_cpu_reading(run: Run) -> bool:
    """Return whether a reading of the machine's or a process's CPU time failed during the run."""
    return any(metric in checker.COUNTERS for failure in run._events_of(ReadingFailed) for metric in failure.metrics)


def pooled_cpu_usage(run: Run, blocks: Iterable[LoadBlock]) -> HostCpu | None:
    """Return the duration-weighted CPU usage of some blocks; None if it is unknown for any of them."""
    lengths = [(block.block, block.measured_s) for block in blocks]
    numbers = {number for number, _ in lengths}
    usage_by_block = _compute_cpu_usage_of_blocks(run, [block for block in run.blocks if block.block in numbers])
    usages = [(usage_by_block[number], seconds) for number, seconds in lengths]
    known = [(usage, seconds) for usage, seconds in usages if usage is not None]
    return compute_average_usage(known) if known and len(known) == len(usages) else None


def disturbances(run: Run) -> list[str]:
    """Return a one-sentence warning if other programs took CPU from the run; empty if they did not, or if unknown."""
    if (summary := summarize_cpu_interference(run)) is None:
        return []
    blocks, total, mean = summary
    includes_labkit = mean.lab is None and not (run.record.host and run.record.host.engine_cores)
    others = name_other_programs(mean) + (", labkit among them," if includes_labkit else "")
    consumers = [(others, "used", mean.others or 0.0), ("the hypervisor", "took", mean.stolen or 0.0)]
    listed = [part for part in consumers if part[2] >= 0.01] or consumers[:1]
    first, *more = [f"{consumer} {verb} {format_number(amount)}" for consumer, verb, amount in listed]
    return [
        f"Disturbed: in {blocks} of {format_quantity(total, 'block')} {first} of {format_quantity(mean.cores, 'core')}"
        f"{''.join(f' and {other}' for other in more)}: these results come from a shared machine."
    ]


def summarize_cpu_interference(run: Run) -> tuple[int, int, HostCpu] | None:
    """Return how often other programs took CPU from the run, or None if they never did.

    The result is (number of disturbed blocks, number of measured blocks, mean CPU usage of the disturbed blocks).
    """
    numbers, blocks = disturbed_blocks(run), _measured_blocks_with_usage(run)
    disturbed = [(usage, block.measured_s) for block, usage in blocks if usage and block.block in numbers]
    return (len(disturbed), len(blocks), compute_average_usage(disturbed)) if disturbed else None


def is_mostly_stolen(usage: HostCpu) -> bool:
    """Return whether the hypervisor took more CPU than other programs did, so that closing them would help little."""
    return (usage.stolen or 0) > (usage.others or 0)


def was_disturbed_by_programs(run: Run) -> bool:
    """Return whether a run was disturbed, and mainly by programs that the user could close."""
    summary = summarize_cpu_interference(run)
    return summary is not None and not is_mostly_stolen(summary[2])


def name_other_programs(*usages: HostCpu | None, capitalize: bool = False) -> str:
    """Name the consumers of the share `others`, which includes Docker's port forwarder if that was not visible."""
    name = "Other programs" if capitalize else "other programs"
    includes_forwarding = any(usage is not None and usage.others_include_forwarding for usage in usages)
    return f"{name} (including Docker's port forwarding)" if includes_forwarding else name


def name_other_programs_in(*runs: Run, capitalize: bool = False) -> str:
    """Apply `name_other_programs` to all blocks of some runs."""
    return name_other_programs(*(block.host_cpu for run in runs for block in run.blocks), capitalize=capitalize)


def describe_external_cpu(usage: HostCpu) -> str:
    """Return a phrase such as "Other programs used 30 % of the CPU"."""
    culprit = "Other virtual machines" if is_mostly_stolen(usage) else name_other_programs(usage, capitalize=True)
    return f"{culprit} used {format_percent(usage.external_cores / usage.cores)} of the CPU"


def describe_disturbed_turns(run: Run, blocks: Sequence[Block]) -> str:
    """Return a warning, without a full stop, if other programs disturbed separate turns among `blocks`; else ""."""
    turns = [block for block in blocks if isinstance(block, LoadBlock) and block.phase == SEPARATE_TURNS]
    disturbed = [turn for turn in turns if turn.disturbed]
    if not (usages := [(turn.host_cpu, turn.measured_s) for turn in disturbed if turn.host_cpu]):
        return ""
    when = f"in {len(disturbed)} of {format_quantity(len(turns), 'turn')}"
    limited = {result.workload for result in run.record.interleaved if result.node_cpus}
    if {turn.workload for turn in turns} <= limited:
        when += " under the CPU quota"
    return f"{describe_external_cpu(compute_average_usage(usages))} {when}: that comparison may be off"


def disturbed_blocks(run: Run) -> frozenset[int]:
    """Return the numbers of the blocks in which other programs took CPU, making latency and throughput unreliable."""
    verdicts = checker.find_blocks_with_cpu_interference(
        [(block, usage) for block, usage in _measured_blocks_with_usage(run) if usage is not None]
    )
    return frozenset(number for number, is_disturbed in verdicts.items() if is_disturbed)


def compute_disturbed_cpu_share(run: Run, blocks: Sequence[Block]) -> float:
    """Return the share of the cores that other programs and the hypervisor took, averaged over some blocks of a run.

    A block that they did not disturb counts as 0, and so does one whose CPU usage is unknown.
    """
    disturbed, usage_by_block = disturbed_blocks(run), cpu_usage_by_block(run)
    taken_s = sum(
        block.measured_s * usage.external_cores / usage.cores
        for block in blocks
        if block.block in disturbed and (usage := usage_by_block[block.block])
    )
    return taken_s / sum(block.measured_s for block in blocks) if taken_s else 0.0


def unaccounted(run: Run) -> list[str]:
    """Return a one-sentence warning if other programs' CPU usage is unknown for some blocks; otherwise empty.

    There is no warning for a run in progress, whose usage is not known yet, or for an imported run, which has no host.
    """
    blocks = _measured_blocks_with_usage(run)
    unknown = [block for block, usage in blocks if usage is None or usage.has_interference is None]
    if not unknown or run.state == "running" or run.experiment == IMPORTED:
        return []
    where = "" if len(unknown) == len(blocks) else f" in {len(unknown)} of {format_quantity(len(blocks), 'block')}"
    why = " (its labkit process was killed)" if run.state == "cut off" else ""
    return [f"This run has no record of other programs' CPU{where}{why}: whether they disturbed the run is unknown."]


def uneven_speed(run: Run) -> list[str]:
    """Return a one-sentence warning if the CPU speed varied between rounds with equal settings; otherwise empty.

    The list is also empty if the speed is unknown. The factor compares the extremes of short, noisy timings, so it is
    high even on an idle machine, and is not among a run's warnings.
    """
    if (speed := compute_slowest_relative_cpu_speed(run)) >= MIN_STEADY_SPEED:
        return []
    return [
        f"The machine's speed varied: the same fixed task took {format_number(1 / speed)} times as "
        "much CPU in one round as in another of the same kind, as happens when virtual machines share cores. "
        "Confidence intervals include this noise; single values do not."
    ]


def compute_slowest_relative_cpu_speed(run: Run) -> float:
    """Return how much the CPU's speed varied between rounds, as slowest ÷ fastest; 1 if unknown.

    Only rounds with the same settings are compared, and the lowest such ratio is returned.
    """
    speeds: dict[str, dict[int, list[float]]] = {}
    for block, usage in _measured_blocks_with_usage(run):
        if usage is not None and usage.speed is not None:
            # A single turn is too short for a reliable speed, so average each batch of turns.
            number = block.batch if isinstance(block, LoadBlock) and block.batch is not None else block.block
            speeds.setdefault(block.comparison_group_key, {}).setdefault(number, []).append(usage.speed)
    means = ([statistics.fmean(values) for values in by_number.values()] for by_number in speeds.values())
    return min((min(cell_speeds) / max(cell_speeds) for cell_speeds in means), default=1.0)


def _measured_blocks_with_usage(run: Run) -> list[tuple[Block, HostCpu | None]]:
    """Return the blocks that count towards the run's results, each with its CPU usage."""
    usage_by_block = cpu_usage_by_block(run)
    return [
        (block, usage_by_block[block.block]) for block in run.blocks if block.has_results and block.measured_span_ns
    ]


@cache_per_run
def _build_cpu_counters_from_samples(run: Run) -> CpuCounters | None:
    """Build CPU counters from the samples, for a run whose run.json lacks the CPU usage of some or all blocks."""
    host = run.record.host
    if host is None or not run.has_table("samples") or has_failed_cpu_reading(run):
        return None
    samples = run.table("samples").sort_values("t_ns", kind="stable").astype({"node": str, "metric": str})
    has_unmeasured_servers = any(PROCESS_CPU_SECONDS in reasons for reasons in run.record.not_measured.values())
    counter_samples = samples[samples["metric"].isin(checker.COUNTERS)]
    series: dict[tuple[str, str], CounterSeries] = {
        (str(node), str(metric)): (rows["t_ns"].to_numpy(), rows["value"].to_numpy())
        for (node, metric), rows in counter_samples.groupby(["node", "metric"], sort=False)
    }
    if (HOST, BUSY) not in series:
        # Older runs have no counters, only the host's CPU usage since the previous sample, in percent of all cores.
        percent = samples[(samples["node"] == HOST) & (samples["metric"] == "cpu_percent")]
        times = percent["t_ns"].to_numpy()
        seconds = np.diff(times, prepend=times[:1]) / 1e9
        busy = np.cumsum(seconds * percent["value"].to_numpy() / 100 * host.cores)
        series[HOST, BUSY] = times, busy
        series[HOST, IDLE] = times, np.cumsum(seconds) * host.cores - busy
    outside = (*checker.LOCAL_PROCESSES, *list_backend_processes(run)) if host.engine_cores else ()
    return CpuCounters(series, host.sampled_cores, blind=has_unmeasured_servers, outside=outside)
