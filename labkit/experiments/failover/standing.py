"""How things stand in a drill that is under way, as a frame of the picture. The servers and the ledger are asked."""

from __future__ import annotations

import contextlib
import time

import numpy as np
import psycopg

from labkit._internal.units import count
from labkit.analysis.animation import Frame, Phrase, ServerView, Writers, bad, good, strong
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.errors import ClusterError
from labkit.experiments.failover.trial import TrialSteps
from labkit.ha.failover import readback
from labkit.results import ledger, steps
from labkit.results.checkers import audit
from labkit.results.schema import LAB_KILLED
from labkit.results.schema import trial_events as happened
from labkit.results.steps import Step

_WATCHED_S = 0.5
"""The writers are watched for so long, so that their rate is that after the step."""


def frame(trial: TrialSteps, last: Step) -> Frame:
    """After the step `last`."""
    since_ns = trial.run.now_ns()
    time.sleep(_WATCHED_S)
    writes, now_ns = ledger.written(trial.run), trial.run.now_ns()
    confirmed = writes[writes["outcome"] == "ok"]
    per_s = float(confirmed.loc[confirmed["done_ns"] > since_ns, "rows"].sum()) * 1e9 / (now_ns - since_ns)
    hanging = (writes["sqlstate"] == LAB_KILLED) & (writes["intent_ns"] < since_ns + _WATCHED_S * 0.5e9)
    to = (trial.load.serving,) if trial.load.serving else ()
    writers = Writers(int(confirmed["rows"].sum()), per_s, to, waiting=int(hanging.sum()))
    keys = audit.keys_of(confirmed)
    primary = trial.new if _reached(last, steps.PROMOTE) else trial.old
    # The primary last: else a replica would seem to be ahead of it.
    asked = sorted(trial.cluster.nodes, key=lambda node: node.name == primary.name)
    views = {node.name: _server(trial, node, keys, last) for node in asked}
    servers = tuple(views[node.name] for node in trial.cluster.nodes)
    story, hint = _story(trial, last, writers, servers)
    return Frame(
        now_ns / 1e9, story, hint, servers, None if _reached(last, steps.STOP_WRITING) else writers, noun="row"
    )


def _reached(last: Step, step: Step) -> bool:
    return steps.TRIAL.index(last) >= steps.TRIAL.index(step)


def _server(trial: TrialSteps, node: Node, confirmed: audit.Keys, last: Step) -> ServerView:
    is_old, back = node.name == trial.old.name, last is steps.REJOIN and trial.trial.rejoin
    if is_old and _reached(last, steps.LOSE_PRIMARY) and not back:  # it may hang, so it is not asked
        caption = "gone, and fenced" if _reached(last, steps.FENCE) else "gone"
        return ServerView(node.name, "primary", "dead", caption=caption, holds=("does not answer",))
    with contextlib.suppress(ClusterError, psycopg.Error), node.session() as connection:
        position, has = sql.wal_position(connection), readback.rows(connection)[0]
        lacks = len(np.setdiff1d(confirmed, has))
        primary = trial.new if _reached(last, steps.REPOINT) else trial.old
        streams = connection.execute("SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming'").rowcount > 0
        is_replica = position.role == "replica"
        return ServerView(
            node.name,
            "replica" if is_replica else "primary",
            wal_lsn=position.furthest,
            replayed_lsn=position.replayed if is_replica else None,
            follows=primary.name if is_replica else None,
            wire="whole" if streams or not is_replica else "cut",
            has=len(confirmed) - lacks,
            lacks=lacks,
            caption=f"replica of {primary.name}" if is_replica else "primary",
        )
    return ServerView(node.name, "replica", "dead", holds=("does not answer",))


def _story(trial: TrialSteps, last: Step, writers: Writers, servers: tuple[ServerView, ...]) -> tuple[Phrase, Phrase]:
    old, rate = trial.old.name, f"{writers.per_s:,.0f} rows a second"
    if last is steps.WRITE:
        return (f"{old} confirms {rate}.",), ("The replicas copy them.",)
    if not _reached(last, steps.DECIDE):
        behind = [f"{each.name} lacks {count(each.lacks, 'confirmed row')}" for each in servers if each.lacks]
        told = f"{', '.join(behind)}." if behind else "No replica lacks a confirmed row."
        return (bad(f"{old} is gone."), " Nobody can write."), (told,)
    new = trial.new.name
    if not _reached(last, steps.PROMOTE):
        return _choice(trial)
    if not _reached(last, steps.STOP_WRITING):
        is_followed = any(each.follows == new and each.wire == "whole" for each in servers)
        if last is steps.REPOINT and (left := ", ".join(trial.failover.left_behind)):
            why = " ".join(
                f"{error.reason[:1].upper()}{error.reason[1:]}." for error in trial.failover.left_behind.values()
            )
            alone = "" if is_followed else f" New rows are on {new} alone."
            return (f"{new} confirms {rate}, but ", bad(f"{left} cannot follow it.")), (why + alone,)
        if writers.per_s and last is steps.REPOINT and is_followed and not trial.trial.replication.promises:
            return (f"{new} has a replica again.",), ("The writers did not wait for that: no commit waits for one.",)
        if writers.per_s:
            return (good(f"The shop is open again: {new} confirms {rate}."),), ("But is every old row there?",)
        if not _reached(last, steps.ROUTE):
            return (f"{new} is the primary, and ", bad("still nobody writes.")), (f"The writers still ask {old}.",)
        return (f"The writers reach {new}, and ", bad("their commits hang.")), ("They wait for a replica.",)
    if trial.facts is None:
        return ("The writers have stopped.",), ()
    judged = trial.run.events_of(happened.Audited)[-1]
    if last is steps.REJOIN and trial.facts.rejoined:
        back = (f"{old} is back, as a replica of {new}.",)
        if not trial.facts.ghosts:
            return back, (f"It had no row that {new} never got.",)
        harmless = " Nothing of that had been confirmed to a writer." if judged.verdict == "true" else ""
        return back, (f"It had to drop {count(trial.facts.ghosts, 'row')} that {new} never got.{harmless}",)
    if judged.verdict == "unknown":
        return ("Whether rows are lost is unknown.",), (judged.reason,)
    checked = (f"{count(writers.confirmed, 'row was', 'rows were')} looked up on {new}.",)
    if judged.lost:
        return (bad(f"{count(judged.lost, 'confirmed row is', 'confirmed rows are')} lost."),), checked
    return (good("No confirmed row is lost.") if judged.verdict == "true" else bad(judged.reason),), checked


def _choice(trial: TrialSteps) -> tuple[Phrase, Phrase]:
    decision = trial.failover.decision
    assert decision is not None
    assert decision.chosen is not None
    new = decision.chosen
    more = {s.name: s.has - new.has for s in decision.survivors if s.name != new.name and s.answers and not s.stray}
    said = [
        f"{name} has {count(abs(n), 'byte')} of WAL {'more' if n > 0 else 'less'}." if n else f"{name} has as much."
        for name, n in more.items()
    ]
    is_behind = any(n > 0 for n in more.values())
    verdict = bad(" Another replica has received more.") if is_behind else " No replica has received more."
    return (strong(f"{new.name} is chosen."), verdict), (" ".join(said),)
