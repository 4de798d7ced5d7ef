"""The failovers that a run holds, each read from as much as the run has kept of it."""

from __future__ import annotations

import bisect
import dataclasses
import itertools
from collections.abc import Mapping

import pandas as pd

from labkit._internal import names
from labkit.analysis.replay import tables
from labkit.analysis.replay.facts import NEVER, Confirmed, Harm, NodeSample, NotFound, Takeover
from labkit.results import steps
from labkit.results.checkers import audit
from labkit.results.layout import View
from labkit.results.schema import Block, ConsistencyBlock, ManagedBlock, RouteBlock, TrialBlock
from labkit.results.schema import trial_events as happened
from labkit.results.store import Run

_KILLED = Harm("{} is dead", "kill", "dead")
_SILENT = Harm("{} answers nobody", "freeze", "frozen")
_HARMS: Mapping[str, Harm] = {
    "kill": _KILLED,
    "server-killed": _KILLED,
    "postmaster": _KILLED,
    "postgres-killed": _KILLED,
    "node-killed": Harm("{} is dead, and so is its agent", "plug", "dead"),
    "pause": _SILENT,
    "host-silent": _SILENT,
    "isolate": Harm("{} is cut off from the network", "cut", cuts="everything"),
    "switchover": Harm("{} is shut down cleanly", "switch", "dead"),
    "agent-killed": Harm("The agent of {} is dead"),
    "agent-paused": Harm("The agent of {} stands still", "freeze"),
    "store-gone": Harm("The manager's store is gone", "plug"),
    "primary-cut-off": Harm("{} is cut off from its copies, not from its clients", "cut", cuts="wires"),
    "replica-cut-off": Harm("{} is cut off from the others", "cut", cuts="wires"),
    "slow-link": Harm("The links of {} are slow", "switch"),
    "lossy-link": Harm("The links of {} break again and again", "cut"),
}
"""By how the name of a fault begins."""
_OTHER = Harm("The operator has the servers", "switch")
_DOING = {
    steps.SURVEY: "Every copy is asked how much it has.",
    steps.DECIDE: "A copy is being chosen.",
    steps.PREFLIGHT: "The chosen copy is checked once more.",
    steps.FENCE: "The old primary is being fenced, so that it cannot come back as a second one.",
    steps.PROMOTE: "The chosen copy is being promoted.",
}
_PHASES = {"detected": "The manager has noticed it.", "elected": "The manager has chosen a copy, and promotes it."}


def failovers(run: Run) -> list[Block]:
    """The blocks that hold one; of a trial of routing, the first."""
    found: list[Block] = []
    trials = set()
    for block in sorted(run.blocks, key=lambda each: each.block):
        if isinstance(block, RouteBlock):
            if block.trouble in ("failover", "patroni-failover") and block.trouble_ns not in trials:
                trials.add(block.trouble_ns)
                found.append(block)
        elif isinstance(block, TrialBlock | ManagedBlock) or (isinstance(block, ConsistencyBlock) and block.promoted):
            found.append(block)
    return found


def takeover(run: Run, block: Block) -> Takeover | None:
    """One of `failovers`; None if the run holds too little of it. Raises RunUnreadable."""
    if isinstance(block, TrialBlock):
        return _by_steps(run, block)
    if isinstance(block, ManagedBlock):
        return _managed(run, block)
    if isinstance(block, ConsistencyBlock):
        return _of_sessions(run, block)
    return _of_routes(run, block) if isinstance(block, RouteBlock) else None


