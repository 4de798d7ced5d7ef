"""Readers that build a FailoverRecord from each kind of run, using as much detail as the run has stored."""

import bisect
import dataclasses
import itertools
from collections.abc import Iterable, Mapping

import numpy as np
import pandas as pd

from labkit._internal import names
from labkit._internal.faults import ROUTE_FAULTS, find_appearance
from labkit.analysis.failover_playback.failover_record import (
    NEVER_NS,
    AcknowledgedRows,
    FailoverRecord,
    MissingRows,
    NodeSample,
    to_int_array,
)
from labkit.results import failover_steps
from labkit.results.checkers import audit
from labkit.results.layout import View
from labkit.results.schema import Block, BuiltinFailoverBlock, ConsistencyBlock, ManagedFailoverBlock, RouteBlock
from labkit.results.schema import trial_events as happened
from labkit.results.store import Run

_STEP_TEXTS = {
    failover_steps.SURVEY: "Each replica is queried for its WAL position.",
    failover_steps.DECIDE: "A replica is being chosen.",
    failover_steps.PREFLIGHT: "The chosen replica is checked once more.",
    failover_steps.FENCE: "The old primary is being fenced, so that it cannot return as a second primary.",
    failover_steps.PROMOTE: "The chosen replica is being promoted.",
}
_PHASE_TEXTS = {
    "detected": "The manager has detected the fault.",
    "elected": "The manager has chosen a replica and is promoting it.",
}


def find_failovers(run: Run) -> list[Block]:
    """Return the blocks that contain a failover. A routing trial has a block per route: return only the first."""
    blocks: list[Block] = []
    trials = set()
    for block in sorted(run.blocks, key=lambda b: b.block):
        if isinstance(block, RouteBlock):
            if block.trouble and ROUTE_FAULTS[block.trouble].to == "primary" and block.trouble_ns not in trials:
                trials.add(block.trouble_ns)
                blocks.append(block)
        elif isinstance(block, BuiltinFailoverBlock | ManagedFailoverBlock) or (
            isinstance(block, ConsistencyBlock) and block.promoted
        ):
            blocks.append(block)
    return blocks


def read_failover(run: Run, block: Block) -> FailoverRecord | None:
    """Read the failover in a block from `find_failovers`; None if too little was stored. Raises RunUnreadable."""
    if isinstance(block, BuiltinFailoverBlock):
        return _read_builtin_failover(run, block)
    if isinstance(block, ManagedFailoverBlock):
        return _read_managed_failover(run, block)
    if isinstance(block, ConsistencyBlock):
        return _read_consistency_failover(run, block)
    return _read_routing_failover(run, block) if isinstance(block, RouteBlock) else None


def _read_audited_trial(
    run: Run, block: BuiltinFailoverBlock | ManagedFailoverBlock, spans: list[tuple[str, int, int, int]]
) -> FailoverRecord:
    """Build the FailoverRecord of a trial whose rows were audited after the failover.

    If the run has no `writes` table, commit times are estimated from `spans`: (node, first time, last time, row count).
    """
    writes: pd.DataFrame | None = None
    samples: dict[str, list[NodeSample]] = {}
    rows_per_tx = 1
    if run.has_table("writes", block.block):
        writes = run.table("writes", block=block.block)
        acknowledged = _group_acknowledged_rows(writes)
        # The WAL samples can bound the lost rows only together with the exact commit times of the `writes` table.
        samples = _read_samples(run, block.block)
        if len(writes):
            rows_per_tx = int(writes["rows"].max())
    else:
        acknowledged = _estimate_evenly_spaced_rows(spans)
    faults = [event for event in run._events_of(happened.FaultInjected) if event.block == block.block]
    node_names = [*(node.name for node in run.record.nodes), block.old, *acknowledged, *samples, block.new]
    record = FailoverRecord(
        block=block.block,
        title=block.comparison_group_key,
        nodes=[name for name in dict.fromkeys(node_names) if name],
        old=block.old,
        new=block.new,
        faulted_node=faults[-1].node if faults else block.old,
        fault_effect=find_appearance(block.fault),
        from_ns=block.from_ns,
        fault_ns=block.fault_ns,
        to_ns=block.to_ns,
        acknowledged=acknowledged,
        samples=samples,
        replication=block.replication,
        rows_per_tx=rows_per_tx,
        estimated=writes is None,
        lost=block.counts.lost if block.counts else None,
        back_ns=block.back_ns or NEVER_NS,
    )
    return dataclasses.replace(record, missing_rows=_read_missing_rows(run, block, record, writes))


