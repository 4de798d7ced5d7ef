"""Who used the CPU of the machine that drove a run, and whether other programs disturbed it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np
import pandas as pd

from labkit._internal.units import count
from labkit.analysis.frames.per_run_cache import read_once
from labkit.analysis.words import cores, number
from labkit.results.checkers import host_cpu as checker
from labkit.results.checkers.host_cpu import BUSY, HOST, IDLE, PROCESSES, CpuCounters, Series, pooled
from labkit.results.schema import IMPORTED, Block, HostCpu, LoadBlock
from labkit.results.store import Run

STEADY = 0.8
"""A round in which a processor had less than this share of its highest speed may change a conclusion."""
_PARTS = ("cores", "generator", "lab", "kernel", "others", "idle", "stolen")


def host_cpu(run: Run) -> pd.DataFrame:
    """One row per block that is accounted for, in the order they ran, short rounds included.

    block: int. cell: str, which part of the plan it belongs to. Of loads also round: int; workload, arm, intervention:
    str; counts: bool, whether it is part of the run's figures. In cores, adding up to `cores`: float, a column for each
    server on the machine by its name, generator, lab (the process that drove, and its children), kernel (its own
    threads), others, idle, stolen (by the hypervisor), and service where one was between generator and servers. NaN
    where it is not known; what is not known of lab, kernel and stolen is among the others. disturbed: bool or None,
    others and stolen were more than 10 %.
    """
    known = accounts(run)
    rows = []
    for block in run.blocks:
        if (account := known[block.block]) is not None:
            names = {"block": block.block, "cell": block.cell}
            if isinstance(block, LoadBlock):
                names |= {"workload": block.workload, "arm": block.arm, "round": block.round}
                names |= {"intervention": block.intervention or "", "counts": block.counts}
            rows.append(names | in_cores(account) | {"disturbed": account.disturbed})
    return pd.DataFrame(rows)


def in_cores(account: HostCpu) -> dict[str, float]:
    """The parts of an account, servers by name; NaN for what is not known."""
    parts = {name: getattr(account, name) for name in _PARTS}
    if account.service is not None:
        parts[checker.SERVICE] = account.service
    return dict(account.servers or {}) | {name: np.nan if value is None else value for name, value in parts.items()}


def accounts(run: Run) -> dict[int, HostCpu | None]:
    """Block -> its account: what the run notes, of a load else what its samples say; None if they do not.

    Samples that were not taken right before a server was killed do not say what it had used.
    """
    return _accounts(run, run.blocks)


def _accounts(run: Run, blocks: Sequence[Block]) -> dict[int, HostCpu | None]:
    found = {block.block: block.host_cpu for block in blocks}
    loads = [block for block in blocks if isinstance(block, LoadBlock) and block.host_cpu is None]
    if loads and (derived := _derived(run)):
        found |= {block.block: derived.of(*block.measured_ns) for block in loads}
    return found


def account_of(run: Run, blocks: Iterable[LoadBlock]) -> HostCpu | None:
    """Some blocks' accounts as one, weighted by their length; None if any of them has none."""
    lengths = [(block.block, block.measured_s) for block in blocks]
    numbers = {number for number, _ in lengths}
    known = _accounts(run, [block for block in run.blocks if block.block in numbers])
    mine = [(known[number], seconds) for number, seconds in lengths]
    whole = [(account, seconds) for account, seconds in mine if account is not None]
    return pooled(whole) if whole and len(whole) == len(mine) else None


def disturbances(run: Run) -> list[str]:
    """A sentence saying that other programs took CPU from the measurement; empty if none did, or if that is unknown."""
    if (found := shared(run)) is None:
        return []
    blocks, every, mean = found
    whom = "other programs" if mean.lab is not None else "other programs, the lab among them,"
    used = [(whom, "used", mean.others or 0.0), ("the hypervisor", "took", mean.stolen or 0.0)]
    shown = [part for part in used if part[2] >= 0.01] or used[:1]
    first, *more = [f"{who} {verb} {cores(much)}" for who, verb, much in shown]
    return [
        f"Disturbed: in {blocks} of {count(every, 'block')} {first} of {count(mean.cores, 'core')}"
        f"{''.join(f' and {other}' for other in more)}: these are figures of a machine that was shared."
    ]