def _audited(run: Run, block: TrialBlock | ManagedBlock, spans: list[tuple[str, int, int, int]]) -> Takeover:
    """What all trials have. `spans` stand in for a ledger that is not kept."""
    writes = run.table("writes", block=block.block) if run.has("writes", block.block) else None
    confirmed = tables.spread(spans) if writes is None else tables.confirmed(writes)
    samples = {} if writes is None else tables.samples(run, block.block)  # they bound no row whose time is made up
    faults = [event for event in run.events_of(happened.Fault) if event.block == block.block]
    known = [*(node.name for node in run.record.nodes), block.old, *confirmed, *samples, block.new]
    found = Takeover(
        block=block.block,
        title=block.cell,
        nodes=[name for name in dict.fromkeys(known) if name],
        old=block.old,
        new=block.new,
        victim=faults[-1].node if faults else block.old,
        harm=next((harm for name, harm in _HARMS.items() if block.fault.startswith(name)), _OTHER),
        from_ns=block.from_ns,
        fault_ns=block.fault_ns,
        to_ns=block.to_ns,
        confirmed=confirmed,
        samples=samples,
        replication=block.replication,
        rows_per_tx=int(writes["rows"].max()) if writes is not None and len(writes) else 1,
        estimated=writes is None,
        lost=block.counts.lost if block.counts else None,
        back_ns=block.back_ns or NEVER,
    )
    views: dict[View, tuple[str | None, int | None]] = {"promoted": (block.new, found.lost)}
    if isinstance(block, TrialBlock):
        others = (s.node for s in block.decision if s.answers and s.node != block.new and not s.replay_paused)
        views["other"] = next(others, None), block.other_lost
    missed = {}
    for view, (node, rows) in views.items():
        present = None if writes is None else audit.present_keys(run, view, block.block)
        if node and writes is not None and present is not None:
            read = run.table("survivors", ["node"], block.block, view)["node"]
            missed[str(read.iloc[0]) if len(read) else node] = NotFound(tables.confirmed(writes, present))
        elif node and rows is not None:
            missed[node] = NotFound(_last_rows(block, confirmed, rows))
    return dataclasses.replace(found, missed=missed)


def _last_rows(block: TrialBlock | ManagedBlock, confirmed: Mapping[str, Confirmed], rows: int) -> dict[str, Confirmed]:
    """Where only their number is kept: the rows that a primary loses are its last ones."""
    lost = {block.old: rows}
    if isinstance(block, ManagedBlock):
        lost = dict.fromkeys(confirmed, 0)
        for span in block.acknowledged:
            lost[span.node] += 0 if span.survived is None else span.rows - span.survived
    tails = {node: confirmed[node].done_ns[-n:] for node, n in lost.items() if n and node in confirmed}
    return {node: Confirmed(done, done) for node, done in tails.items()}


def _by_steps(run: Run, block: TrialBlock) -> Takeover:
    last_ns, first_ns = block.last_before_ns or block.fault_ns, block.first_after_ns or block.to_ns
    every = block.counts.kept + block.counts.lost
    before = min(every, round(block.rate_per_s * (min(last_ns, block.fault_ns) - block.from_ns) / 1e9))
    spans = [(block.old, block.from_ns, last_ns, before), (block.new, first_ns, block.to_ns, every - before)]
    found = _audited(run, block, spans)
    ended = {step: block.times.get(f"{step}_ns", block.promoted_ns) for step in steps.FAILOVER}
    events = [event for event in run.events_of(happened.StepEvent) if event.block == block.block]
    held = {node: event.t_ns for event in events if isinstance(event, happened.HeldBack) for node in event.nodes}
    noticed = [event.t_ns for event in events if isinstance(event, happened.Detected)]
    begun = [noticed[0] if noticed else block.fault_ns, *(ended[step] for step in _DOING)]
    doing = zip(begun, _DOING.values(), strict=False)
    samples, missed = {node: list(mine) for node, mine in found.samples.items()}, dict(found.missed)
    for seen in block.decision:
        lsn, at_ns = max(seen.received or -1, seen.replayed or -1), ended[steps.SURVEY]
        if seen.node in missed:
            since_ns = held.get(seen.node, at_ns)
            missed[seen.node] = NotFound(missed[seen.node].rows, lsn if lsn > 0 else None, since_ns)
        if seen.answers and seen.node in samples:  # a failover may take less time than lies between two samples
            surveyed = NodeSample(at_ns, at_ns, "replica", seen.timeline, seen.received or -1, seen.replayed or -1)
            bisect.insort(samples[seen.node], surveyed, key=lambda sample: sample.asked_ns)
    return dataclasses.replace(
        found,
        nodes=list(dict.fromkeys([*found.nodes, *(seen.node for seen in block.decision)])),
        samples=samples,
        missed=missed,
        promoted_ns=block.promoted_ns,
        fenced_ns=ended[steps.FENCE],
        follow_ns=ended[steps.REPOINT],
        held_ns=held,
        steps=[(block.fault_ns, "Nobody has noticed it yet."), *doing],
        by_steps=True,
    )


