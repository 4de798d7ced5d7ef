"""Parsing of failover phases from the logs of Patroni and PostgreSQL, both in UTC. No I/O.

Patroni logs that it starts a promotion, but notices the result only in its next HA loop. The time at which the server
accepts writes therefore comes from PostgreSQL's log.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from labkit._internal import names
from labkit.ha.managers.managed_cluster import FailoverLogEntry, parse_timestamped_lines

_LOCK_OWNER = re.compile(r"INFO: Lock owner: (\S+); I am (\S+)")
_LEADER_RACE = ("INFO: Got response from ", "WARNING: Request failed to ")
"""Lines that a member logs when there is no leader and it polls the other candidates."""
_ELECTION_WON = ("INFO: promoted self to leader ", "INFO: acquired session lock as a leader")
_DCS_LOST = "INFO: demoting self because DCS is not accessible"
_NOT_RUNNING = "WARNING: Postgresql is not running."
_ACCEPTS_WRITES = "LOG:  database system is ready to accept connections"


def parse_patroni_log(node: str, lines: Iterable[str]) -> Iterator[FailoverLogEntry]:
    """Yield the `detected` and `elected` entries of a Patroni log.

    `detected` means that the node's primary server has exited, that it has lost the DCS, or that there is no leader.
    """
    stopped: tuple[float, str] | None = None
    racing = False
    for at_s, text in parse_timestamped_lines(lines):
        owner = _LOCK_OWNER.match(text)
        if text.startswith(_NOT_RUNNING):
            stopped = at_s, text
        elif owner and stopped:
            if owner[1] == owner[2]:  # this node holds the leader lock, so the stopped server was the primary
                yield _make_entry(*stopped, node, "detected")
            stopped = None
        elif text.startswith(_LEADER_RACE) and not racing:
            racing = True
            yield _make_entry(at_s, text, node, "detected")
        elif text.startswith(_DCS_LOST):
            yield _make_entry(at_s, text, node, "detected")
        elif text.startswith(_ELECTION_WON):
            yield _make_entry(at_s, text, node, "elected")
        if (owner and owner[1] != "None") or text.startswith("INFO: no action."):
            racing = False


def parse_postgres_log(node: str, lines: Iterable[str]) -> Iterator[FailoverLogEntry]:
    """Yield a `promoted` entry whenever the server starts to accept writes, after a promotion or a restart in place."""
    for at_s, text in parse_timestamped_lines(lines):
        if text.endswith(_ACCEPTS_WRITES):
            yield _make_entry(at_s, text, node, "promoted")


def _make_entry(at_s: float, text: str, node: str, phase: names.FailoverPhase) -> FailoverLogEntry:
    return FailoverLogEntry(at_s, node, phase, text.partition(": {")[0])  # drop the member's long JSON response
