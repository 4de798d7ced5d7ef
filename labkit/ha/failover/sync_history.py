"""Read from a primary's log since when its commits have waited for replicas, and for which ones. Pure.

The last value of `synchronous_standby_names` proves nothing about earlier commits: an operator may have cleared it for
a while. Nor does it show who acknowledged them: any standby with a matching name can, including one outside the
cluster. The postmaster logs each change of a setting, and a WAL sender logs when its standby becomes synchronous.
"""

from __future__ import annotations

import datetime as dt
import math
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from labkit._internal.replication import REMOTE_LEVELS, Replication
from labkit._internal.units import all_of
from labkit.clusters.synchronize import ANNOUNCED
from labkit.errors import BadInput

STARTED = "starting PostgreSQL"
_TIME = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+) UTC")
_CHANGED = re.compile(r'parameter "(synchronous_standby_names|synchronous_commit)" (?:changed to "(.*)"$|removed)')
_NAMES = "synchronous_standby_names"
_DEFAULTS = {_NAMES: "", "synchronous_commit": "on"}


@dataclass
class SyncHistory:
    """What a primary's log shows of synchronous replication. Times are seconds since the epoch, on its own clock.

    Attributes:
        in_force_since: the last start, or change that may have raised a setting; infinite if the log shows neither.
        was_announced: a standby has become synchronous since then.
        lower_until: when commits last waited for fewer replicas, or for outsiders; None if the log does not show that.
        outsiders: synchronous standbys since the last start that are not nodes of the cluster.
    """

    in_force_since: float = math.inf
    was_announced: bool = False
    lower_until: float | None = None
    outsiders: set[str] = field(default_factory=set)

    def why_unproven(self, missing_since: float | None, replayed_until: float | None) -> str:
        """Explain why commits that no replica has may have been acknowledged; return "" if they cannot have been.

        None of these commits is older than `missing_since`, and a replica has replayed up to `replayed_until`.
        """
        if reason := self.evidence_against(missing_since):
            return reason
        # The postmaster logs a change before the other processes act on it, so its line alone is not enough.
        had_replica = self.was_announced or (replayed_until or 0) > self.in_force_since
        if had_replica and (missing_since or 0) > self.in_force_since:
            return ""
        return "the primary's log does not show that they waited for synchronous_standby_names"

    def evidence_against(self, missing_since: float | None) -> str:
        """Like `why_unproven`, but return "" if the log merely shows too little."""
        if self.outsiders:
            return f"{all_of(sorted(self.outsiders))}, outside this cluster, could acknowledge commits"
        if self.lower_until is not None and (missing_since or 0) <= self.lower_until:
            return "commits may have been made while synchronous_standby_names or synchronous_commit was lower"
        return ""


def parse(log: str, nodes: Collection[str], replicas_needed: int) -> SyncHistory:
    """Read a server's log. `replicas_needed` is what its last setting asks for."""
    history, has_start = SyncHistory(), False
    strengths: dict[str, int] = {}  # setting -> for how many replicas it lets a commit wait, where the log shows that
    for prefix, message in _entries(log):
        if message.startswith(STARTED):
            was_lower = history.outsiders or min(strengths.values(), default=math.inf) < replicas_needed
            lower_until = time_in(prefix) if was_lower else history.lower_until
            history, has_start, strengths = SyncHistory(time_in(prefix) or math.inf, False, lower_until), True, {}
        elif announced := ANNOUNCED.match(message):
            history.was_announced = True
            history.outsiders |= {announced[1].lower()} - set(nodes)  # standby names are case-insensitive
        elif changed := _CHANGED.match(message):
            name, value = changed[1], _DEFAULTS[changed[1]] if changed[2] is None else changed[2]
            # The value at the start is not logged, but only a list of names makes a standby synchronous.
            at_start = name == _NAMES and history.was_announced
            if strengths.get(name, at_start) < replicas_needed:
                history.in_force_since, history.was_announced = time_in(prefix) or math.inf, False
                history.lower_until = time_in(prefix) or history.lower_until
            strengths[name] = _strength(name, value, replicas_needed)
    if min(strengths.values(), default=math.inf) < replicas_needed:  # the files were changed without a reload
        history.lower_until = math.inf
    if not has_start:  # an outsider may have been announced earlier
        history.in_force_since = math.inf
    return history


def _entries(log: str) -> Iterator[tuple[str, str]]:
    """Yield the prefix and the message of each line with the severity LOG. A statement's further lines are indented."""
    for line in log.splitlines():
        prefix, _, message = line.partition(":  ")
        if prefix.endswith("LOG") and not prefix.startswith("\t"):
            yield prefix, message.removeprefix("00000: ")  # the SQLSTATE, with log_error_verbosity = verbose


def time_in(text: str) -> float | None:
    """Return the first time in a line of the server's log or of pg_waldump; None unless there is one in UTC."""
    found = _TIME.search(text)
    return dt.datetime.fromisoformat(found[1]).replace(tzinfo=dt.UTC).timestamp() if found else None


def _strength(name: str, value: str, replicas_needed: int) -> int:
    """Return how many replicas a commit can wait for with this value of one of the two settings."""
    if name != _NAMES:
        return replicas_needed if value.lower() in (*REMOTE_LEVELS, "true", "yes", "1") else 0
    try:
        return Replication.from_setting(value).promises
    except BadInput:
        return 0
