"""Read from a primary's log since when its commits have waited for replicas, and for which ones. Pure.

The last value of `synchronous_standby_names` proves nothing about earlier commits: an operator may have cleared it for
a while. Nor does it show who acknowledged them: any standby with a matching name can, including one outside the
cluster. The postmaster logs each change of a setting, and a WAL sender logs when its standby becomes synchronous.
"""

from __future__ import annotations

import datetime as dt
import math
import re
from collections.abc import Collection
from dataclasses import dataclass

from labkit.errors import BadInput
from labkit.lab.cluster.synchronize import ANNOUNCED
from labkit.replication import REMOTE_LEVELS, Replication
from labkit.units import all_of

STARTED = "starting PostgreSQL"
_TIME = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+) UTC")
_CHANGED = re.compile(r'parameter "(synchronous_standby_names|synchronous_commit)" (?:changed to "(.*)"$|removed)')
_SQLSTATE = re.compile(r"^00000: ")  # with log_error_verbosity = verbose
_DEFAULTS = {"synchronous_standby_names": "", "synchronous_commit": "on"}


@dataclass(frozen=True)
class SyncHistory:
    """What a primary's log shows of synchronous replication. Times are seconds since the epoch, on its own clock.

    Attributes:
        in_force_since: from then on every commit waited for the replicas; infinite if the log does not show that.
        raised_at: when a setting was last raised or found too low; None if it was not since the server started.
        outsiders: synchronous standbys that are not nodes of the cluster.
    """

    in_force_since: float = math.inf
    raised_at: float | None = None
    outsiders: tuple[str, ...] = ()

    def why_unproven(self, missing_since: float | None) -> str:
        """Explain why commits that no replica has may have been acknowledged; return "" if they cannot have been.

        None of these commits is older than `missing_since`; None if their age is unknown.
        """
        if missing_since is not None and missing_since > self.in_force_since and not self.outsiders:
            return ""
        return self.evidence_against(missing_since) or "the primary's log does not show that they waited for a replica"

    def evidence_against(self, missing_since: float | None) -> str:
        """Like `why_unproven`, but return "" if the log merely shows too little."""
        if self.outsiders:
            return f"{all_of(self.outsiders)}, outside this cluster, could acknowledge commits"
        if self.raised_at is not None and (missing_since is None or missing_since <= self.raised_at):
            return "commits may have been made while synchronous_standby_names or synchronous_commit was lower"
        return ""


def parse(log: str, nodes: Collection[str], replicas_needed: int) -> SyncHistory:
    """Read the part of a server's log since its last start. `replicas_needed` is what its last setting asks for."""
    started_at: float | None = None
    raised_at: float | None = None
    has_times = True
    strengths: dict[str, int] = {}
    standbys: set[str] = set()
    for line in log.splitlines():
        prefix, _, message = line.partition(":  ")
        if not prefix.endswith("LOG") or prefix.startswith("\t"):
            continue
        message = _SQLSTATE.sub("", message)
        if message.startswith(STARTED):
            started_at, raised_at, has_times = time_in(prefix), None, True
            strengths, standbys = {}, set()
        elif announced := ANNOUNCED.match(message):
            standbys.add(announced[1].lower())  # PostgreSQL compares standby names case-insensitively
        elif changed := _CHANGED.match(message):
            name, value = changed[1], _DEFAULTS[changed[1]] if changed[2] is None else changed[2]
            was_enough = strengths.get(name, 0) >= replicas_needed
            strengths[name] = _strength(name, value, replicas_needed)
            if not was_enough:
                has_times = has_times and time_in(prefix) is not None
                raised_at = time_in(prefix)
    outsiders = tuple(sorted(standbys - set(nodes)))
    if any(strength < replicas_needed for strength in strengths.values()):  # the files were changed without a reload
        return SyncHistory(raised_at=math.inf, outsiders=outsiders)
    if started_at is None or not has_times or not standbys:
        return SyncHistory(raised_at=raised_at, outsiders=outsiders)
    return SyncHistory(raised_at or started_at, raised_at, outsiders)


def time_in(text: str) -> float | None:
    """Return the first time in a line of the server's log or of pg_waldump; None unless there is one in UTC."""
    found = _TIME.search(text)
    return dt.datetime.fromisoformat(found[1]).replace(tzinfo=dt.UTC).timestamp() if found else None


def _strength(name: str, value: str, replicas_needed: int) -> int:
    """Return how many replicas a commit can wait for with this value of one of the two settings."""
    if name == "synchronous_commit":
        return replicas_needed if value.lower() in (*REMOTE_LEVELS, "true", "yes", "1") else 0
    try:
        return Replication.from_setting(value).promises
    except BadInput:
        return 0
