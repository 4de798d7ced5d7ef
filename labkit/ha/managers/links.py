"""The network between the nodes of a cluster and its manager's store: relays that can be cut while they run.

    relays = links.up(folder, servers={"pg1": 20001, "pg2": 20002}, stores=[20010])
    relays.peer("pg1")          what the others, and the store, are told as the address of pg1
    relays.cut_off("pg1")       from this process or another, which has them from links.find(folder)

`folder` is the one that all servers and agents of the cluster work in, each node's below a folder of its name: that is
how a relay identifies its caller (relay.py). The relays are an agent there, and end with the cluster.
"""

from __future__ import annotations

import errno
import json
import signal
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from labkit._internal import files
from labkit.clusters.system import account, local_ports
from labkit.clusters.system.agents import Agent
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError
from labkit.ha.managers import silent_sockets
from labkit.ha.managers.relay import DOORS, OBEYED, RULES, STORE, Door, Kind, Rules, read_doors, read_rules

_STARTED_S = 30.0
_OBEYED_S = 10.0
_NODES, _STORES = "127.0.2.{}", "127.0.3.{}"


class Relays:
    """The relays of one cluster. A change is in force, in both directions, when the call returns."""

    def __init__(self, folder: Path, doors: Sequence[Door]) -> None:
        self.folder, self._doors = folder, doors
        self.agent = _agent(folder)

    @property
    def silent(self) -> bool:
        """Whether a cut looks to TCP like one, so that keepalives fail as well (silent_sockets.py)."""
        return silent_sockets.possible()

    def peer(self, node: str) -> tuple[str, int]:
        """Host and port under which the store and the other nodes reach a node's server."""
        return self._address("server", node)

    def rest(self, node: str) -> tuple[str, int]:
        """Host and port under which the store and the other nodes reach the HTTP API of a node's agent."""
        return self._address("rest", node)

    def store(self, node: str, number: int = 0) -> tuple[str, int]:
        """Host and port under which a node's agent reaches a member of the store: the same for all of them."""
        self.peer(node)
        return self._address("store", STORE, number)

    def cut_off(self, node: str) -> None:
        """Nothing passes any more between a node and the others or the store, in either direction; nothing is refused.

        Connections stay open and are silent; new ones get no answer. Within the node everything passes.
        """
        self._checked(node)
        rules = self._rules()
        self._apply(replace(rules, cut=(*rules.cut, node)))

    def slow(self, node: str, delay_ms: float) -> None:
        """Delay traffic between them by this much in each direction: a round trip grows by twice that."""
        if not delay_ms >= 0:
            raise BadInput(f"delay_ms: {delay_ms} is out of range, it must be at least 0", subject="links")
        self._checked(node)
        rules = self._rules()
        self._apply(replace(rules, delay_ms={**rules.delay_ms, node: delay_ms}))

    def lossy(self, node: str, share: float) -> None:
        """Break this share of the connections between them: of new ones, and of open ones every second."""
        if not 0 <= share <= 1:
            raise BadInput(f"share: {share} is out of range, it must be between 0 and 1", subject="links")
        self._checked(node)
        rules = self._rules()
        self._apply(replace(rules, lost={**rules.lost, node: share}))

    def mend(self, node: str = "") -> None:
        """Everything passes again, what was held back first; with `node`, the rules of the other nodes stay."""
        rules = self._rules() if node else Rules()
        delay_ms, lost = ({name: by[name] for name in by if name != node} for by in (rules.delay_ms, rules.lost))
        self._apply(Rules(cut=tuple(name for name in rules.cut if name != node), delay_ms=delay_ms, lost=lost))

    def reconnect(self, node: str) -> None:
        """End the cut of a node; its delay stays."""
        rules = self._rules()
        self._apply(replace(rules, cut=tuple(name for name in rules.cut if name != node)))

    def are_cut(self) -> set[str]:
        """The nodes that are cut off."""
        return set(self._rules().cut)

    def forget(self) -> None:
        """Delete the files of relays that have been stopped, so that `find` no longer returns them."""
        for name in (DOORS, RULES, OBEYED, self.agent.note.name):
            (self.folder / name).unlink(missing_ok=True)

    def _address(self, kind: Kind, owner: str, number: int = 0) -> tuple[str, int]:
        found = [door.listen for door in self._doors if (door.kind, door.owner) == (kind, owner)]
        if number >= len(found):
            raise ClusterError(f"no relay stands in front of {kind} {number}", node=owner or None)
        return found[number]

    def _checked(self, node: str) -> None:
        self._address("server", node)

    def _rules(self) -> Rules:
        return read_rules(self.folder)

    def _apply(self, rules: Rules) -> None:
        process = self.agent.process()
        if process is None:
            raise ClusterError("the relays do not run", log_tail=self.agent.log_tail())
        number = _write(self.folder, rules)
        process.send_signal(signal.SIGHUP)
        self.wait_obeyed(number, _OBEYED_S)

    def wait_obeyed(self, number: int, deadline_s: float) -> None:
        """Until the relays act on the rules of that number, or later ones. Raises ClusterError, WaitTimeout."""

        def obeyed() -> bool:
            try:
                return int((self.folder / OBEYED).read_text(encoding="ascii")) >= number
            except FileNotFoundError:
                if not self.agent.running():
                    raise ClusterError("the relays have ended", log_tail=self.agent.log_tail()) from None
                return False

        wait_until(obeyed, deadline_s, "the relays to act on their rules", interval_s=0.001)


