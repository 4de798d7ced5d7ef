"""The program that nodes and store reach each other through: it passes bytes on, later, or not at all.

    python -m labkit.ha.managers.relay          in the folder that all of a cluster's servers and agents work in

links.py writes the two files that it reads there and starts it; SIGHUP has it read the rules again. One process stands
in front of all addresses of a cluster. It asks the system who the caller is (callers.py), so every protocol can be
cut between two nodes, and nothing has to know of it. What a cut looks like to TCP: silent_sockets.py.

Measured on loopback: 1 ms of CPU a MB in messages of 8 kB, at least 5 µs a message; a round trip takes 40 µs more. A
change of the rules is in force within 3 ms.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import resource
import signal
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

import uvloop

from labkit._internal import files
from labkit.ha.managers import callers, leading, listeners, silent_sockets

DOORS, RULES, OBEYED = "links.doors.json", "links.rules.json", "links.obeyed"
"""What is to be reached where; what may pass; the number of the rules that are in force."""
STORE = ""
"""The owner of a door that belongs to no node."""
Kind = Literal["server", "rest", "store", "primary"]

_CHUNK = bytearray(256 * 1024)  # read into at once and passed on at once, by whichever stream has its turn
_READS_AT_ONCE = 8
_IN_FLIGHT_BYTES = 8 * 2**20
_RESET = struct.pack("ii", 1, 0)  # SO_LINGER: whoever is connected sees the connection break, not end
_DROP_EVERY_S = 1.0


@dataclass(frozen=True)
class Door:
    """An address that a relay listens on, and its target. A door of kind `primary` leads to whoever is primary."""

    owner: str
    kind: Kind
    listen: tuple[str, int]
    target: tuple[str, int]
    uid: int | None = None
    """The user that servers and agents run as. Nothing is passed on to another's program."""

    def is_foreign(self) -> bool:
        return self.uid is not None and listeners.is_foreign(self.target, self.uid)


@dataclass(frozen=True)
class Rules:
    """What may pass, by node; links.py says what each means. Between a node and itself everything passes."""

    number: int = 0
    cut: tuple[str, ...] = ()
    delay_ms: Mapping[str, float] = field(default_factory=dict)
    lost: Mapping[str, float] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.cut or self.delay_ms or self.lost)


class Stream:
    """One direction of a connection. What it has read waits until it is due, and until the other side takes it."""

    def __init__(self, source: socket.socket, sink: socket.socket, ended: Callable[[bool], None]) -> None:
        self.delay_s = 0.0
        self.over = False
        self._source, self._sink, self._ended = source, sink, ended
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[tuple[float, bytes]] = deque()  # an empty one is the end
        self._waiting_bytes = 0
        self._read_all = False
        self._frozen = True
        self._timer: asyncio.TimerHandle | None = None

    def freeze(self) -> None:
        """Neither read nor write; the connection stays open."""
        self._frozen = True
        self._loop.remove_reader(self._source)
        self._loop.remove_writer(self._sink)
        if self._timer is not None:
            self._timer.cancel()

    def thaw(self) -> None:
        """Go on where it was frozen."""
        if self._frozen and not self.over:
            self._frozen = False
            self._write()

    def stop_reading(self) -> None:
        """What it has read is still passed on."""
        self._read_all = True
        self._listen()

    def _read(self) -> None:
        """Pass on all that is there. uvloop calls once for last words and a reset, never for the reset behind them."""
        for _ in range(_READS_AT_ONCE):
            if self._frozen or self._read_all or self._waiting_bytes > _IN_FLIGHT_BYTES:
                return
            if not self._read_some():
                if not self._frozen and self._source.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    self._ended(True)
                return
        self._loop.call_soon(self._listen)  # the others first

    def _listen(self) -> None:
        """Have `_read` called when there is something. Asked again each time: uvloop gives up after an error."""
        if not self._frozen:
            self._loop.remove_reader(self._source)
            if not self._read_all and self._waiting_bytes <= _IN_FLIGHT_BYTES:
                self._loop.add_reader(self._source, self._read)

    def _read_some(self) -> bool:
        """Whether there may be more."""
        try:
            size = self._source.recv_into(_CHUNK)
        except (BlockingIOError, InterruptedError):
            return False
        except OSError:
            self._ended(True)
            return False
        sent = 0
        if size and not self._waiting and not self.delay_s:
            try:
                sent = self._sink.send(memoryview(_CHUNK)[:size])
            except (BlockingIOError, InterruptedError):
                pass
            except OSError:
                self._ended(True)
                return False
            if sent == size:
                return size == len(_CHUNK)
        self._waiting.append((time.monotonic() + self.delay_s, bytes(memoryview(_CHUNK)[sent:size])))
        self._waiting_bytes += size - sent
        if not size:
            self._read_all = True
            self._loop.remove_reader(self._source)
        self._write()
        return size == len(_CHUNK)

    def _write(self) -> None:
        """Send what is due, and make sure that this goes on when more is, or when there is room."""
        self._loop.remove_writer(self._sink)
        if self._timer is not None:
            self._timer.cancel()
        while self._waiting:
            due, data = self._waiting[0]
            if (early_s := due - time.monotonic()) > 0:
                # uvloop rounds to milliseconds: for less than half of one it would call again and again.
                self._timer = self._loop.call_later(max(early_s, 0.001), self._write)
                break
            try:
                if not data:
                    self._sink.shutdown(socket.SHUT_WR)
                    self.over = True
                    self._ended(False)
                    return
                sent = self._sink.send(data)
            except (BlockingIOError, InterruptedError):
                sent = 0
            except OSError:
                self._ended(True)
                return
            self._waiting_bytes -= sent
            if sent < len(data):
                self._waiting[0] = due, data[sent:]
                self._loop.add_writer(self._sink, self._write)
                break
            self._waiting.popleft()
        self._listen()