def shared(run: Run) -> tuple[int, int, HostCpu] | None:
    """In how many of how many blocks other programs took CPU, and the account of these; None if in none."""
    numbers, every = disturbed_blocks(run), _measured(run)
    disturbed = [(account, block.measured_s) for block, account in every if account and block.block in numbers]
    return (len(disturbed), len(every), pooled(disturbed)) if disturbed else None


def disturbed_blocks(run: Run) -> frozenset[int]:
    """The numbers of the blocks in which other programs took CPU: their times and rates prove nothing."""
    judged = checker.disturbed([(block, account) for block, account in _measured(run) if account is not None])
    return frozenset(number for number, yes in judged.items() if yes)


def unaccounted(run: Run) -> list[str]:
    """A sentence saying that other programs' CPU is unknown for the run or some blocks; empty if all is known.

    For a run that is under way it is not known yet. An imported run has no machine to speak of.
    """
    every = _measured(run)
    unknown = [block for block, account in every if account is None or account.disturbed is None]
    if not unknown or run.state == "running" or run.experiment == IMPORTED:
        return []
    where = "" if len(unknown) == len(every) else f" in {len(unknown)} of {count(len(every), 'block')}"
    why = " (the process that drove it was killed)" if run.state == "cut off" else ""
    return [f"This run carries no account of other programs' CPU{where}{why}: whether they disturbed it is unknown."]


def uneven_speed(run: Run) -> list[str]:
    """A sentence saying that a processor was slower in some rounds than in others of the same kind; empty if none was,
    or if that is not known."""
    if (speed := slowest(run)) >= STEADY:
        return []
    return [
        f"The machine was not equally fast all the time: the same piece of work took {number(1 / speed)} times as "
        "much CPU in one round as in another of the same kind, as where cores are shared with other virtual machines. "
        "Intervals include it, single figures do not."
    ]


def slowest(run: Run) -> float:
    """A processor's speed in its slowest round, as a share of that in the fastest of the same kind; 1 if unknown."""
    speeds: dict[str, list[float]] = {}
    for block, account in _measured(run):
        if account is not None and account.speed is not None:
            speeds.setdefault(block.cell, []).append(account.speed)
    return min((min(each) / max(each) for each in speeds.values()), default=1.0)


def _measured(run: Run) -> list[tuple[Block, HostCpu | None]]:
    """The blocks in which something was measured that counts, and their accounts."""
    known = accounts(run)
    return [(block, known[block.block]) for block in run.blocks if block.has_figures and block.measured_ns]


@read_once
def _derived(run: Run) -> CpuCounters | None:
    """The account of a run that noted none, or not for all of its blocks."""
    host = run.record.host
    if host is None or not run.has("samples"):
        return None
    samples = run.table("samples").sort_values("t_ns", kind="stable").astype({"node": str, "metric": str})
    blind = any(PROCESSES in reasons for reasons in run.record.not_measured.values())
    chosen = samples[samples["metric"].isin(checker.COUNTERS)]
    series: dict[tuple[str, str], Series] = {
        (str(node), str(metric)): (rows["t_ns"].to_numpy(), rows["value"].to_numpy())
        for (node, metric), rows in chosen.groupby(["node", "metric"], sort=False)
    }
    if (HOST, BUSY) not in series:
        # Older runs sampled how busy the host was since the sample before, in percent of all cores.
        percent = samples[(samples["node"] == HOST) & (samples["metric"] == "cpu_percent")]
        times = percent["t_ns"].to_numpy()
        seconds = np.diff(times, prepend=times[:1]) / 1e9
        busy = np.cumsum(seconds * percent["value"].to_numpy() / 100 * host.cores)
        series[HOST, BUSY] = times, busy
        series[HOST, IDLE] = times, np.cumsum(seconds) * host.cores - busy
    return CpuCounters(series, host.cores, blind=blind)
