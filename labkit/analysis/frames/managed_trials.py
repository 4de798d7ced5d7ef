"""The trials of a managed-failover run as a DataFrame: outage, failover phases, data loss and split brain."""

import itertools
from collections.abc import Sequence
from typing import Any, get_args

import numpy as np
import pandas as pd

from labkit._internal import names
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.analysis.frames.host_cpu import disturbed_blocks
from labkit.analysis.frames.per_run_cache import cache_frame_per_run
from labkit.errors import RunUnreadable
from labkit.results.schema import ManagedFailoverBlock, ManagerPreset, ReportedPrimaryPeriod
from labkit.results.store import Run

PHASES: tuple[names.FailoverPhase, ...] = get_args(names.FailoverPhase)
BUILTIN_MANAGER = "labkit"
"""The manager name of the built-in failover.

Its outage is a lower bound for real HA managers, because the built-in failover needs no consensus and fences the old
primary by killing its processes.
"""


@cache_frame_per_run
def tabulate_managed_trials(run: Run) -> pd.DataFrame:
    """Return one row per trial, in the order they ran.

    Settings and result:
    - block, seed (int); fault (str). manager, preset (str): the HA manager and its timing preset.
    - mode, level (str): the replication mode (async, FIRST k or ANY k) and synchronous_commit.
    - arm (str): the display name of the manager and preset.
    - verdict, reason (str): the result of the audit, which reads the written rows back after the failover.
    - kept, lost: acknowledged rows that the audit found, and did not find. wrong: unexpected or duplicated rows.
    - fatal (bool): the fault stopped the old primary from serving.
    - able (bool): the old primary could still acknowledge writes.
    - disturbed (bool): other programs took CPU from the trial.
    - timeout_s: the writers' transaction timeout. through (bool): writers used the user's pooler or proxy.

    Durations in ms:
    - rto_ms: the outage; inf if no row was acknowledged after it began, NaN if the trial acknowledged no row at all.
    - watched_ms: from the start of the outage until the writers stopped.
    - client_ms: from when a primary was writable again until a writer committed on it; NaN if the outage ended in
      another way.
    - signalled_ms: the time that it took to signal all of the primary's processes when injecting the fault.

    Times in ms since the fault:
    - silent_ms, written_ms: the start and the end of the outage.
    - detected_ms, elected_ms, promoted_ms: the end of each failover phase; NaN if the manager's log does not show it.
    - writable_ms: the new (or else the restarted) primary accepted writes; NaN if none did, or if this was not probed.
    - back_ms: the old primary was back as a replica.

    Roles after the fault:
    - failed_over (bool): another node became primary.
    - restarted (bool): the old primary went down and came back as primary before any other node was promoted. A
      failover may still have followed.
    - divided (bool): split brain, two nodes acknowledged rows at the same time.
    - by_two, by_two_survived: rows acknowledged during the split brain, and those that survived (NaN: not read back).
    - claimed_by_two: two nodes reported being primary at the same time.
    - false_failover: another node became primary although the old one could still serve.
    - by_itself: the old primary rejoined without labkit's help. These last three columns are 1, 0, or NaN for unknown.

    Raises RunUnreadable if the run has no finished trial.
    """
    if not run.blocks:
        raise RunUnreadable(f"{run.id} has no finished trial: it was interrupted before anything was measured")
    disturbed, arm = disturbed_blocks(run), _build_arm_display_names(run)
    non_fatal_faults = {kind.fault for kind in run.record.faults if kind.serves}
    return pd.DataFrame(
        [
            {name: getattr(block, name) for name in _COPIED_FIELDS}
            | {"arm": arm[block.manager, block.preset], "disturbed": block.block in disturbed}
            | {name: getattr(block.counts, name, 0) for name in ("kept", "lost")}
            | {"wrong": block.counts.invalid_rows if block.counts else 0}
            | _compute_failover_timings(block)
            | _summarize_split_brain(block)
            | {"fatal": block.fault not in non_fatal_faults}
            | {name: _float_or_nan(getattr(block, name)) for name in ("by_itself", "signalled_ms")}
            | _assess_failover_necessity(block, fatal=block.fault not in non_fatal_faults)
            | _summarize_new_primary(block, fatal=block.fault not in non_fatal_faults)
            | {"timeout_s": run.parameters.get("timeout_s", np.nan), "through": bool(run.parameters.get("through"))}
            for block in run._blocks_of(ManagedFailoverBlock)
        ]
    )


