"""Causes of a speed difference between primary and replicas, from failed requests, EXPLAIN and server statistics."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from labkit._internal.number_formatting import format_duration, format_quantity, format_two_significant_digits
from labkit.analysis.frames.measured_blocks import list_result_blocks
from labkit.analysis.statistics import intervals
from labkit.analysis.summaries.explain_diagnosis import NON_CAUSES, Cause, TimingDiagnosis, diagnose_replica_slowdown
from labkit.results.schema.answer import FollowUp
from labkit.results.schema.events import CacheAndCpuCompared, ExplainSkipped, StatementExplained
from labkit.results.store import Run

REPORT_SECTION = "Why do your queries differ?"
_REPLAY_CONFLICT_SQLSTATE = "40001"
"""The SQLSTATE serialization_failure. Replicas run only plain reads, so there it always means a recovery conflict."""
_MIN_MISS_RATIO_GAP, _MIN_PAGES = 0.1, 1000
_MIN_CPU_SLOWDOWN = 1.15
_MIN_ROUND_TRIP_GAP_MS, _MIN_ROUND_TRIP_GAP_SHARE = 0.2, 0.1
_MAX_CAUSES = 2
"""The maximum number of causes described in a summary. The report's table lists all of them."""
_CAUSE_PHRASES: dict[Cause, str] = {
    "visibility check": "in a table scan, a replica checks each row's visibility even on all-visible pages",
    "colder cache": "that server has fewer of the pages in shared_buffers",
    "another plan": "that server chooses a different plan",
    "less CPU": "that server gets less CPU",
}


@dataclass(frozen=True)
class SlowdownCause:
    """A reason why one server is slower, such as `colder cache`, and a sentence with the measurements that show it."""

    cause: str
    is_replica_slower: bool
    evidence: str


def diagnose_explained_statements(run: Run) -> list[TimingDiagnosis]:
    """Return an explanation for each statement that ran under EXPLAIN on the primary and on a replica.

    The list is empty unless the workload consisted of scripts.
    """
    return [diagnose_replica_slowdown(event) for event in run._events_of(StatementExplained)]


def build_speed_difference_follow_up(run: Run, *, replicas_lost: bool) -> FollowUp:
    """Build the follow-up question on why the replicas were slower or faster, or on why no cause was found."""
    evidence: dict[str, str] = {}
    for item in _find_all_causes(run):
        if item.is_replica_slower == replicas_lost:
            evidence.setdefault(item.cause, item.evidence)
    ranked = sorted(evidence.items(), key=lambda item: item[0] != "replay conflicts")
    more = f" Also: {', '.join(cause for cause, _ in ranked[_MAX_CAUSES:])}." if ranked[_MAX_CAUSES:] else ""
    answer = " ".join(sentence for _, sentence in ranked[:_MAX_CAUSES]) + more
    answer = answer or _describe_inconclusive(run, replicas_lost=replicas_lost)
    question = "Why is a replica slower?" if replicas_lost else "Why are the replicas faster?"
    return FollowUp(question=question, answer=answer, section=REPORT_SECTION)


def has_slower_replica(run: Run) -> bool:
    """Return whether any diagnosed cause makes a replica slower, even if overall throughput did not drop."""
    return any(cause.is_replica_slower for cause in _find_all_causes(run))


def _find_all_causes(run: Run) -> list[SlowdownCause]:
    return [*find_replay_conflicts(run), *_find_causes_from_explain(run), *find_server_wide_causes(run)]


def find_server_wide_causes(run: Run) -> Iterator[SlowdownCause]:
    """Yield the server-wide reasons why the primary is slower than a replica, or a replica slower than the primary.

    The slower server may get less CPU, read more pages from outside shared_buffers, or have a longer network round
    trip.
    """
    for compared in run._events_of(CacheAndCpuCompared):
        yield from _find_cpu_causes(compared)
        yield from _find_cache_causes(compared)
    yield from _find_round_trip_causes(run)


def find_replay_conflicts(run: Run) -> list[SlowdownCause]:
    """Return one cause if replay conflicts cancelled requests on a replica, and otherwise an empty list."""
    replicas = {node.name for node in run.record.nodes if node.role == "replica"}
    cancelled = Counter[str]()
    for block in list_result_blocks(run):
        if _REPLAY_CONFLICT_SQLSTATE in block.sqlstates and block.reported is None:
            for _, rows in run.tables.iter_batches_with_location("ops", ("node", "sqlstate"), block.block):
                cancelled.update(
                    node for node in rows.loc[rows["sqlstate"] == _REPLAY_CONFLICT_SQLSTATE, "node"] if node in replicas
                )
    sentence = (
        f"Replay conflicts cancelled {format_quantity(cancelled.total(), 'request')} on {', '.join(sorted(cancelled))}"
    )
    hint = "see hot_standby_feedback and max_standby_streaming_delay"
    return [SlowdownCause("replay conflicts", True, f"{sentence}: {hint}.")] if cancelled else []