def _read_missing_rows(
    run: Run, block: BuiltinFailoverBlock | ManagedFailoverBlock, record: FailoverRecord, writes: pd.DataFrame | None
) -> dict[str, MissingRows]:
    """Return the acknowledged rows that each audited node lacks: exactly if their keys were stored, else inferred."""
    audits: list[tuple[View, str | None, int | None]] = [("promoted", block.new, record.lost)]
    if isinstance(block, BuiltinFailoverBlock):
        audits.append(("other", _find_other_replica(block), block.other_lost))
    missing_rows = {}
    for view, node, lost_count in audits:
        present_keys = None
        if writes is not None:
            present_keys = audit.read_present_keys(run, view, block.block)
        if not node:
            continue
        if writes is not None and present_keys is not None:
            audited_nodes = run.table("survivors", ["node"], block.block, view)["node"]
            audited_node = str(audited_nodes.iloc[0]) if len(audited_nodes) else node
            missing_rows[audited_node] = MissingRows(_group_acknowledged_rows(writes, present_keys))
        elif lost_count is not None:
            missing_rows[node] = MissingRows(_infer_lost_rows(block, record.acknowledged, lost_count))
    return missing_rows


def _find_other_replica(block: BuiltinFailoverBlock) -> str | None:
    """Return the first replica that could have been promoted instead of the chosen one; None if there was none."""
    for report in block.decision:
        if report.answers and report.node != block.new and not report.replay_paused:
            return report.node
    return None


def _infer_lost_rows(
    block: BuiltinFailoverBlock | ManagedFailoverBlock, acknowledged: Mapping[str, AcknowledgedRows], rows: int
) -> dict[str, AcknowledgedRows]:
    """Infer which rows were lost when only their count n is known: assume the last n that the primary acknowledged."""
    lost = {block.old: rows}
    if isinstance(block, ManagedFailoverBlock):
        lost = dict.fromkeys(acknowledged, 0)
        for span in block.acknowledged:
            lost[span.node] += 0 if span.survived is None else span.rows - span.survived
    tails = {node: acknowledged[node].done_ns[-n:] for node, n in lost.items() if n and node in acknowledged}
    return {node: AcknowledgedRows(done_ns, done_ns) for node, done_ns in tails.items()}


def _read_builtin_failover(run: Run, block: BuiltinFailoverBlock) -> FailoverRecord:
    record = _read_audited_trial(run, block, _estimate_commit_spans(block))
    step_end_ns = {step: block.times.get(f"{step}_ns", block.promoted_ns) for step in failover_steps.FAILOVER}
    held_back_ns: dict[str, int] = {}
    detection_times_ns = []
    for event in run._events_of(happened.StepEvent):
        if event.block != block.block:
            continue
        if isinstance(event, happened.ReplicasHeldBack):
            held_back_ns |= dict.fromkeys(event.nodes, event.t_ns)
        elif isinstance(event, happened.FailureDetected):
            detection_times_ns.append(event.t_ns)
    detected_ns = detection_times_ns[0] if detection_times_ns else block.fault_ns
    record = dataclasses.replace(
        record,
        nodes=list(dict.fromkeys([*record.nodes, *(report.node for report in block.decision)])),
        promoted_ns=block.promoted_ns,
        fenced_ns=step_end_ns[failover_steps.FENCE],
        follow_ns=step_end_ns[failover_steps.REPOINT],
        held_back_ns=held_back_ns,
        steps=_describe_builtin_steps(block.fault_ns, detected_ns, step_end_ns),
        is_builtin_failover=True,
    )
    return _with_surveyed_positions(record, block, step_end_ns[failover_steps.SURVEY])


def _estimate_commit_spans(block: BuiltinFailoverBlock) -> list[tuple[str, int, int, int]]:
    """Divide a trial's rows between the old and the new primary, as (node, first time, last time, row count)."""
    last_old_commit_ns = block.last_before_ns or block.fault_ns
    first_new_commit_ns = block.first_after_ns or block.to_ns
    total = block.counts.kept + block.counts.lost
    writing_ns = min(last_old_commit_ns, block.fault_ns) - block.from_ns
    rows_before_fault = min(total, round(block.rate_per_s * writing_ns / 1e9))
    return [
        (block.old, block.from_ns, last_old_commit_ns, rows_before_fault),
        (block.new, first_new_commit_ns, block.to_ns, total - rows_before_fault),
    ]