class Passage:
    """A connection through a door: the caller's, and the one that is made for it to what stands behind."""

    def __init__(
        self, door: Door, client: socket.socket, at: callers.Address, closed: Callable[[Passage], None]
    ) -> None:
        self.door, self.client, self.server = door, client, socket.socket()
        for each in (client, self.server):
            each.setblocking(False)
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.ends: callers.Ends = at, door.listen
        self.known = False
        self.between: frozenset[str] = frozenset()
        """The two that the connection is between; empty if no rule concerns it, as within a node."""
        self._closed = closed
        self._connecting: asyncio.Task[None] | None = None
        self._connected = self._over = self._silent = False
        self._rules = Rules()
        self._streams = Stream(client, self.server, self._ended), Stream(self.server, client, self._ended)

    def obey(self, rules: Rules) -> None:
        """Do as the rules say from now on. While there are any, nothing passes before it is known who calls."""
        self._rules = rules
        passes = self.between.isdisjoint(rules.cut) if self.known else not rules
        if passes and self._connecting is None:
            self._connecting = asyncio.create_task(self._connect())
        self._be_silent(self.known and not passes)
        if not self._connected:
            return  # its streams are frozen; to freeze them again would take from the connection what it waits for
        for stream in self._streams:
            if self._over:  # the first stream found the connection broken
                return
            stream.delay_s = max((rules.delay_ms.get(end, 0.0) for end in self.between), default=0.0) / 1000
            if passes:
                stream.thaw()
            else:
                stream.freeze()

    def _be_silent(self, silent: bool) -> None:
        if silent != self._silent:
            self._silent = silent
            for each in (self.client, self.server) if self._connected else (self.client,):
                if silent:
                    silent_sockets.begin(each)
                else:
                    silent_sockets.end(each)

    async def _connect(self) -> None:
        # Asked before and after: a stranger may begin to listen in between, or take the connection and stop.
        try:
            if ours := not self.door.is_foreign():
                await asyncio.get_running_loop().sock_connect(self.server, self.door.target)
        except OSError:  # nothing listens there
            ours = False
        if not ours or self.door.is_foreign():
            self.close()
            return
        self._connected = True
        if self._silent:  # it was cut off meanwhile
            silent_sockets.begin(self.server)
        self.obey(self._rules)

    def _ended(self, broken: bool) -> None:
        if broken and (delay_s := self._streams[0].delay_s):
            # A reset travels behind what was sent before it.
            for stream in self._streams:
                stream.stop_reading()
            asyncio.get_running_loop().call_later(delay_s + 0.005, self.close)
        elif broken or all(stream.over for stream in self._streams):
            self.close(reset=broken)

    def close(self, *, reset: bool = True) -> None:
        """End it on both sides; with `reset` each sees the connection break."""
        if self._over:
            return
        self._over = True
        for stream in self._streams:
            stream.freeze()
        if self._connecting is not None:
            self._connecting.cancel()
        for each in (self.client, self.server):
            if reset:
                each.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            each.close()
        self._closed(self)