def _find_causes_from_explain(run: Run) -> Iterator[SlowdownCause]:
    """Yield the causes that EXPLAIN found, starting with the statement whose execution times differ most."""
    for event in run._events_of(ExplainSkipped):
        if event.is_conflict:
            yield SlowdownCause("replay conflicts", True, f"EXPLAIN of {event.statement}: {event.why}.")
    for explained in sorted(
        diagnose_explained_statements(run), key=lambda item: -abs(item.ratio - 1) * min(item.measured.primary.took_ms)
    ):
        name, replica = explained.measured.statement, explained.measured.replica
        differs = explained.is_ratio_known and not explained.low <= 1 <= explained.high
        causes = [cause for cause in (explained.cause, *explained.also) if cause not in NON_CAUSES]
        if "replay conflicts" in causes:
            causes.remove("replay conflicts")
            cancelled = f"{format_quantity(replica.cancelled, 'execution')} of {name} on {replica.node}"
            yield SlowdownCause("replay conflicts", True, f"Replay conflicts cancelled {cancelled}.")
        # `ratio` compares only each server's fastest executions. A replica that is short of CPU may be just as fast as
        # the primary in its best case, but slower on average. Report that as a separate cause.
        if explained.is_short_of_cpu and not (differs and explained.ratio > 1):
            causes.remove("less CPU")
            sentence = f"{replica.node} gets less CPU: on average {name} takes longer there."
            yield SlowdownCause("less CPU", True, sentence)
        if causes:
            slower = replica if explained.ratio > 1 else explained.measured.primary
            factor = format_two_significant_digits(max(explained.ratio, 1 / explained.ratio))
            reasons = "; ".join(_CAUSE_PHRASES[cause] for cause in causes)
            sentence = f"{name} takes {factor} times as long on {slower.node}: {reasons}."
            yield SlowdownCause(causes[0], slower is replica, sentence)


def _find_cpu_causes(compared: CacheAndCpuCompared) -> Iterator[SlowdownCause]:
    for slow, fast in ((compared.replica, compared.primary), (compared.primary, compared.replica)):
        if not slow.crowd_ms:
            return
        times, low, _ = map(float, intervals.paired_ratio(fast.crowd_ms, slow.crowd_ms))
        if low > _MIN_CPU_SLOWDOWN:
            factor = format_two_significant_digits(times)
            takes = f"a statement that reads no table takes {factor} times as long as on {fast.node}"
            sentence = f"{slow.node} has less CPU: in {format_quantity(compared.sessions, 'session')} at once, {takes}."
            yield SlowdownCause("less CPU", slow is compared.replica, sentence)


def _find_cache_causes(compared: CacheAndCpuCompared) -> Iterator[SlowdownCause]:
    """Yield a cause if one server read clearly more of its pages from outside shared_buffers during the load.

    EXPLAIN cannot show this: it reads the same pages repeatedly, while the load varies its parameter values.
    """
    servers = compared.primary, compared.replica
    if min(server.hit + server.read for server in servers) < _MIN_PAGES:
        return
    (fast_miss, fast), (slow_miss, slow) = sorted(
        ((server.read / (server.hit + server.read), server) for server in servers), key=lambda pair: pair[0]
    )
    if slow_miss - fast_miss > _MIN_MISS_RATIO_GAP:
        fetched = (
            f"it fetched {100 * slow_miss:.0f} % of its pages from outside shared_buffers, "
            f"{fast.node} {100 * fast_miss:.0f} %"
        )
        sentence = f"{slow.node} has a colder cache: during the load {fetched} (at an unknown cost)."
        yield SlowdownCause("colder cache", slow is compared.replica, sentence)


def _find_round_trip_causes(run: Run) -> Iterator[SlowdownCause]:
    """Yield a cause if one server has a clearly longer network round trip, which EXPLAIN's timings exclude."""
    explained = run._events_of(StatementExplained)
    if not explained or explained[0].primary.round_trip_ms is None:
        return
    first = explained[0]  # Use the first statement, which belongs to the script that runs most often.
    near, far = sorted((first.primary, first.replica), key=lambda server: server.round_trip_ms or 0.0)
    near_ms, far_ms = near.round_trip_ms or 0.0, far.round_trip_ms or 0.0
    if far_ms - near_ms > max(_MIN_ROUND_TRIP_GAP_MS, _MIN_ROUND_TRIP_GAP_SHARE * (near_ms + min(near.took_ms))):
        far_text, near_text = format_duration(far_ms), format_duration(near_ms)
        takes = f"a round trip takes {far_text}, against {near_text} to {near.node}"
        yield SlowdownCause("longer round trip", far is first.replica, f"{far.node} has a higher RTT: {takes}.")


def _describe_inconclusive(run: Run, *, replicas_lost: bool) -> str:
    explained, skipped = diagnose_explained_statements(run), run._events_of(ExplainSkipped)
    for result in explained:
        if result.cause == "cannot tell":
            return f"Inconclusive. EXPLAIN of {result.measured.statement}: {str(result).removeprefix('Inconclusive. ')}"
    if skipped:
        return f"Inconclusive. {describe_missing_explain(skipped[0])}"
    direction = "slower" if replicas_lost else "faster"
    replica = explained[0].measured.replica.node
    return f"Inconclusive. Run alone under EXPLAIN, no statement is {direction} on {replica}."


def describe_missing_explain(event: ExplainSkipped) -> str:
    """Return a sentence that says why there is no EXPLAIN result."""
    return f"No EXPLAIN{event.statement and f' of {event.statement}'}: {' '.join(event.why.split()).rstrip('.')}."


def was_explain_attempted(run: Run) -> bool:
    """Return whether the run tried to EXPLAIN statements, or recorded why it did not."""
    return bool(run._events_of(StatementExplained) or run._events_of(ExplainSkipped))