_COPIED_FIELDS = (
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


def get_manager_presets(run: Run) -> dict[tuple[str, str], ManagerPreset]:
    """Return each manager's declared timings and expected outages, keyed by (manager, preset)."""
    return {(declared.manager, declared.preset): declared for declared in run.record.managers}


def _build_arm_display_names(run: Run) -> dict[tuple[str, str], str]:
    """Map (manager, preset) to a display name. The preset is omitted if the run tried only the default."""
    titles = {name: declared.title for (name, _), declared in get_manager_presets(run).items()}
    presets: dict[str, dict[str, None]] = {}
    for block in run._blocks_of(ManagedFailoverBlock):
        presets.setdefault(block.manager, {})[block.preset] = None
    return {
        (name, preset): titles.get(name, name) + (f" {preset}" if list(tried) != ["default"] else "")
        for name, tried in presets.items()
        for preset in tried
    }


def _compute_failover_timings(block: ManagedFailoverBlock) -> dict[str, float]:
    outage_start_ns, outage_end_ns = block.last_before_ns, block.first_after_ns
    never_recovered = outage_start_ns is not None and outage_end_ns is None

    def ms_since_fault(at_ns: int | None) -> float:
        return np.nan if at_ns is None else (at_ns - block.fault_ns) / 1e6

    events = [event for event in block.phases if event.at_ns >= block.fault_ns]
    phase_ends = {phase: min((e.at_ns for e in events if e.phase == phase), default=None) for phase in PHASES}
    return {
        "rto_ms": np.inf if never_recovered else _float_or_nan(block.rto_ms),
        "watched_ms": np.nan if outage_start_ns is None else (block.to_ns - outage_start_ns) / 1e6,
        "silent_ms": ms_since_fault(outage_start_ns),
        "written_ms": np.inf if never_recovered else ms_since_fault(outage_end_ns),
        **{f"{phase}_ms": ms_since_fault(at_ns) for phase, at_ns in phase_ends.items()},
        "back_ms": ms_since_fault(block.back_ns),
    }


def _assess_failover_necessity(block: ManagedFailoverBlock, *, fatal: bool) -> dict[str, Any]:
    """Return whether the old primary could still serve, and whether the failover was therefore unnecessary.

    A primary that is partitioned from its synchronous replicas is alive, but cannot acknowledge any commit.
    """
    stuck = (
        block.fault == "primary-cut-off"
        and SyncReplicationSetting.parse(block.mode, block.level).guaranteed_replicas > 0
    )
    return {"able": not fatal and not stuck, "false_failover": 0.0 if stuck else _float_or_nan(block.false_failover)}


def _summarize_new_primary(block: ManagedFailoverBlock, *, fatal: bool) -> dict[str, Any]:
    """Return which node was primary after the fault, when it became writable, and how long writers took to find it."""
    later_claims = [claim for claim in block.claims if claim.from_ns > block.fault_ns]
    new_primary_claims = [claim for claim in later_claims if claim.node != block.old]
    failed_over = bool(new_primary_claims or block.false_failover) or block.new not in (None, block.old)
    restarted = fatal and bool(later_claims) and later_claims[0].node == block.old
    outage_end_ns = block.first_after_ns
    # Find the primary's first commit after the fault. It may come from a writer, or from the monitoring client that
    # sends test commits to detect a writable primary.
    if failed_over:
        claims = new_primary_claims
        acknowledged_ns = [span.from_ns for span in block.acknowledged if span.node != block.old]
    else:
        claims, acknowledged_ns = later_claims if restarted else [], [] if outage_end_ns is None else [outage_end_ns]
    probe_commits_ns = [claim.committed_ns for claim in claims if claim.committed_ns is not None]
    writable_ns = min(probe_commits_ns + acknowledged_ns) if probe_commits_ns else np.nan
    ended_the_outage = _float_or_nan(block.last_before_ns) <= writable_ns <= _float_or_nan(outage_end_ns)
    return {
        "failed_over": failed_over,
        "restarted": restarted,
        "writable_ms": (writable_ns - block.fault_ns) / 1e6,
        "client_ms": (_float_or_nan(outage_end_ns) - writable_ns) / 1e6 if ended_the_outage else np.nan,
    }


def _summarize_split_brain(block: ManagedFailoverBlock) -> dict[str, Any]:
    split_brain = block.split_brain
    claimed = float(longest_dual_primary_ns(block.claims) > 0) if block.claims else np.nan
    if split_brain is None:
        return {"claimed_by_two": claimed, "divided": False, "by_two": 0, "by_two_survived": 0.0}
    return {
        "claimed_by_two": claimed,
        "divided": True,
        "by_two": sum(split_brain.acknowledged.values()),
        "by_two_survived": np.nan if split_brain.survived is None else float(sum(split_brain.survived.values())),
    }


def longest_dual_primary_ns(claims: Sequence[ReportedPrimaryPeriod]) -> int:
    """Return the longest time for which two nodes both reported being primary; 0 or less if they never did."""
    pairs = ((a, b) for a, b in itertools.combinations(claims, 2) if a.node != b.node)
    return max((min(a.to_ns, b.to_ns) - max(a.from_ns, b.from_ns) for a, b in pairs), default=0)


def _float_or_nan(value: float | None) -> float:
    return np.nan if value is None else float(value)
