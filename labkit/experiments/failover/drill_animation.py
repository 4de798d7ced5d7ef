"""An animation frame of a running failover drill, built from the servers' state and the writers' log of commits."""

import contextlib
import time

import numpy as np
import psycopg

from labkit._internal.number_formatting import format_quantity
from labkit.analysis.animation import Frame, RichText, ServerView, WriterStats, bold_span, failure_span, success_span
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.errors import ClusterError
from labkit.experiments.failover.trial import FailoverTrialSteps
from labkit.failover import readback
from labkit.results import client_write_log, failover_steps
from labkit.results.checkers import audit
from labkit.results.failover_steps import StepDefinition
from labkit.results.schema import SQLSTATE_LABKIT_KILLED
from labkit.results.schema import trial_events as happened

_OBSERVE_S = 0.5
"""How long to measure the write rate after a step, so that the frame shows the step's effect."""


def build_animation_frame(trial: FailoverTrialSteps, last_step: StepDefinition) -> Frame:
    """Return a frame that shows the servers and writers after the step `last_step`."""
    since_ns = trial.run.now_ns()
    time.sleep(_OBSERVE_S)
    writes, now_ns = client_write_log.read_writes(trial.run), trial.run.now_ns()
    acknowledged = writes[writes["outcome"] == "ok"]
    rows_per_s = float(acknowledged.loc[acknowledged["done_ns"] > since_ns, "rows"].sum()) * 1e9 / (now_ns - since_ns)
    in_flight = (writes["sqlstate"] == SQLSTATE_LABKIT_KILLED) & (writes["intent_ns"] < since_ns + _OBSERVE_S * 0.5e9)
    target_nodes = (trial.load.serving,) if trial.load.serving else ()
    writers = WriterStats(int(acknowledged["rows"].sum()), rows_per_s, target_nodes, waiting=int(in_flight.sum()))
    keys = audit.collect_distinct_keys(acknowledged)
    primary = trial.new_primary if _has_reached_step(last_step, failover_steps.PROMOTE) else trial.old_primary
    # Query the primary last. Writes continue meanwhile, so a replica queried later could appear to be ahead of it.
    query_order = sorted(trial.cluster.nodes, key=lambda node: node.name == primary.name)
    views = {node.name: _build_server_view(trial, node, keys, last_step) for node in query_order}
    servers = tuple(views[node.name] for node in trial.cluster.nodes)
    caption, hint = _build_caption(trial, last_step, writers, servers)
    has_stopped = _has_reached_step(last_step, failover_steps.STOP_WRITING)
    return Frame(now_ns / 1e9, caption, hint, servers, None if has_stopped else writers, noun="row")


def _has_reached_step(last_step: StepDefinition, step: StepDefinition) -> bool:
    return failover_steps.TRIAL.index(last_step) >= failover_steps.TRIAL.index(step)


def _build_server_view(
    trial: FailoverTrialSteps, node: Node, acknowledged: audit.Keys, last_step: StepDefinition
) -> ServerView:
    is_old, has_rejoined = (
        node.name == trial.old_primary.name,
        last_step is failover_steps.REJOIN and trial.settings.rejoin,
    )
    # Do not query the failed primary, because the query may hang.
    if is_old and _has_reached_step(last_step, failover_steps.LOSE_PRIMARY) and not has_rejoined:
        caption = "gone, and fenced" if _has_reached_step(last_step, failover_steps.FENCE) else "gone"
        return ServerView(node.name, "primary", "dead", caption=caption, holds=("does not respond",))
    with contextlib.suppress(ClusterError, psycopg.Error), node.session() as connection:
        position, present_keys = sql.read_wal_position(connection), readback.read_rows(connection)[0]
        missing_rows = len(np.setdiff1d(acknowledged, present_keys))
        primary = trial.new_primary if _has_reached_step(last_step, failover_steps.REPOINT) else trial.old_primary
        is_streaming = connection.execute("SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming'").rowcount > 0
        is_replica = position.role == "replica"
        return ServerView(
            node.name,
            "replica" if is_replica else "primary",
            wal_lsn=position.highest_lsn,
            replayed_lsn=position.replayed if is_replica else None,
            follows=primary.name if is_replica else None,
            wire="whole" if is_streaming or not is_replica else "cut",
            has=len(acknowledged) - missing_rows,
            lacks=missing_rows,
            caption=f"replica of {primary.name}" if is_replica else "primary",
        )
    return ServerView(node.name, "replica", "dead", holds=("does not respond",))