def _describe_builtin_steps(
    fault_ns: int, detected_ns: int, step_end_ns: Mapping[failover_steps.StepDefinition, int]
) -> list[tuple[int, str]]:
    """Return the start time and the sentence of each step. A step starts when the previous one ends."""
    steps = [(fault_ns, "The fault has not been detected yet.")]
    start_ns = detected_ns
    for step, text in _STEP_TEXTS.items():
        steps.append((start_ns, text))
        start_ns = step_end_ns[step]
    return steps


def _with_surveyed_positions(record: FailoverRecord, block: BuiltinFailoverBlock, surveyed_ns: int) -> FailoverRecord:
    """Add the WAL positions that the failover queried, because an entire failover can fit between two samples."""
    samples = {node: list(node_samples) for node, node_samples in record.samples.items()}
    missing_rows = dict(record.missing_rows)
    for report in block.decision:
        node = report.node
        received, replayed = report.received or -1, report.replayed or -1
        surveyed = NodeSample(surveyed_ns, surveyed_ns, "replica", report.timeline, received, replayed)
        if node in missing_rows:
            lsn = surveyed.wal_end if surveyed.wal_end > 0 else None
            since_ns = record.held_back_ns.get(node, surveyed_ns)
            missing_rows[node] = MissingRows(missing_rows[node].rows, lsn, since_ns)
        if report.answers and node in samples:
            bisect.insort(samples[node], surveyed, key=lambda sample: sample.asked_ns)
    return dataclasses.replace(record, samples=samples, missing_rows=missing_rows)


def _read_managed_failover(run: Run, block: ManagedFailoverBlock) -> FailoverRecord:
    record = _read_audited_trial(run, block, [(s.node, s.from_ns, s.to_ns, s.rows) for s in block.acknowledged])
    title = next((item.title for item in run.record.managers if item.manager == block.manager), block.manager)
    texts = [] if block.manager == "external" else [(block.fault_ns, f"Waiting for {title} to handle the fault.")]
    phase_texts = _PHASE_TEXTS | ({"elected": "The manager has elected the primary."} if block.new == block.old else {})
    texts += [(item.at_ns, phase_texts[item.phase]) for item in block.phases if item.phase in phase_texts]
    return dataclasses.replace(
        record,
        healed_ns=block.healed_ns or NEVER_NS,
        claims=block.claims,
        steps=sorted(step for step in texts if step[0] >= block.fault_ns),
    )


def _read_consistency_failover(run: Run, block: ConsistencyBlock) -> FailoverRecord | None:
    kills = [item for item in block.disturbances if item.node == block.primary]
    if not kills:
        return None
    if has_sessions := run.has_table("sessions", block.block):
        operations = run.table("sessions", ["op", "node", "start_ns", "end_ns", "outcome"], block.block)
        writes = operations[operations["op"] == "write"].rename(columns={"start_ns": "intent_ns", "end_ns": "done_ns"})
        acknowledged = _group_acknowledged_rows(writes.assign(rows=1))
    else:
        commits = (item for item in block.served if item.what == "commits")
        acknowledged = _estimate_evenly_spaced_rows(
            (item.node, item.from_ns, item.to_ns, item.operations) for item in commits
        )
    return FailoverRecord(
        block=block.block,
        title=block.comparison_group_key,
        nodes=sorted(block.nodes),
        old=block.primary,
        new=block.promoted,
        faulted_node=block.primary,
        fault_effect=find_appearance("kill"),
        from_ns=block.from_ns,
        fault_ns=kills[0].from_ns,
        to_ns=block.to_ns,
        acknowledged=acknowledged,
        samples=_read_samples(run, block.block) if has_sessions else {},
        estimated=not has_sessions,
        promoted_ns=block.promoted_ns,
        follow_ns=kills[0].to_ns,
    )


