"""The answer of read-consistency: whether sessions see their own writes. Each rate names its level of commits."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.names import PRIMARY_ONLY, REGISTERS, Anomaly
from labkit._internal.replication import Replication
from labkit._internal.units import all_of, count
from labkit.analysis.answers import changes, digits
from labkit.analysis.answers.changes import MOST_ROWS
from labkit.analysis.answers.wal_flush import unflushed_commits
from labkit.analysis.charts import Chart, Grid, GridCell
from labkit.analysis.frames.diagnosis import GENERATOR_LIMIT
from labkit.analysis.frames.host_cpu import shared
from labkit.analysis.frames.rows import each
from labkit.experiments.read_consistency.promises import ANOMALIES, WORDS
from labkit.experiments.read_consistency.rates import (
    anomalies,
    blocks,
    costs,
    first_reads,
    first_scenario,
    pooled,
    stalls,
    times_as_often,
)
from labkit.results.checkers.comparisons import IN_TURN
from labkit.results.schema.answer import Answer, Doubt, Next, Row
from labkit.results.store import Run

_OWN: Anomaly = "stale-own-write"
_FORK: Anomaly = "long-fork"
_APPLIED = "remote-apply"
_WHILE = {
    "replica-behind": "While a replica was behind",
    "replay-held": "While a replica's replay was held up",
    "replica-dies": "When a replica died",
    "failover": "During a failover",
}


def answer(run: Run) -> Answer:
    """Of the first scenario: round-robin if its sessions missed their writes, else the policy that missed most."""
    every = anomalies(run)
    first = first_scenario(every)
    own = _of(first, _OWN)
    says, adds, short = _heading(run, own)
    block, think_s = blocks(run)[0], float(run.parameters.get("think_s") or 0)
    when = f"after a pause of {digits.duration(1e3 * think_s)}" if think_s else "at once"
    setup = [block.scenario, block.mode, f"synchronous_commit = {own[0].levels}", f"sessions read {when}"]
    if delay_s := float(run.parameters.get("delay_s") or 0):
        setup.append(f"replicas replay {digits.duration(1e3 * delay_s)} late")
    return Answer(
        question="Do users see their own writes when they read from replicas?",
        says=says,
        adds=adds,
        short=short,
        setup=", ".join([*setup, *([] if block.workload == REGISTERS else [f"with {block.workload}"])]),
        rows=tuple(map(_row, own[:MOST_ROWS])),
        doubts=(
            *_broken(every),
            *_too_few(first if block.observers else first[first["anomaly"] != _FORK]),
            *_busy(run),
            *unflushed_commits(run),
        ),
        next=(_cheapest(run, own), _order(_of(first, _FORK), block.observers), _trouble(run, every)),
        notes=(*_applied(run), *_unobserved(first)) if block.observers else (),
    )


def picture(run: Run) -> Chart | None:
    """How often each policy showed each anomaly; those that none showed are counted above it."""
    first = first_scenario(anomalies(run))
    shown = [name for name in ANOMALIES if name == _OWN or (_only(first, name)["verdict"] != "absent").any()]
    levels = _of(first, _OWN)[0].levels
    rows = {
        str(policy) + ("" if (its := mine["levels"].iloc[0]) == levels else f" (level {its})"): [
            _cell(row) for row in each(mine) if row.anomaly in shown
        ]
        for policy, mine in first.groupby("policy", sort=False)
    }
    never = len(ANOMALIES) - len(shown)
    hint = f"{count(never, 'other kind was', 'other kinds were')} looked for and not seen" if never else ""
    title = f"Share of reads with an anomaly, at synchronous_commit = {levels}"
    return Grid(title, [WORDS[name] for name in shown], rows, hint=hint)


def _only(rows: pd.DataFrame, anomaly: Anomaly) -> pd.DataFrame:
    return rows[rows["anomaly"] == anomaly]


def _of(rows: pd.DataFrame, anomaly: Anomaly) -> list[Any]:
    """The policies that showed it most come first, the control last."""
    return sorted(
        each(_only(rows, anomaly)), key=lambda row: (row.policy == PRIMARY_ONLY, -row.count / max(row.chances, 1))
    )


def _cell(row: Any) -> GridCell:
    if row.verdict == "seen":
        return GridCell(digits.percent(row.share), tone="red")
    return GridCell("none", tone="blue") if row.verdict == "absent" else GridCell("unknown")


def _row(row: Any) -> Row:
    known = row.verdict != "unknown"
    value, low, high = (digits.known(100 * share) if known else None for share in (row.share, row.low, row.high))
    if not row.count:  # its bound takes reads as independent, and may be many times too low
        low = high = None
    remark = "not counted" if row.spoiled else f"{row.count:,} of {row.chances:,}, level {row.levels}"
    return Row(label=row.policy, measure="missed, %", value=value, low=low, high=high, better="less", remark=remark)


def _heading(run: Run, own: Sequence[Any]) -> tuple[str, str, str]:
    """The answer, its second sentence, and its short form."""
    tried = [row for row in own if row.policy != PRIMARY_ONLY]
    seen, clean = ([row for row in tried if row.verdict == verdict] for verdict in ("seen", "absent"))
    if not tried:
        return "Unknown: only the primary was read.", "", "only the primary was read"
    scenario = "" if tried[0].scenario == "steady" else f"The scenario was {tried[0].scenario}."
    if not seen and not clean:
        if any(row.spoiled for row in tried):
            return "Cannot tell.", "The servers did not answer throughout.", "cannot tell: servers failed"
        return "Cannot tell.", "There were too few reads after a write.", "cannot tell: too few reads"
    if not seen:
        alike = [row for row in clean if row.levels == clean[0].levels]
        # Without the policy it would read as if replicas never missed a write.
        policies = all_of(row.policy for row in alike) if len(alike) < 3 else f"these {len(alike)} policies"
        none = f"With {policies}, none of {sum(row.chances for row in alike):,} reads missed them"
        at = f"synchronous_commit = {clean[0].levels}"
        few = "" if clean == tried else f"Unknown for {count(len(tried) - len(clean), 'policy', 'policies')}."
        return f"{none}, at {at}.", few or scenario, f"{policies}: no own write missed (level {clean[0].levels})"
    main = next((row for row in seen if row.policy == IN_TURN), seen[0])
    share, at = digits.percent(main.share), f"synchronous_commit = {main.levels}"
    policies = count(len(clean), "other policy that uses", "other policies that use")
    others = f"{policies} replicas missed none." if clean else ""
    return (
        f"With {main.policy}, {share} of reads missed the user's own write, at {at}.",
        _by_level(run, main) or scenario or others,
        f"{main.policy}: {share} missed own writes (level {main.levels})",
    )


def _by_level(run: Run, main: Any) -> str:
    """A rate of mixed levels holds for none of them."""
    every = first_reads(run)
    mine = every[(every["scenario"] == main.scenario) & (every["policy"] == main.policy)]
    shares = [f"{digits.percent(row.share) if row.missed else 'none'} at {row.level}" for row in each(mine)]
    return f"Of the first reads: {', '.join(shares)}." if len(shares) > 1 else ""


def _cheapest(run: Run, own: Sequence[Any]) -> Next:
    """Of the policies under which no session missed its write."""
    clean = [row.policy for row in own if row.verdict == "absent" and row.policy != PRIMARY_ONLY]
    found = first_scenario(costs(run))
    found = found[found["policy"].isin(clean)]
    if not clean:
        said = "No policy that reads from replicas is shown to."
    elif shared(run):
        said = f"{all_of(clean)} missed none. Other programs ran, so they are not ranked."
    elif run.parameters.get("think_s"):  # then all answer about as many reads
        best = next(each(found.sort_values("read_p50_ms", kind="stable")))
        said = f"{best.policy} missed none, and had the lowest median latency: {digits.duration(best.read_p50_ms)}."
    else:
        best = next(each(found.sort_values("reads_per_s", ascending=False, kind="stable")))
        served = f"The primary served {digits.percent(best.on_primary)}."
        said = f"{best.policy} missed none, at {digits.figure(best.reads_per_s)} reads/s{_against(best)}. {served}"
    section = "What did readers see, and what does it cost to see none of it?"
    return Next(question="Which policy avoids it?", answer=said, section=section)


def _against(cost: Any) -> str:
    if np.isnan(cost.ratio_low):
        return ""
    return f": {digits.change_range(cost.ratio_low - 1, cost.ratio_high - 1)} % against the primary alone"


def _order(forks: Sequence[Any], observers: int) -> Next:
    seen = [row for row in forks if row.verdict == "seen"]
    if seen:
        most = seen[0]
        said = (
            f"No. With {most.policy}, {digits.percent(most.share)} of snapshots contradicted another one "
            f"(level `{most.levels}`)."
        )
    elif all(row.verdict == "absent" for row in forks):
        said = f"None of {sum(row.chances for row in forks):,} snapshots contradicted another one in this run."
    elif not observers:
        said = "This run did not look: `observers` was off."
    elif any(row.spoiled for row in forks):
        said = "Unknown: the servers did not answer throughout."
    else:
        said = "Unknown: there were too few snapshots."
    section = "Two readers see two commits in opposite orders"
    return Next(question="Do all see commits in the same order?", answer=said, section=section)


def _trouble(run: Run, every: pd.DataFrame) -> Next:
    """The most missed writes and the longest standstill while something was disturbed."""
    question = "What if a replica is in trouble?"
    own = _of(every[every["scenario"] != "steady"], _OWN)
    if not own:
        command = "labkit run read-consistency -p scenarios=steady,replay-held"
        return Next(question=question, answer="This run did not try that.", command=command)
    if (most := own[0]).count:
        missed = f"{digits.percent(most.share)} of reads missed an own write"
        said = f"{_WHILE.get(most.scenario, most.scenario)}, {missed} with {most.policy} (level `{most.levels}`)."
    elif few := [row.policy for row in own if row.verdict == "unknown"]:
        said = f"Unknown: too few reads with {all_of(dict.fromkeys(few))}."
    else:
        said = "No session missed its write."
    stood = [
        (seconds, what, row.policy)
        for row in each(stalls(run))
        for seconds, what in ((row.reads_s, "Reads"), (row.commits_s, "Commits"))
    ]
    seconds, what, policy = max(stood, key=lambda stall: stall[0], default=(0, "", ""))
    said += f" {what} stopped for {digits.duration(1e3 * seconds)} with {policy}." if seconds else ""
    return Next(question=question, answer=said, section="And when a replica is in trouble?")


def _broken(every: pd.DataFrame) -> list[Doubt]:
    """Policies that showed what they rule out. For the control that makes the run not valid."""
    return [
        Doubt(
            phrase=f"{row.policy} broke its promise ({row.scenario}): {WORDS[row.anomaly]}, {row.count:,} of "
            f"{row.chances:,}",
            tag="broken promise",
        )
        for row in each(every[every["ruled_out"] & (every["count"] > 0) & (every["policy"] != PRIMARY_ONLY)])
    ]


def _too_few(first: pd.DataFrame) -> list[Doubt]:
    few = first[first["more"] > 0]
    if few.empty:
        return []
    phrase = f"Some rates are unknown: each needs up to {int(few['more'].max()):,} more reads; raise `block_s`"
    return [Doubt(phrase=phrase, tag="few reads")]


def _busy(run: Run) -> list[Doubt]:
    """That would make policies look alike."""
    busy = any((block.generator_cpu_percent or 0) > GENERATOR_LIMIT for block in blocks(run))
    phrase = "The sessions' core was nearly full, so it may limit the reads per second"
    return [Doubt(phrase=phrase, tag="busy generator")] if busy else []


def _applied(run: Run) -> list[str]:
    """Whether remote-apply makes opposite orders rarer than round-robin, which reads from the same nodes."""
    if run.parameters.get("apply_reads") == "own-replica":
        return []
    first = [block for block in blocks(run) if block.scenario == blocks(run)[0].scenario]
    plain, applied = ({b.round: b for b in first if b.policy == policy} for policy in (IN_TURN, _APPLIED))
    if applied and any(len(set(block.levels)) > 1 for block in first):
        return [f"{_APPLIED} cannot be compared with the other policies: only its sessions all commit at one level."]
    pairs = [(plain[r], applied[r]) for r in applied if r in plain]
    if not any(pooled(pair, _FORK).count for pair in pairs):
        return []
    _, low, high = times_as_often(pairs, _FORK)
    if np.isnan(low):
        return [f"{_APPLIED} against {IN_TURN}: {changes.no_range(len(pairs))}"]
    said = "were rarer" if high < 1 else "were more frequent" if low > 1 else "are not shown to be rarer"
    before, after = pairs[0]
    differs = f"{before.levels[0]} → {after.levels[0]}"
    # FIRST and ANY are the same where they name all replicas.
    if Replication.parse(before.mode).k != Replication.parse(after.mode).k:
        differs = f"two things differ, {differs} and {before.mode} → {after.mode}"
    times = f"{digits.figure(low, 2, math.floor)} to {digits.figure(high, 2, math.ceil)} times as many"
    return [f"With {_APPLIED}, opposite orders {said} than with {IN_TURN} ({times}; {differs})."]


def _unobserved(first: pd.DataFrame) -> list[str]:
    there = (first["policy"] == "sticky-replica").any()
    return ["With sticky-replica no snapshot is taken on the primary."] if there else []
