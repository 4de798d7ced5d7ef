"""One row per trial of a managed cluster."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, get_args

import numpy as np
import pandas as pd

from labkit._internal import names
from labkit._internal.replication import Replication
from labkit.analysis.frames.host_cpu import disturbed_blocks
from labkit.analysis.frames.per_run_cache import once_a_run
from labkit.errors import RunUnreadable
from labkit.results.schema import Claim, ManagedBlock, Watched
from labkit.results.store import Run

PHASES: tuple[names.Phase, ...] = get_args(names.Phase)
FLOOR = "labkit"
"""One watcher that agrees with nobody and kills through the operating system: it is no rival of the managers."""


@once_a_run
def trials(run: Run) -> pd.DataFrame:
    """One row per trial, in the order they ran.

    block, seed: int. manager, preset, arm (both as people say them), fault, mode, level, verdict, reason: str. Rows by
    class: kept, lost, wrong. fatal: bool, the fault left the old primary unable to serve. disturbed: bool, other
    programs took CPU from it. Times in ms: rto_ms, the outage (inf: no row was acknowledged again, NaN: none ever was);
    watched_ms, from its beginning to the end of the writers. Since the fault: silent_ms, its beginning; written_ms, its
    end; detected_ms, elected_ms, promoted_ms, when that phase was over (NaN: the manager's log does not say); back_ms,
    when the old primary was a replica. divided: bool, two nodes acknowledged rows at the same time; by_two, rows that
    were, and by_two_survived (NaN: not read back). 1, 0, or NaN for not known: claimed_by_two, two nodes were primary
    at the same time as they reported it; false_failover; by_itself.

    failed_over: bool, another node became primary. restarted: bool, the old one was lost, and was primary again before
    any other; both may be true. writable_ms: since the fault, when the new primary took writes, or without one the
    restarted one (NaN: there was none, or the run did not try it). client_ms: how much longer the outage lasted, until
    a writer had found it (NaN: that was not how the outage ended). timeout_s: the writers' deadline of a transaction.
    signalled_ms: from the first signal to the server to the last. able: bool, the old primary could go on serving.
    through: bool, the writers used a pooler or proxy of the user's.

    Raises RunUnreadable if there is none.
    """
    if not run.blocks:
        raise RunUnreadable(f"{run.id} has no finished trial: it was cut off before anything was measured")
    disturbed, arm = disturbed_blocks(run), _arms(run)
    serves = {kind.fault for kind in run.record.faults if kind.serves}
    return pd.DataFrame(
        [
            {name: getattr(block, name) for name in _SAME}
            | {"arm": arm[block.manager, block.preset], "disturbed": block.block in disturbed}
            | {name: getattr(block.counts, name, 0) for name in ("kept", "lost", "wrong")}
            | _times(block)
            | _two_primaries(block)
            | {"fatal": block.fault not in serves}
            | {name: _known(getattr(block, name)) for name in ("by_itself", "signalled_ms")}
            | _need(block, fatal=block.fault not in serves)
            | _successor(block, fatal=block.fault not in serves)
            | {"timeout_s": run.parameters.get("timeout_s", np.nan), "through": bool(run.parameters.get("through"))}
            for block in run.blocks_of(ManagedBlock)
        ]
    )


_SAME = (
    "block",
    "manager",
    "preset",
    "fault",
    "mode",
    "level",
    "seed",
    "verdict",
    "reason",
    "rate_per_s",
    "commit_p99_ms",
)


def watched(run: Run) -> dict[tuple[str, str], Watched]:
    """What managers declare about themselves, by name and preset."""
    return {(each.manager, each.preset): each for each in run.record.managers}


def _arms(run: Run) -> dict[tuple[str, str], str]:
    """How people call a manager with a preset. One that a run has with its defaults alone goes without."""
    titles = {name: each.title for (name, _), each in watched(run).items()}
    presets: dict[str, dict[str, None]] = {}
    for block in run.blocks_of(ManagedBlock):
        presets.setdefault(block.manager, {})[block.preset] = None
    return {
        (name, preset): titles.get(name, name) + (f" {preset}" if list(tried) != ["default"] else "")
        for name, tried in presets.items()
        for preset in tried
    }


def _times(block: ManagedBlock) -> dict[str, float]:
    begins, ends = block.last_before_ns, block.first_after_ns
    never = begins is not None and ends is None
    reached = {phase: [each.at_ns for each in block.phases if each.phase == phase] for phase in PHASES}
    after = {phase: [at for at in times if at >= block.fault_ns] for phase, times in reached.items()}
    return {
        "rto_ms": np.inf if never else _known(block.rto_ms),
        "watched_ms": np.nan if begins is None else (block.to_ns - begins) / 1e6,
        "silent_ms": np.nan if begins is None else (begins - block.fault_ns) / 1e6,
        "written_ms": np.inf if never else np.nan if ends is None else (ends - block.fault_ns) / 1e6,
        **{f"{phase}_ms": (min(at) - block.fault_ns) / 1e6 if at else np.nan for phase, at in after.items()},
        "back_ms": np.nan if block.back_ns is None else (block.back_ns - block.fault_ns) / 1e6,
    }


def _need(block: ManagedBlock, *, fatal: bool) -> dict[str, Any]:
    """A primary that is cut off from the replicas that its commits wait for lives, but serves no writer."""
    stuck = block.fault == "primary-cut-off" and Replication.parse(block.mode, block.level).promises > 0
    return {"able": not fatal and not stuck, "false_failover": 0.0 if stuck else _known(block.false_failover)}


def _successor(block: ManagedBlock, *, fatal: bool) -> dict[str, Any]:
    """Who was primary after the fault, from when it took writes, and how long the writers took to find it."""
    later = [claim for claim in block.claims if claim.from_ns > block.fault_ns]
    others = [claim for claim in later if claim.node != block.old]
    failed_over = bool(others or block.false_failover) or block.new not in (None, block.old)
    restarted = fatal and bool(later) and later[0].node == block.old
    begins, ends = block.last_before_ns, block.first_after_ns
    # A writer may be there before the client that tries each node.
    if failed_over:
        claims, rows = others, [span.from_ns for span in block.acknowledged if span.node != block.old]
    else:
        claims, rows = later if restarted else [], [] if ends is None else [ends]
    commits = [claim.committed_ns for claim in claims if claim.committed_ns is not None]
    writable = min(commits + rows) if commits else np.nan
    return {
        "failed_over": failed_over,
        "restarted": restarted,
        "writable_ms": (writable - block.fault_ns) / 1e6,
        "client_ms": (_known(ends) - writable) / 1e6 if _known(begins) <= writable <= _known(ends) else np.nan,
    }


def _two_primaries(block: ManagedBlock) -> dict[str, Any]:
    found, claimed = block.split_brain, float(overlap_ns(block.claims) > 0) if block.claims else np.nan
    if found is None:
        return {"claimed_by_two": claimed, "divided": False, "by_two": 0, "by_two_survived": 0.0}
    return {
        "claimed_by_two": claimed,
        "divided": True,
        "by_two": sum(found.acknowledged.values()),
        "by_two_survived": np.nan if found.survived is None else float(sum(found.survived.values())),
    }


def overlap_ns(claims: Sequence[Claim]) -> int:
    """The longest time in which two nodes claimed the same; 0 if none did."""
    pairs = ((a, b) for a, b in itertools.combinations(claims, 2) if a.node != b.node)
    return max((min(a.to_ns, b.to_ns) - max(a.from_ns, b.from_ns) for a, b in pairs), default=0)


def _known(value: float | None) -> float:
    return np.nan if value is None else float(value)