def _read_routing_failover(run: Run, first: RouteBlock) -> FailoverRecord | None:
    """Read the failover of a routing trial, combining the writes of all routing methods that the trial compared."""
    trial = [block for block in run._blocks_of(RouteBlock) if block.trouble_ns == first.trouble_ns]
    write_blocks = [
        block for block in trial if block.workload == names.APPEND_ROWS and run.has_table("ops", block.block)
    ]
    acknowledged = {}
    if write_blocks:
        ops = pd.concat([run.table("ops", block=block.block).astype({"node": str}) for block in write_blocks])
        times = {"intent_ns": ops["start_ns"] + ops["wait_ns"], "done_ns": ops["start_ns"] + ops["latency_ns"]}
        acknowledged = _group_acknowledged_rows(ops.assign(rows=1, **times))
    samples = _read_samples(run, first.block)
    primaries = [node for node, node_samples in samples.items() if node_samples[0].role == "primary"]
    old = next(iter(primaries or sorted(acknowledged, key=lambda node: acknowledged[node].done_ns[0])), None)
    if old is None or first.trouble_ns is None:
        return None
    return FailoverRecord(
        block=first.block,
        title=str(first.trouble),
        nodes=sorted({old, *samples, *itertools.chain(*(block.nodes for block in trial))}),
        old=old,
        new=first.node,
        faulted_node=old,
        fault_effect=find_appearance("kill"),
        from_ns=first.from_ns,
        fault_ns=first.trouble_ns,
        to_ns=first.to_ns,
        acknowledged=acknowledged,
        samples=samples,
    )


def _group_acknowledged_rows(
    writes: pd.DataFrame, present_keys: np.ndarray | None = None
) -> dict[str, AcknowledgedRows]:
    """Group the acknowledged rows of a `writes` table by the node that acknowledged them.

    `present_keys` holds the keys that the audit found on a server. If it is given, return only the rows not among them.
    """
    by_node = {}
    for node, group in writes[writes["outcome"] == "ok"].sort_values("done_ns").groupby("node", observed=True):
        rows = to_int_array(group["rows"])
        sent_ns, done_ns = (np.repeat(to_int_array(group[name]), rows) for name in ("intent_ns", "done_ns"))
        if present_keys is not None:
            keys = np.repeat(to_int_array(group["key"]) - (np.cumsum(rows) - rows), rows) + np.arange(len(done_ns))
            missing = ~np.isin(keys, present_keys)
            sent_ns, done_ns = sent_ns[missing], done_ns[missing]
        by_node[str(node)] = AcknowledgedRows(sent_ns, done_ns)
    return by_node


def _estimate_evenly_spaced_rows(spans: Iterable[tuple[str, int, int, int]]) -> dict[str, AcknowledgedRows]:
    """Estimate commit times by spreading rows evenly over each span of (node, first time, last time, row count)."""
    times: dict[str, list[np.ndarray]] = {}
    for node, first_ns, last_ns, rows in spans:
        times.setdefault(node, []).append(np.linspace(last_ns, first_ns, max(rows, 0)).round())
    times_by_node = {node: np.sort(to_int_array(np.concatenate(parts))) for node, parts in times.items()}
    return {node: AcknowledgedRows(times_ns, times_ns) for node, times_ns in times_by_node.items()}


def _read_samples(run: Run, block: int) -> dict[str, list[NodeSample]]:
    """Return each node's samples in time order; empty if the run has no `positions` for the block."""
    by_node: dict[str, list[NodeSample]] = {}
    if not run.has_table("positions", block):
        return by_node
    columns = ["node", "asked_ns", "t_ns", "role", "timeline", "streams", "waits_for"]
    lsns = ["received", "replayed", "flushed", "inserted"]
    table = run.table("positions", [*columns, *lsns], block).sort_values("asked_ns", kind="stable")
    rows = table.itertuples(index=False, name=None)
    for node, asked_ns, t_ns, role, reported_timeline, streams, waits_for, *positions in rows:
        samples = by_node.setdefault(node, [])
        # A sample may lack the timeline for two reasons:
        # - The replica is not streaming. Keep its previous timeline.
        # - It is streaming, but the database user cannot see its timeline. Use None, as the timeline may have changed.
        previous_timeline = samples[-1].timeline if samples and not streams else None
        timeline = reported_timeline if reported_timeline > 0 else previous_timeline
        received, replayed, flushed, inserted = positions
        samples.append(
            NodeSample(asked_ns, t_ns, role, timeline, received, replayed, flushed, inserted, bool(streams), waits_for)
        )
    return by_node
