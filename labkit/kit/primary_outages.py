"""The periods of a load in which labkit had taken the primary down, and the HTTP writes that they leave unknown."""

import math
from collections.abc import Container, Iterable, Sequence
from typing import NamedTuple

from labkit.results.key_log import LoggedWrite
from labkit.results.schema.events import UserOperation
from labkit.results.store import Run

_SAMPLE_DELAY_NS = 10**9  # A sample can be stamped this long after its query, so even after a kill.
_STOPPING_VERBS = ("kill", "stop", "freeze")  # After "kill-postmaster", backends can still commit for a while.


class PrimaryOutage(NamedTuple):
    """A period without a primary, in ns since the run's epoch. Its ends are infinite if no primary returned.

    An operation takes time, so a primary may have been up between `from_ns` and `certain_from_ns`, and between
    `certain_to_ns` and `to_ns`.
    """

    from_ns: int
    certain_from_ns: int
    certain_to_ns: float
    to_ns: float

    def overlaps(self, write: LoggedWrite) -> bool:
        """Return whether the primary may have been down while a write waited for its response."""
        return write.sent_ns < self.to_ns and self.from_ns <= write.response_ns

    def contains(self, write: LoggedWrite) -> bool:
        """Return whether no primary was up from the sending of a write until its response."""
        return self.certain_from_ns <= write.sent_ns <= write.response_ns < self.certain_to_ns

    def has_false_success(self, writes: Iterable[LoggedWrite], found_keys: Container[str]) -> bool:
        """Return whether the backend reported success for a write that cannot have committed, and has no row."""
        return any(self.contains(write) and lacks_row(write, found_keys) for write in writes)


class _PrimarySighting(NamedTuple):
    t_ns: int
    node: str


def mark_unknown_writes(
    writes: Sequence[LoggedWrite], outages: Iterable[PrimaryOutage], found_keys: Container[str] = ()
) -> list[LoggedWrite]:
    """Return `writes`, with the outcome "unknown" for those whose response proves nothing because of an outage.

    A write whose key is in `found_keys` has a row, so its success stands. So does the success of a write in flight at
    the kill, which may have committed, unless the backend also reported success for writes that cannot have.
    """
    marked = list(writes)
    for outage in outages:
        has_false_successes = outage.has_false_success(writes, found_keys)
        for index, write in enumerate(writes):
            is_failure = write.outcome != "ok" or write.key is None
            if outage.overlaps(write) and (is_failure or (has_false_successes and lacks_row(write, found_keys))):
                marked[index] = write._replace(outcome="unknown")
    return marked


def lacks_row(write: LoggedWrite, found_keys: Container[str]) -> bool:
    """Return whether a write was reported as successful, with a key that was not found."""
    return write.outcome == "ok" and write.key is not None and write.key not in found_keys


def list_primary_outages(run: Run, first_primary: str) -> list[PrimaryOutage]:
    """List the periods from each kill, stop or freeze of the primary to the next promotion, or to that node's return.

    Samples of pg_is_in_recovery() also show those that labkit did not make, such as a promotion by an HA manager.
    """
    operations, samples = list(run._events_of(UserOperation)), _read_sampled_primaries(run)
    sightings = [_PrimarySighting(0, first_primary), *samples]
    sightings += [_PrimarySighting(event.t_ns, event.targets[0]) for event in operations if event.verb == "promote"]
    outages = []
    for fault in (event for event in operations if event.verb in _STOPPING_VERBS):
        primary = max(seen for seen in sightings if seen.t_ns <= fault.at_ns).node
        if primary in fault.targets:
            outages.append(_measure_outage(run, fault, primary, samples))
    return outages


def _measure_outage(run: Run, fault: UserOperation, stopped: str, samples: Iterable[_PrimarySighting]) -> PrimaryOutage:
    repairs = [event for event in run._events_of(UserOperation) if _restores_primary(event, fault, stopped)]
    repair_began_ns = min((event.at_ns for event in repairs), default=math.inf)
    seen_ns = min((seen.t_ns for seen in samples if _shows_return(seen, fault, stopped)), default=math.inf)
    sample_lag_ns = 1e9 * float(run.parameters.get("sample_interval_s") or 1) + _SAMPLE_DELAY_NS
    to_ns = min([seen_ns, *(event.t_ns for event in repairs)])
    if seen_ns < repair_began_ns:
        return PrimaryOutage(fault.at_ns, fault.t_ns, seen_ns - sample_lag_ns, to_ns)
    # A failover promotes near its end, and the audit finds the rows that the new primary has acknowledged by then.
    has_failover = bool(repairs) and repairs[0].verb == "failover"
    return PrimaryOutage(fault.at_ns, fault.t_ns, to_ns if has_failover else repair_began_ns, to_ns)


def _restores_primary(event: UserOperation, fault: UserOperation, stopped: str) -> bool:
    is_return = event.verb in ("start", "resume") and stopped in event.targets
    return event.t_ns > fault.at_ns and (is_return or event.verb in ("promote", "failover"))


def _shows_return(sample: _PrimarySighting, fault: UserOperation, stopped: str) -> bool:
    return sample.t_ns > (fault.t_ns + _SAMPLE_DELAY_NS if sample.node == stopped else fault.at_ns)


def _read_sampled_primaries(run: Run) -> list[_PrimarySighting]:
    if not run.has_table("samples"):
        return []
    samples, members = run.table("samples"), [node.name for node in run.record.nodes if not node.is_standalone]
    rows = samples[(samples["metric"] == "in_recovery") & (samples["value"] == 0) & samples["node"].isin(members)]
    return list(map(_PrimarySighting, rows["t_ns"], rows["node"], strict=False))
