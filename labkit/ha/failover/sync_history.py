"""A parser that finds in a primary's log since when synchronous replication was in force, and with which standbys.

The last value of `synchronous_standby_names` proves nothing about earlier commits: an operator may have cleared it for
a while. Nor does it show who acknowledged them: any standby with a matching name can, including one outside the
cluster. The postmaster logs each change of a setting, and a WAL sender logs when its standby becomes synchronous. This
module does no I/O.
"""

from __future__ import annotations

import datetime as dt
import math
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from labkit._internal.replication import REMOTE_LEVELS, Replication
from labkit._internal.units import join_and
from labkit.clusters.sync_replication import SYNC_STANDBY_LOG_LINE
from labkit.errors import BadInput

STARTUP_MESSAGE = "starting PostgreSQL"
_TIME = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+) UTC")
_CHANGED = re.compile(r'parameter "(synchronous_standby_names|synchronous_commit)" (?:changed to "(.*)"$|removed)')
_STANDBY_NAMES = "synchronous_standby_names"
_DEFAULTS = {_STANDBY_NAMES: "", "synchronous_commit": "on"}


@dataclass
class SyncHistory:
    """The history of synchronous replication in a primary's log. Times are epoch seconds on the primary's clock.

    Attributes:
        in_force_since: the time of the last start, or of the last change that may have raised a setting. Infinite if
            the log shows neither.
        was_announced: whether a standby has become synchronous since then.
        lower_until: the last time at which commits waited for fewer replicas, or for standbys outside the cluster. None
            if the log shows no such time.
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
        """Return a reason as `why_unproven` does, but "" if the log is merely inconclusive."""
        if self.outsiders:
            return f"{join_and(sorted(self.outsiders))}, outside this cluster, could acknowledge commits"
        if self.lower_until is not None and (missing_since or 0) <= self.lower_until:
            return "commits may have been made while synchronous_standby_names or synchronous_commit was lower"
        return ""


def parse(log: str, nodes: Collection[str], replicas_needed: int) -> SyncHistory:
    """Parse a server log. `replicas_needed` is the number of standbys that the server's last setting requires."""
    history, has_start = SyncHistory(), False
    strengths: dict[str, int] = {}  # setting -> number of standbys that its last logged value allows waiting for
    for prefix, message in _log_entries(log):
        if message.startswith(STARTUP_MESSAGE):
            was_lower = history.outsiders or min(strengths.values(), default=math.inf) < replicas_needed
            lower_until = parse_timestamp(prefix) if was_lower else history.lower_until
            history, has_start, strengths = (
                SyncHistory(parse_timestamp(prefix) or math.inf, False, lower_until),
                True,
                {},
            )
        elif announced := SYNC_STANDBY_LOG_LINE.match(message):
            history.was_announced = True
            history.outsiders |= {announced[1].lower()} - set(nodes)  # standby names are case-insensitive
        elif changed := _CHANGED.match(message):
            name, value = changed[1], _DEFAULTS[changed[1]] if changed[2] is None else changed[2]
            # The value at the start is not logged, but only a list of names makes a standby synchronous.
            at_start = name == _STANDBY_NAMES and history.was_announced
            if strengths.get(name, at_start) < replicas_needed:
                history.in_force_since, history.was_announced = parse_timestamp(prefix) or math.inf, False
                history.lower_until = parse_timestamp(prefix) or history.lower_until
            strengths[name] = _replicas_waited_for(name, value, replicas_needed)
    if min(strengths.values(), default=math.inf) < replicas_needed:  # the files were changed without a reload
        history.lower_until = math.inf
    if not has_start:  # a standby outside the cluster may have become synchronous before these lines
        history.in_force_since = math.inf
    return history


def _log_entries(log: str) -> Iterator[tuple[str, str]]:
    """Yield the prefix and message of each LOG line, skipping the indented continuation lines of statements."""
    for line in log.splitlines():
        prefix, _, message = line.partition(":  ")
        if prefix.endswith("LOG") and not prefix.startswith("\t"):
            yield prefix, message.removeprefix("00000: ")  # the SQLSTATE, with log_error_verbosity = verbose


def parse_timestamp(text: str) -> float | None:
    """Return the first UTC timestamp in a line of the server log or of pg_waldump, in epoch seconds, or None."""
    found = _TIME.search(text)
    return dt.datetime.fromisoformat(found[1]).replace(tzinfo=dt.UTC).timestamp() if found else None


def _replicas_waited_for(name: str, value: str, replicas_needed: int) -> int:
    """Return how many replicas a commit can wait for with this value of one of the two settings."""
    if name != _STANDBY_NAMES:
        return replicas_needed if value.lower() in (*REMOTE_LEVELS, "true", "yes", "1") else 0
    try:
        return Replication.from_setting(value).guaranteed_replicas
    except BadInput:
        return 0