class Relay:
    """All doors of a cluster, in its folder."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._loop = folder, asyncio.get_running_loop()
        self._rules = Rules()
        self._passages: set[Passage] = set()
        self._unknown = asyncio.Event()
        self._dropping: asyncio.TimerHandle | None = None
        doors = read_doors(folder)
        self._nodes = {door.owner for door in doors}
        self._servers = {door.owner: door.target for door in doors if door.kind == "server"}
        for door in doors:
            listener = socket.socket()
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.setblocking(False)
            listener.bind(door.listen)
            listener.listen(256)
            self._loop.add_reader(listener, self._accept, listener, door)

    def obey(self) -> None:
        """Read the rules again, and say so when they are in force."""
        self._rules = read_rules(self._folder)
        for passage in list(self._passages):
            passage.obey(self._rules)
        self._drop()
        files.replace(self._folder / OBEYED, str(self._rules.number), durable=False)

    def _accept(self, listener: socket.socket, door: Door) -> None:
        client = None
        if door.kind == "primary" and (leader := leading.leader(self._folder, self._servers)):
            door = replace(door, target=self._servers[leader])
        try:
            client, at = listener.accept()
            passage = Passage(door, client, at, self._passages.discard)
        except (BlockingIOError, InterruptedError, ConnectionError):
            return
        except OSError as error:  # no more files may be open: those who wait are let in when others have gone
            if client is not None:
                client.close()
            print(f"no connection can be taken: {error}", flush=True)
            self._loop.remove_reader(listener)
            self._loop.call_later(0.1, self._loop.add_reader, listener, self._accept, listener, door)
            return
        self._passages.add(passage)
        passage.obey(self._rules)
        self._unknown.set()

    async def identify(self) -> None:
        """Find out who calls, as long as the program runs."""
        while await self._unknown.wait():
            self._unknown.clear()
            asked = [passage for passage in self._passages if not passage.known]
            found = await asyncio.to_thread(callers.find, self._folder, {passage.ends for passage in asked})
            for passage in asked:
                if passage in self._passages:
                    caller = found.get(passage.ends)
                    owner = passage.door.owner
                    if caller is not None and (caller := caller if caller in self._nodes else STORE) != owner:
                        passage.between = frozenset((owner, caller))
                    passage.known = True
                    if not self._dropped(passage):
                        passage.obey(self._rules)

    def _drop(self) -> None:
        """Drop the share of connections that the rules name, now and every second."""
        if self._dropping is not None:
            self._dropping.cancel()
        if self._rules.lost:
            for passage in list(self._passages):
                self._dropped(passage)
            self._dropping = self._loop.call_later(_DROP_EVERY_S, self._drop)

    def _dropped(self, passage: Passage) -> bool:
        share = max((self._rules.lost.get(end, 0.0) for end in passage.between), default=0.0)
        if drop := random.random() < share:
            passage.close()
        return drop


def read_doors(folder: Path) -> list[Door]:
    """Raises OSError if there are none."""
    listed = json.loads((folder / DOORS).read_text(encoding="utf-8"))
    return [Door(**each | {"listen": tuple(each["listen"]), "target": tuple(each["target"])}) for each in listed]


def read_rules(folder: Path) -> Rules:
    content = json.loads((folder / RULES).read_text(encoding="utf-8"))
    return Rules(content["number"], tuple(content["cut"]), content["delay_ms"], content["lost"])


async def main() -> None:
    relay = Relay(Path.cwd())
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, relay.obey)
    relay.obey()
    await relay.identify()


if __name__ == "__main__":
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    with contextlib.suppress(ValueError, OSError):  # macOS names a limit that it does not grant
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())