def up(
    folder: Path,
    servers: Mapping[str, int],
    stores: Sequence[int] = (),
    rests: Mapping[str, int] | None = None,
    primary: int = 0,
) -> Relays:
    """Relays in front of these ports on 127.0.0.1, whether anything listens there yet or not; idempotent.

    `servers` and `rests`: node -> port of its server, and of its agent's HTTP API. `stores`: the members' ports. Where
    the system has more loopback addresses, as Linux does, a relay has the port of what stands behind it, on an address
    of the node's own. Relays that run are left alone, unless they stand elsewhere; what a run that was killed had cut
    is mended. `primary`: a port on 127.0.0.1 for clients, which leads to whichever server is primary (leading.py).
    Raises ClusterError, WaitTimeout.
    """
    places: list[tuple[str, Kind, str, int]] = [
        *((node, "server", _NODES.format(n), port) for n, (node, port) in enumerate(servers.items(), 1)),
        *((node, "rest", _NODES.format(1 + list(servers).index(node)), port) for node, port in (rests or {}).items()),
        *((STORE, "store", _STORES.format(n), port) for n, port in enumerate(stores, 1)),
    ]
    if primary:
        places.append((STORE, "primary", local_ports.HOST, 0))
    there = find(folder)
    targets = [(owner, kind, (local_ports.HOST, port)) for owner, kind, _, port in places]
    if there and there.agent.running() and [(d.owner, d.kind, d.target) for d in there._doors] == targets:
        there.mend()
        return there
    _agent(folder).kill()
    if _has_more_addresses():
        listen = [(host, port) for _, _, host, port in places]
    else:
        free = local_ports.free_ports(len(places), 0, [], [primary, *(port for *_, port in places)])
        listen = [(local_ports.HOST, port) for port in free]
    if primary:
        listen[-1] = local_ports.HOST, primary
    uid = account.choose().uid
    doors = [Door(owner, kind, at, to, uid) for (owner, kind, to), at in zip(targets, listen, strict=True)]
    files.replace(folder / DOORS, json.dumps([asdict(door) for door in doors]))
    number = _write(folder, Rules())
    (folder / OBEYED).unlink(missing_ok=True)
    made = Relays(folder, doors)
    # As the lab's own user: that of the servers may not reach the lab's interpreter.
    made.agent.start([sys.executable, "-P", "-m", "labkit.ha.managers.relay"], account.own())
    made.wait_obeyed(number, _STARTED_S)
    return made


def find(folder: Path) -> Relays | None:
    """The relays of a cluster, running or not; None if it has none."""
    try:
        return Relays(folder, read_doors(folder))
    except FileNotFoundError:
        return None


def _agent(folder: Path) -> Agent:
    return Agent("links", folder)


def _write(folder: Path, rules: Rules) -> int:
    """Put the rules where the relays read them; their number, which is higher than any before."""
    number = time.time_ns()
    files.replace(folder / RULES, json.dumps(asdict(replace(rules, number=number))), durable=False)
    return number


def _has_more_addresses() -> bool:
    """Whether a program may listen on 127.0.2.1 and the like: on macOS somebody has to set each up first."""
    with socket.socket() as probe:
        try:
            probe.bind((_NODES.format(1), 0))
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                raise
            return False
    return True
