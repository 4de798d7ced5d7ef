"""Tracks which of the shop's orders were acknowledged and which servers have them. Does no I/O.

Orders are identified by their integer key and not by WAL position, so tracking stays correct across timelines,
pg_rewind and split brain.
"""

from collections.abc import Iterable

import numpy as np

from labkit.results.client_write_log import FAIL, OK, Keys, WriteLogEntry


class OrderTracker:
    """Tracks which shop orders were acknowledged and which servers have them.

    A set of orders is stored as a bitset: an integer whose bit n stands for the order with the key `floor + n`. Orders
    with keys below `floor` have reached every server, so only their number is kept.
    """

    def __init__(self, servers: Iterable[str]) -> None:
        self.floor = self._count_below_floor = 0
        self.acknowledged = self.failed = self.indeterminate = 0
        self.lost = 0
        """The bitset of acknowledged orders that were found missing on the primary."""
        self.orders_on = dict.fromkeys(servers, 0)
        """For each server, the bitset of its orders: those found by the last poll, plus those it acknowledged since."""
        self.newest: int | None = None
        """The key of the most recently acknowledged order."""

    @property
    def acknowledged_not_lost(self) -> int:
        """The bitset of acknowledged orders that are not known to be lost."""
        return self.acknowledged & ~self.lost

    @property
    def max_row_count(self) -> int:
        """The number of keys from `floor` to the highest acknowledged one: an upper bound on the table's row count."""
        return self.acknowledged.bit_length()

    def record_outcome(self, entry: WriteLogEntry) -> None:
        """Record the outcome of one order: acknowledged, failed or unknown."""
        if entry.key < self.floor:
            self._count_below_floor += entry.kind == OK
            return
        bit = 1 << entry.key - self.floor
        if entry.kind == OK:
            self.acknowledged |= bit
            self.orders_on[entry.node] |= bit
            self.newest = entry.key
        elif entry.kind == FAIL:
            self.failed |= bit
        else:
            self.indeterminate |= bit

    def count_acknowledged_on_server(self, server: str) -> int:
        """Count the acknowledged orders on the server, including old ones that were deleted to keep the table small.

        Orders that were lost in a failover are not counted, even if this server still has them.
        """
        return self._count_below_floor + (self.acknowledged_not_lost & self.orders_on[server]).bit_count()

    def count_missing_on_server(self, server: str, among: int = -1) -> int:
        """Count the acknowledged orders that the server lacks, not counting orders that are already known to be lost.

        If the bitset `among` is given, only the orders in it are considered.
        """
        return (self.acknowledged_not_lost & among & ~self.orders_on[server]).bit_count()

    def find_orders_only_on(self, server: str, others: Iterable[str]) -> int:
        """Return the bitset of acknowledged orders that `server` has and some server in `others` lacks.

        Orders that are known to be lost are left out.
        """
        everywhere = -1
        for other in others:
            everywhere &= self.orders_on[other]
        return self.acknowledged_not_lost & self.orders_on[server] & ~everywhere

    def keys_to_poll(self, server: str, limit: int) -> tuple[int, list[int]]:
        """Return (first, earlier): the next poll should fetch all keys from `first` on, and the keys in `earlier`.

        `first` is one above the highest key seen on the server. `earlier` lists at most `limit` lower keys that were
        still missing there. They may yet arrive, because orders can commit out of key order.
        """
        top = self.orders_on[server].bit_length()
        return self.floor + top, self.highest_keys(
            self.acknowledged_not_lost & ~self.orders_on[server] & (1 << top) - 1, limit
        )

    def record_audit_result(self, primary: str, lost: Keys, present: Keys) -> None:
        """Record an audit of the primary.

        `present` holds the keys that are in its table, and `lost` the keys of acknowledged orders that are not.
        """
        present_bits = self.to_bitset(present)
        self.orders_on[primary] |= present_bits
        self.lost = (self.lost | self.to_bitset(lost)) & ~present_bits
        self.indeterminate &= -1 << present_bits.bit_length()
        if self.newest is not None and self.newest >= self.floor and self.lost >> self.newest - self.floor & 1:
            self.newest = next(iter(self.highest_keys(self.acknowledged_not_lost, 1)), None)

    def forget_oldest_keys(self, keys: int) -> bool:
        """Stop tracking the lowest `keys` order keys individually, by increasing `floor`, and return True.

        If a server still lacks one of these orders, change nothing and return False.
        """
        early = (1 << keys) - 1
        if any(self.count_missing_on_server(server, early) for server in self.orders_on):
            return False
        self._count_below_floor += (self.acknowledged_not_lost & early).bit_count()
        self.floor += keys
        self.acknowledged, self.failed, self.indeterminate, self.lost = (
            bitset >> keys for bitset in (self.acknowledged, self.failed, self.indeterminate, self.lost)
        )
        self.orders_on = {server: bitset >> keys for server, bitset in self.orders_on.items()}
        return True

    def to_bitset(self, keys: Keys) -> int:
        """Convert an array of keys to a bitset, dropping keys below `floor`."""
        offsets = keys[keys >= self.floor] - self.floor
        if not len(offsets):
            return 0
        first = int(offsets.min())
        flags = np.zeros(int(offsets.max()) - first + 1, np.bool_)
        flags[offsets - first] = True
        return int.from_bytes(np.packbits(flags, bitorder="little").tobytes(), "little") << first

    def to_keys(self, bits: int) -> Keys:
        """Convert a bitset to an array of keys."""
        packed = np.frombuffer(bits.to_bytes(bits.bit_length() // 8 + 1, "little"), np.uint8)
        return np.flatnonzero(np.unpackbits(packed, bitorder="little")).astype(np.int64) + self.floor

    def lowest_keys(self, bits: int, limit: int) -> list[int]:
        """Return at most `limit` of the bitset's lowest keys, in ascending order."""
        keys: list[int] = []
        skipped = max(0, (bits & -bits).bit_length() - 1)
        bits >>= skipped
        while bits and len(keys) < limit:
            lowest = bits & -bits
            keys.append(self.floor + skipped + lowest.bit_length() - 1)
            bits ^= lowest
        return keys

    def highest_keys(self, bits: int, limit: int) -> list[int]:
        """Return at most `limit` of the bitset's highest keys, in descending order."""
        keys: list[int] = []
        while bits and len(keys) < limit:
            offset = bits.bit_length() - 1
            keys.append(self.floor + offset)
            bits ^= 1 << offset
        return keys