def _build_caption(
    trial: FailoverTrialSteps, last_step: StepDefinition, writers: WriterStats, servers: tuple[ServerView, ...]
) -> tuple[RichText, RichText]:
    """Return the two texts of an animation frame: a caption that says what happened, and a hint with details."""
    old, rate = trial.old_primary.name, f"{writers.per_s:,.0f} rows a second"
    if last_step is failover_steps.WRITE:
        return (f"{old} acknowledges {rate}.",), ("The rows stream to the replicas.",)
    if not _has_reached_step(last_step, failover_steps.DECIDE):
        lag_notes = [
            f"{server.name} lacks {format_quantity(server.lacks, 'acknowledged row')}"
            for server in servers
            if server.lacks
        ]
        hint = f"{', '.join(lag_notes)}." if lag_notes else "No replica lacks an acknowledged row."
        return (failure_span(f"{old} is gone."), " No client can write."), (hint,)
    new = trial.new_primary.name
    if not _has_reached_step(last_step, failover_steps.PROMOTE):
        return _build_replica_choice_caption(trial)
    if not _has_reached_step(last_step, failover_steps.STOP_WRITING):
        is_followed = any(server.follows == new and server.wire == "whole" for server in servers)
        if last_step is failover_steps.REPOINT and (left_behind := ", ".join(trial.failover.left_behind)):
            reasons = " ".join(
                f"{error.reason[:1].upper()}{error.reason[1:]}." for error in trial.failover.left_behind.values()
            )
            no_replica_note = "" if is_followed else f" New rows are on {new} alone."
            failure = failure_span(f"{left_behind} cannot follow it.")
            return (f"{new} acknowledges {rate}, but ", failure), (reasons + no_replica_note,)
        is_async = not trial.settings.replication.guaranteed_replicas
        if writers.per_s and last_step is failover_steps.REPOINT and is_followed and is_async:
            return (f"{new} has a replica again.",), ("Writes had already resumed: no commit waits for a replica.",)
        if writers.per_s:
            hint = "But did every earlier row survive?"
            return (success_span(f"Writes have resumed: {new} acknowledges {rate}."),), (hint,)
        if not _has_reached_step(last_step, failover_steps.ROUTE):
            hint = f"The writers still connect to {old}."
            return (f"{new} is the primary, and ", failure_span("writes have not resumed.")), (hint,)
        hint = "Each commit waits for a replica."
        return (f"The writers reach {new}, and ", failure_span("their commits hang.")), (hint,)
    if trial.trial_block is None:
        return ("The writers have stopped.",), ()
    audited = trial.run._events_of(happened.WritesAudited)[-1]
    if last_step is failover_steps.REJOIN and trial.trial_block.rejoined:
        caption = (f"{old} is back, as a replica of {new}.",)
        if not trial.trial_block.ghosts:
            return caption, (f"All rows of the old primary had been replicated to {new}.",)
        ack_note = " None had been acknowledged to a writer." if audited.verdict == "true" else ""
        discarded = format_quantity(trial.trial_block.ghosts, "row")
        return caption, (f"{old} discarded {discarded} never replicated to {new}.{ack_note}",)
    if audited.verdict == "unknown":
        return ("Whether rows are lost is unknown.",), (audited.reason,)
    lookup_hint = (f"{format_quantity(writers.confirmed, 'row was', 'rows were')} looked up on {new}.",)
    if audited.lost:
        lost = format_quantity(audited.lost, "acknowledged row is", "acknowledged rows are")
        return (failure_span(f"{lost} lost."),), lookup_hint
    if audited.verdict == "true":
        return (success_span("No acknowledged row is lost."),), lookup_hint
    return (failure_span(audited.reason),), lookup_hint


def _build_replica_choice_caption(trial: FailoverTrialSteps) -> tuple[RichText, RichText]:
    """Return a caption and a hint that compare the chosen replica's WAL with that of the other replicas."""
    decision = trial.failover.decision
    assert decision is not None
    assert decision.chosen is not None
    chosen = decision.chosen
    bytes_ahead = {
        s.name: s.highest_lsn - chosen.highest_lsn
        for s in decision.survivors
        if s.name != chosen.name and s.answers and not s.stray and s.timeline == chosen.timeline
    }
    comparisons = [
        f"{name} has {format_quantity(abs(n), 'byte')} of WAL {'more' if n > 0 else 'less'}."
        if n
        else f"{name} has the same amount of WAL."
        for name, n in bytes_ahead.items()
    ]
    is_behind = any(n > 0 for n in bytes_ahead.values())
    verdict = failure_span(" Another replica received more WAL.") if is_behind else " No replica received more WAL."
    return (bold_span(f"{chosen.name} is chosen."), verdict), (" ".join(comparisons),)
