"""A `read-consistency` run as frames: how often anomalies were seen, what policies cost, when they stood still."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal

import numpy as np
import pandas as pd

from labkit._internal.names import PRIMARY_ONLY, Anomaly
from labkit.analysis.frames.diagnosis import ERROR_LIMIT
from labkit.analysis.frames.rows import grouped
from labkit.analysis.statistics import intervals
from labkit.errors import RunUnreadable
from labkit.experiments.read_consistency.promises import ANOMALIES, ruled_out
from labkit.results.checkers.consistency import PAUSE_NS
from labkit.results.schema import WRONG_ANSWER, ConsistencyBlock, Found
from labkit.results.store import Run

RARE = 1e-3
"""An anomaly that was not seen is called absent once it is shown to be rarer than this."""
MEASURES = (
    "reads_per_s",
    "read_p50_ms",
    "read_p99_ms",
    "commits_per_s",
    "commit_p50_ms",
    "commit_p99_ms",
    "write_read_p50_ms",
    "write_read_p99_ms",
    "on_primary",
)
Span = tuple[int, int]


def blocks(run: Run) -> list[ConsistencyBlock]:
    """The blocks that were driven to their end. Raises RunUnreadable if there is none."""
    whole = [block for block in run.blocks_of(ConsistencyBlock) if block.is_whole]
    if not whole:
        raise RunUnreadable(f"{run.id} has no finished block: it was cut off before anything was measured")
    return whole


def gone(run: Run, block: ConsistencyBlock) -> list[str]:
    """The servers that answered when the run began, and not throughout this block; no scenario had a hand in it."""
    return [node.name for node in run.record.nodes if node.name in block.gone or node.name not in block.nodes]


def failure(block: ConsistencyBlock) -> str:
    """That operations failed though nothing was disturbed, in words; empty if hardly any did. Timeouts count too."""
    if block.disturbances:
        return ""
    failed = sum(block.sqlstates.values())
    asked = block.reads + block.commits + failed
    if block.sqlstates.get(WRONG_ANSWER) or failed > ERROR_LIMIT * asked:
        worst = max(block.sqlstates, key=lambda state: (state == WRONG_ANSWER, block.sqlstates[state]))
        return (
            f"with {block.policy} {failed:,} of {asked:,} operations failed in round {block.round + 1}, such as "
            f"{block.problems[worst]}"
        )
    none = f"with {block.policy} no commit succeeded on {block.primary} in round {block.round + 1}"
    return "" if block.commits else none


def _is_spoiled(run: Run, group: Iterable[ConsistencyBlock]) -> bool:
    """Without its replicas a policy reads from the primary, and misses nothing. The control needs none."""
    return any(failure(block) or (block.policy != PRIMARY_ONLY and gone(run, block)) for block in group)


def anomalies(run: Run) -> pd.DataFrame:
    """One row per scenario, policy and anomaly, over all rounds.

    levels: str, synchronous_commit of the writers, on which the rate depends: `on`, `on and off, mixed`.
    scenario, policy, anomaly: str. chances: int, operations that could have shown it; count: int, those that did.
    share, low, high: float, with its 95 % interval over rounds. ruled_out: bool, whether the policy promises that
    there is none. verdict: str, `seen`, `absent` (shown to be rarer than `RARE`) or `unknown`; more: int, operations
    that it takes to know. worst_ms: float, the longest that something missed had been there; NaN if nothing was missed.
    spoiled: bool, a server was gone or operations failed, so nothing is counted.
    """
    rows = []
    for (scenario, policy), group in _cells(run).items():
        spoiled = _is_spoiled(run, group)
        counted = [] if spoiled else group
        for anomaly in ANOMALIES:
            found = pooled(counted, anomaly)
            rounds = _in_blocks(counted, anomaly)
            low, high = intervals.share_of_rounds([r.count for r in rounds], [r.chances for r in rounds])
            more = max(0, intervals.trials_for(RARE) - found.chances)
            verdict = "seen" if found.count else "unknown" if more else "absent"
            rows.append(
                {"scenario": scenario, "policy": policy, "anomaly": anomaly, "levels": _levels(group)}
                | {"chances": found.chances, "count": found.count}
                | {"share": found.count / found.chances if found.chances else np.nan, "low": low, "high": high}
                | {"ruled_out": all(anomaly in ruled_out(block) for block in group), "verdict": verdict}
                | {"more": 0 if found.count or spoiled else more, "spoiled": spoiled}
                | {"worst_ms": np.nan if found.worst_ms is None else found.worst_ms}
            )
    return pd.DataFrame(rows)


def _levels(group: Iterable[ConsistencyBlock]) -> str:
    levels = dict.fromkeys(level for block in group for level in block.levels)
    return " and ".join(levels) + ", mixed" * (len(levels) > 1)


def first_scenario(frame: pd.DataFrame) -> pd.DataFrame:
    """The rows of the first scenario, which is the steady one where that was asked for."""
    first: pd.DataFrame = frame[frame["scenario"] == frame["scenario"].iloc[0]]
    return first


def first_reads(run: Run) -> pd.DataFrame:
    """How often the first read after an own write missed it: one row per scenario, policy and level of commits.

    scenario, policy, level: str. reads, missed: int. share, low, high: float, with its 95 % interval over rounds.
    pause_ms: float, from the commit's answer to the read, the median of the rounds' medians. Empty if the run has not
    counted them.
    """
    rows = []
    for (scenario, policy), group in _cells(run).items():
        every = [first for block in group for first in block.first_reads if not _is_spoiled(run, group)]
        for level, mine in grouped(every, lambda first: first.level).items():
            reads, missed = [first.reads for first in mine], [first.missed for first in mine]
            share = (sum(missed) / sum(reads), *intervals.share_of_rounds(missed, reads))
            pause_ms = float(np.median([first.pause_p50_ms for first in mine]))
            rows.append((scenario, policy, level, sum(reads), sum(missed), *share, pause_ms))
    columns = ["scenario", "policy", "level", "reads", "missed", "share", "low", "high", "pause_ms"]
    return pd.DataFrame(rows, columns=columns)


def times_as_often(pairs: Sequence[tuple[ConsistencyBlock, ConsistencyBlock]], anomaly: Anomaly) -> tuple[float, ...]:
    """How many times as often the second blocks of paired rounds showed an anomaly, and the 95 % limits of that.

    Half a find is added to each block, so that a round without any has a ratio too.
    """
    sides = (_in_blocks(side, anomaly) for side in zip(*pairs, strict=True))
    before, after = ([(found.count + 0.5) / (found.chances + 1) for found in side] for side in sides)
    return tuple(map(float, intervals.ratio_of_pairs(before, after)))


def pooled(group: Iterable[ConsistencyBlock], anomaly: Anomaly) -> Found:
    """What was found of an anomaly in several blocks together, with the witness of the first that has one."""
    every = _in_blocks(group, anomaly)
    worst = [found.worst_ms for found in every if found.worst_ms is not None]
    return Found(
        anomaly=anomaly,
        chances=sum(found.chances for found in every),
        count=sum(found.count for found in every),
        versions=dict(sum((Counter(found.versions) for found in every), Counter())),
        ms=dict(sum((Counter(found.ms) for found in every), Counter())),
        worst_ms=max(worst) if worst else None,
        witness=next((found.witness for found in every if found.witness), []),
    )


def _in_blocks(group: Iterable[ConsistencyBlock], anomaly: Anomaly) -> list[Found]:
    return [found for block in group for found in block.found if found.anomaly == anomaly]


def staleness(run: Run) -> pd.DataFrame:
    """How far behind reads were: one row per scenario and policy.

    scenario, policy: str. share: float, of the reads that missed a commit which had been acknowledged to anyone.
    versions_p50, versions_p99: float, how many versions of a register these were behind; ms_p50, ms_p99, ms_worst:
    float, for how long the first one that they missed had been acknowledged; NaN where none was missed. Percentiles are
    rounded up to the steps in which a run counts them.
    """
    rows = []
    for (scenario, policy), group in _cells(run).items():
        found = pooled(group, "unseen-write")  # its sizes are those of every stale read, whatever the bound
        reads = sum(span.operations for block in group for span in block.served if span.what == "reads")
        worst = np.nan if found.worst_ms is None else found.worst_ms
        row = {"scenario": scenario, "policy": policy, "ms_worst": worst}
        row["share"] = sum(found.versions.values()) / reads if reads else np.nan
        for percent in (50, 99):
            row[f"versions_p{percent}"] = _reached(found.versions, percent)
            row[f"ms_p{percent}"] = min(_reached(found.ms, percent), worst)
        rows.append(row)
    return pd.DataFrame(rows)


def _reached(counts: Mapping[Any, int], percent: int) -> float:
    """The first upper bound that so many percent of what was counted do not exceed; NaN if nothing was."""
    if not counts:
        return np.nan
    bounds = sorted(counts)
    up_to = np.cumsum([counts[bound] for bound in bounds])
    return float(bounds[int(np.searchsorted(up_to, up_to[-1] * percent / 100))])


def costs(run: Run) -> pd.DataFrame:
    """One row per scenario and policy: workload, scenario, policy: str; rounds: int; and each of `MEASURES` with its
    95 % interval over rounds (`_low`, `_high`; NaN for fewer than three): means, of the p99s the median. `on_primary`
    is the share of reads that the primary answered.

    `ratio`, `ratio_low`, `ratio_high`: its reads per second ÷ those of the primary alone, over paired rounds.
    """
    rows = []
    cells = _cells(run)
    for (scenario, policy), group in cells.items():
        row = {"workload": group[0].workload, "scenario": scenario, "policy": policy, "rounds": len(group)}
        for name in MEASURES:
            values = [value for block in group if (value := getattr(block, name)) is not None]
            of = intervals.median if name.endswith("p99_ms") else intervals.mean
            middle, low, high = map(float, of(values)) if values else (np.nan,) * 3
            row |= {name: middle, f"{name}_low": low, f"{name}_high": high}
        alone = {block.round: block.reads_per_s for block in cells.get((scenario, PRIMARY_ONLY), [])}
        pairs = [(alone[block.round], block.reads_per_s) for block in group if block.round in alone]
        ratio, low, high = np.nan, np.nan, np.nan
        if pairs and policy != PRIMARY_ONLY:
            ratio, low, high = map(float, intervals.ratio_of_pairs(*zip(*pairs, strict=True)))
        rows.append(row | {"ratio": ratio, "ratio_low": low, "ratio_high": high})
    return pd.DataFrame(rows)


def stalls(run: Run) -> pd.DataFrame:
    """One row per block in which something was disturbed: block, round: int; scenario, policy, cause: str;
    disturbed_s: float, how long; reads_s, commits_s: float, the longest time in which no session's read was answered,
    and no commit."""
    rows = []
    for block in blocks(run):
        if not block.disturbances:
            continue
        longest = [max((end - begin for begin, end in pauses(block, what)), default=0) / 1e9 for what in _SERVED]
        begins, ends = min(d.from_ns for d in block.disturbances), max(d.to_ns for d in block.disturbances)
        cause = "; ".join(dict.fromkeys(f"{each.cause} ({each.node})" for each in block.disturbances))
        place = (block.block, block.round, block.scenario, block.policy)
        rows.append((*place, cause, (ends - begins) / 1e9, *longest))
    columns = ["block", "round", "scenario", "policy", "cause", "disturbed_s", "reads_s", "commits_s"]
    return pd.DataFrame(rows, columns=columns)


_SERVED: Sequence[Literal["reads", "commits"]] = ("reads", "commits")


def pauses(block: ConsistencyBlock, what: Literal["reads", "commits"]) -> list[Span]:
    """When no node answered a session's read, or acknowledged a commit, for so long that people notice."""
    found, reached = [], block.from_ns
    for span in sorted((span for span in block.served if span.what == what), key=lambda span: span.from_ns):
        if span.from_ns - reached > PAUSE_NS:
            found.append((reached, span.from_ns))
        reached = max(reached, span.to_ns)
    return [*found, (reached, block.to_ns)] if block.to_ns - reached > PAUSE_NS else found


def _cells(run: Run) -> dict[tuple[str, str], list[ConsistencyBlock]]:
    """Scenario and policy -> its blocks, in the order in which they were first measured."""
    return grouped(blocks(run), lambda block: (block.scenario, block.policy))
