"""Which orders were confirmed, and which server has them. Pure.

It goes by keys, not by WAL positions, so it holds across timelines, rewinds and two primaries. A set of keys is an
integer with one bit for each, counted from `floor`.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from labkit.results.ledger import FAIL, OK, Keys, LedgerEntry


class Book:
    """The orders from key `floor` on. Of earlier ones only their number is kept: every server had them."""

    def __init__(self, servers: Iterable[str]) -> None:
        self.floor = self._earlier = 0
        self.confirmed = self.failed = self.unanswered = 0
        self.gone = 0
        """Confirmed, and found missing by an audit."""
        self.on = dict.fromkeys(servers, 0)
        """Server -> the orders that it had when it was last seen, and those that it has confirmed since."""
        self.newest: int | None = None
        """The key of the order that was confirmed last."""

    @property
    def standing(self) -> int:
        """Confirmed, and not known to be gone."""
        return self.confirmed & ~self.gone

    @property
    def span(self) -> int:
        """How many keys the tables may hold."""
        return self.confirmed.bit_length()

    def note(self, entry: LedgerEntry) -> None:
        """How an order has ended."""
        if entry.key < self.floor:
            self._earlier += entry.kind == OK
            return
        bit = 1 << entry.key - self.floor
        if entry.kind == OK:
            self.confirmed |= bit
            self.on[entry.node] |= bit
            self.newest = entry.key
        elif entry.kind == FAIL:
            self.failed |= bit
        else:
            self.unanswered |= bit

    def has(self, server: str) -> int:
        return self._earlier + (self.standing & self.on[server]).bit_count()

    def lacks(self, server: str, among: int = -1) -> int:
        """How many standing orders it has not, of all or of some."""
        return (self.standing & among & ~self.on[server]).bit_count()

    def only_on(self, server: str, others: Iterable[str]) -> int:
        """The standing orders that it has and one of the others has not."""
        everywhere = -1
        for other in others:
            everywhere &= self.on[other]
        return self.standing & self.on[server] & ~everywhere

    def to_ask(self, server: str, most: int) -> tuple[int, list[int]]:
        """What may be new on a server: all from one key on, and at most so many earlier keys, which came late."""
        top = self.on[server].bit_length()
        return self.floor + top, self.last(self.standing & ~self.on[server] & (1 << top) - 1, most)

    def audited(self, primary: str, lost: Keys, present: Keys) -> None:
        """What the one primary lacks is gone. What an earlier audit found missing is back if it has that."""
        there = self.bits(present)
        self.on[primary] |= there
        self.gone = (self.gone | self.bits(lost)) & ~there
        self.unanswered &= -1 << there.bit_length()
        if self.newest is not None and self.newest >= self.floor and self.gone >> self.newest - self.floor & 1:
            self.newest = next(iter(self.last(self.standing, 1)), None)

    def forget(self, keys: int) -> bool:
        """Raise the floor by so many keys, if every server has the standing ones among them; whether it did."""
        early = (1 << keys) - 1
        if any(self.lacks(server, early) for server in self.on):
            return False
        self._earlier += (self.standing & early).bit_count()
        self.floor += keys
        self.confirmed, self.failed, self.unanswered, self.gone = (
            each >> keys for each in (self.confirmed, self.failed, self.unanswered, self.gone)
        )
        self.on = {server: each >> keys for server, each in self.on.items()}
        return True

    def bits(self, keys: Keys) -> int:
        places = keys[keys >= self.floor] - self.floor
        if not len(places):
            return 0
        first = int(places.min())
        flags = np.zeros(int(places.max()) - first + 1, np.bool_)
        flags[places - first] = True
        return int.from_bytes(np.packbits(flags, bitorder="little").tobytes(), "little") << first

    def keys(self, bits: int) -> Keys:
        packed = np.frombuffer(bits.to_bytes(bits.bit_length() // 8 + 1, "little"), np.uint8)
        return np.flatnonzero(np.unpackbits(packed, bitorder="little")).astype(np.int64) + self.floor

    def first(self, bits: int, most: int) -> list[int]:
        """The lowest keys of a set, upwards."""
        found: list[int] = []
        skipped = max(0, (bits & -bits).bit_length() - 1)
        bits >>= skipped
        while bits and len(found) < most:
            lowest = bits & -bits
            found.append(self.floor + skipped + lowest.bit_length() - 1)
            bits ^= lowest
        return found

    def last(self, bits: int, most: int) -> list[int]:
        """The highest keys of a set, downwards."""
        found: list[int] = []
        while bits and len(found) < most:
            place = bits.bit_length() - 1
            found.append(self.floor + place)
            bits ^= 1 << place
        return found
