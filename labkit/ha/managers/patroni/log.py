"""What Patroni's log, and that of the server it runs, say about a failover. Pure.

Patroni writes that it promotes, not when the server takes writes: it looks again only a cycle later. The server itself
says so at that moment. Both logs are in UTC.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from labkit._internal import names
from labkit.ha.managers.managed_cluster import Said, dated

_OWNER = re.compile(r"INFO: Lock owner: (\S+); I am (\S+)")
_ASKED = ("INFO: Got response from ", "WARNING: Request failed to ")
"""How each member sees who else could lead, once nobody does."""
_WON = ("INFO: promoted self to leader ", "INFO: acquired session lock as a leader")
_CUT_OFF = "INFO: demoting self because DCS is not accessible"
_NOT_RUNNING = "WARNING: Postgresql is not running."
_TAKES_WRITES = "LOG:  database system is ready to accept connections"


def of_agent(node: str, lines: Iterable[str]) -> Iterator[Said]:
    """From Patroni's own log: detected (its primary has ended or is cut off, or there is no leader) and elected."""
    stopped: tuple[float, str] | None = None
    racing = False
    for at_s, text in dated(lines):
        owner = _OWNER.match(text)
        if text.startswith(_NOT_RUNNING):
            stopped = at_s, text
        elif owner and stopped:
            if owner[1] == owner[2]:  # it is the primary's that has ended, not a replica's
                yield _said(*stopped, node, "detected")
            stopped = None
        elif text.startswith(_ASKED) and not racing:
            racing = True
            yield _said(at_s, text, node, "detected")
        elif text.startswith(_CUT_OFF):
            yield _said(at_s, text, node, "detected")
        elif text.startswith(_WON):
            yield _said(at_s, text, node, "elected")
        if (owner and owner[1] != "None") or text.startswith("INFO: no action."):
            racing = False


def of_server(node: str, lines: Iterable[str]) -> Iterator[Said]:
    """From PostgreSQL's log: promoted, that it takes writes from now on, after a promotion or a restart in place."""
    for at_s, text in dated(lines):
        if text.endswith(_TAKES_WRITES):
            yield _said(at_s, text, node, "promoted")


def _said(at_s: float, text: str, node: str, phase: names.Phase) -> Said:
    return Said(at_s, node, phase, text.partition(": {")[0])  # what a member answered is long
