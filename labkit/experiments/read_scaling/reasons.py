"""Why the arms of a run differ: what its requests, EXPLAIN and the servers' counters show, and what they do not."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.analysis.answers.explained import UNNAMED, Cause, Explanation, explanation
from labkit.analysis.frames.recorded import counted
from labkit.analysis.statistics import intervals
from labkit.results.schema.answer import Next
from labkit.results.schema.events import Explained, NotExplained, ServersCompared
from labkit.results.store import Run

SECTION = "Why do your queries differ?"
_CONFLICT = "40001"
"""On a replica, where nothing is written or serializable, this SQLSTATE has no other cause."""
_MORE_FETCHED, _FEWEST_PAGES = 0.1, 1000
_LESS_CPU = 1.15
_FARTHER_MS, _FARTHER = 0.2, 0.1
_MOST = 2
"""Reasons in an answer; the table has all."""
_IN_SHORT: dict[Cause, str] = {
    "visibility check": "it scans a table, and a replica checks each row where the primary trusts whole pages",
    "colder cache": "fewer of its pages are in shared_buffers there",
    "another plan": "it has another plan there",
    "less CPU": "that server gets less CPU",
}


@dataclass(frozen=True)
class SlowerBy:
    """A cause that is shown, in one sentence with its evidence."""

    cause: str
    is_replica: bool  # who is slower by it
    says: str


def explanations(run: Run) -> list[Explanation]:
    """Of the statements that the run has explained on both kinds of server; none unless its load was scripts."""
    return [explanation(each) for each in run.events_of(Explained)]


def why(run: Run, *, replicas_lost: bool) -> Next:
    """Why the replicas did worse, or better; else what keeps the run from telling."""
    found: dict[str, str] = {}
    for each in _shown(run):
        if each.is_replica == replicas_lost:
            found.setdefault(each.cause, each.says)
    said = sorted(found.items(), key=lambda each: each[0] != "replay conflicts")
    more = f" Also: {', '.join(cause for cause, _ in said[_MOST:])}." if said[_MOST:] else ""
    answer = " ".join(says for _, says in said[:_MOST]) + more or _cannot_tell(run, replicas_lost=replicas_lost)
    question = "Why is a replica slower?" if replicas_lost else "Why are the replicas faster?"
    return Next(question=question, answer=answer, section=SECTION)


def has_slower_replica(run: Run) -> bool:
    """Whether something is shown to cost a replica time, even if the arms do not differ."""
    return any(each.is_replica for each in _shown(run))


def _shown(run: Run) -> list[SlowerBy]:
    return [*conflicts(run), *_of_statements(run), *of_servers(run)]


def of_servers(run: Run) -> Iterator[SlowerBy]:
    """What was seen of whole servers."""
    for compared in run.events_of(ServersCompared):
        yield from _cpu(compared)
        yield from _cache(compared)
    yield from _distance(run)


def conflicts(run: Run) -> list[SlowerBy]:
    """Requests of the load that a replica ended; none, or one reason."""
    replicas = {node.name for node in run.record.nodes if node.role == "replica"}
    ended = Counter[str]()
    for block in counted(run):
        if _CONFLICT in block.sqlstates and block.reported is None:
            for _, rows in run.tables.pieces("ops", ("node", "sqlstate"), block.block):
                ended.update(node for node in rows.loc[rows["sqlstate"] == _CONFLICT, "node"] if node in replicas)
    said = f"Replay conflicts ended {count(ended.total(), 'request')} on {', '.join(sorted(ended))}"
    helps = "see hot_standby_feedback and max_standby_streaming_delay"
    return [SlowerBy("replay conflicts", True, f"{said}: {helps}.")] if ended else []


def _of_statements(run: Run) -> Iterator[SlowerBy]:
    """The statement whose times are furthest apart comes first."""
    for each in run.events_of(NotExplained):
        if each.is_conflict:
            yield SlowerBy("replay conflicts", True, f"EXPLAIN of {each.statement}: {each.why}.")
    for found in sorted(explanations(run), key=lambda each: -abs(each.ratio - 1) * min(each.measured.primary.took_ms)):
        name, replica = found.measured.statement, found.measured.replica
        differs = found.is_ratio_known and not found.low <= 1 <= found.high
        causes = [cause for cause in (found.cause, *found.also) if cause not in UNNAMED]
        if "replay conflicts" in causes:
            causes.remove("replay conflicts")
            ended = f"{count(replica.cancelled, 'execution')} of {name} on {replica.node}"
            yield SlowerBy("replay conflicts", True, f"Replay conflicts ended {ended}.")
        if found.is_held_up and not (differs and found.ratio > 1):  # at best the replica may even be the faster one
            causes.remove("less CPU")
            yield SlowerBy("less CPU", True, f"{replica.node} gets less CPU: on average {name} takes longer there.")
        if causes:
            side = replica if found.ratio > 1 else found.measured.primary
            takes = f"{name} takes {digits.rough(max(found.ratio, 1 / found.ratio))} times as long on {side.node}"
            yield SlowerBy(causes[0], side is replica, f"{takes}: {'; '.join(_IN_SHORT[each] for each in causes)}.")


def _cpu(compared: ServersCompared) -> Iterator[SlowerBy]:
    for slow, fast in ((compared.replica, compared.primary), (compared.primary, compared.replica)):
        if not slow.crowd_ms:
            return
        times, low, _ = map(float, intervals.ratio_of_pairs(fast.crowd_ms, slow.crowd_ms))
        if low > _LESS_CPU:
            takes = f"a statement that reads no table takes {digits.rough(times)} times as long as on {fast.node}"
            said = f"{slow.node} has less CPU: in {count(compared.sessions, 'session')} at once, {takes}."
            yield SlowerBy("less CPU", slow is compared.replica, said)


def _cache(compared: ServersCompared) -> Iterator[SlowerBy]:
    """Under the load values vary, where EXPLAIN asks for the same pages again and again."""
    sides = compared.primary, compared.replica
    if min(side.hit + side.read for side in sides) < _FEWEST_PAGES:
        return
    (less, fast), (more, slow) = sorted(
        ((side.read / (side.hit + side.read), side) for side in sides), key=lambda each: each[0]
    )
    if more - less > _MORE_FETCHED:
        fetched = (
            f"it fetched {100 * more:.0f} % of its pages from outside shared_buffers, {fast.node} {100 * less:.0f} %"
        )
        yield SlowerBy(
            "colder cache",
            slow is compared.replica,
            f"{slow.node} has a colder cache: during the load {fetched} (at an unknown cost).",
        )


def _distance(run: Run) -> Iterator[SlowerBy]:
    """EXPLAIN's times are the server's own: they leave out the way there and back."""
    explained = run.events_of(Explained)
    if not explained or explained[0].primary.round_trip_ms is None:
        return
    first = explained[0]  # of the commonest script
    near, far = sorted((first.primary, first.replica), key=lambda side: side.round_trip_ms or 0.0)
    near_ms, far_ms = near.round_trip_ms or 0.0, far.round_trip_ms or 0.0
    if far_ms - near_ms > max(_FARTHER_MS, _FARTHER * (near_ms + min(near.took_ms))):
        takes = f"a round trip takes {digits.duration(far_ms)}, to {near.node} {digits.duration(near_ms)}"
        yield SlowerBy("longer round trip", far is first.replica, f"{far.node} is further away: {takes}.")


def _cannot_tell(run: Run, *, replicas_lost: bool) -> str:
    explained, left_out = explanations(run), run.events_of(NotExplained)
    for found in explained:
        if found.cause == "cannot tell":
            return f"Cannot tell. EXPLAIN of {found.measured.statement}: {str(found).removeprefix('Cannot tell. ')}"
    if left_out:
        return f"Cannot tell. {not_explained(left_out[0])}"
    where = "slower" if replicas_lost else "faster"
    said = f"Cannot tell from EXPLAIN: run alone, no statement is {where} on {explained[0].measured.replica.node}."
    return said if replicas_lost else f"{said} More servers may have shared the work."


def not_explained(event: NotExplained) -> str:
    """Why EXPLAIN shows nothing, as a sentence."""
    return f"No EXPLAIN{event.statement and f' of {event.statement}'}: {' '.join(event.why.split()).rstrip('.')}."


def was_asked(run: Run) -> bool:
    """Whether it tried to explain statements, or has noted why not."""
    return bool(run.events_of(Explained) or run.events_of(NotExplained))