def _managed(run: Run, block: ManagedBlock) -> Takeover:
    found = _audited(run, block, [(s.node, s.from_ns, s.to_ns, s.rows) for s in block.acknowledged])
    title = next((each.title for each in run.record.managers if each.manager == block.manager), block.manager)
    doing = [] if block.manager == "external" else [(block.fault_ns, f"What happens now is up to {title}.")]
    words = _PHASES | (
        {"elected": "The manager has chosen who is to be the primary."} if block.new == block.old else {}
    )
    doing += [(each.at_ns, words[each.phase]) for each in block.phases if each.phase in words]
    return dataclasses.replace(
        found,
        healed_ns=block.healed_ns or NEVER,
        claims=block.claims,
        steps=sorted(step for step in doing if step[0] >= block.fault_ns),
    )


def _of_sessions(run: Run, block: ConsistencyBlock) -> Takeover | None:
    killed = [each for each in block.disturbances if each.node == block.primary]
    if not killed:
        return None
    if kept := run.has("sessions", block.block):
        done = run.table("sessions", ["op", "node", "start_ns", "end_ns", "outcome"], block.block)
        writes = done[done["op"] == "write"].rename(columns={"start_ns": "intent_ns", "end_ns": "done_ns"})
        confirmed = tables.confirmed(writes.assign(rows=1))
    else:
        commits = (each for each in block.served if each.what == "commits")
        confirmed = tables.spread((each.node, each.from_ns, each.to_ns, each.operations) for each in commits)
    return Takeover(
        block=block.block,
        title=block.cell,
        nodes=sorted(block.nodes),
        old=block.primary,
        new=block.promoted,
        victim=block.primary,
        harm=_KILLED,
        from_ns=block.from_ns,
        fault_ns=killed[0].from_ns,
        to_ns=block.to_ns,
        confirmed=confirmed,
        samples=tables.samples(run, block.block) if kept else {},
        estimated=not kept,
        promoted_ns=block.promoted_ns,
        follow_ns=killed[0].to_ns,
    )


def _of_routes(run: Run, first: RouteBlock) -> Takeover | None:
    """The writes of all routes together."""
    trial = [block for block in run.blocks_of(RouteBlock) if block.trouble_ns == first.trouble_ns]
    writing = [block for block in trial if block.workload == names.APPEND_ROWS and run.has("ops", block.block)]
    confirmed = {}
    if writing:
        ops = pd.concat([run.table("ops", block=block.block).astype({"node": str}) for block in writing])
        times = {"intent_ns": ops["start_ns"] + ops["wait_ns"], "done_ns": ops["start_ns"] + ops["latency_ns"]}
        confirmed = tables.confirmed(ops.assign(rows=1, **times))
    samples = tables.samples(run, first.block)
    primaries = [node for node, mine in samples.items() if mine[0].role == "primary"]
    old = next(iter(primaries or sorted(confirmed, key=lambda node: confirmed[node].done_ns[0])), None)
    if old is None or first.trouble_ns is None:
        return None
    return Takeover(
        block=first.block,
        title=str(first.trouble),
        nodes=sorted({old, *samples, *itertools.chain(*(block.nodes for block in trial))}),
        old=old,
        new=first.node,
        victim=old,
        harm=_KILLED,
        from_ns=first.from_ns,
        fault_ns=first.trouble_ns,
        to_ns=first.to_ns,
        confirmed=confirmed,
        samples=samples,
    )
