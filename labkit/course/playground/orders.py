"""The rows of the playground: orders in a shop. What an order says follows from its key, so a lost one can be told."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Iterator
from dataclasses import dataclass

from labkit.loadgen.workloads.append_rows import AppendRows
from labkit.loadgen.workloads.base import Parameters, Rng

TABLE = "orders"
_NAMES = "Ada Bo Chen Dara Emil Fatma Goran Hana Ivo Jamila Kofi Lena Mateo Nia Omar Priya Rui Sami Tove Yuki".split()  # noqa: SIM905
_GOODS = (
    ("a winter coat", 120),
    ("a bicycle", 290),
    ("new glasses", 90),
    ("a piano lesson", 35),
    ("a ticket to Oslo", 75),
    ("a birthday cake", 22),
    ("running shoes", 70),
    ("a tent", 110),
    ("a cookbook", 18),
    ("a desk lamp", 28),
    ("a guitar", 180),
    ("red roses", 15),
    ("a chess set", 30),
)


def told(key: int) -> str:
    """Such as "Nia bought a winter coat for €147"."""
    rest, name = divmod(zlib.crc32(key.to_bytes(8, "big")), len(_NAMES))
    rest, good = divmod(rest, len(_GOODS))
    what, least = _GOODS[good]
    return f"{_NAMES[name]} bought {what} for €{least + rest % (least // 2)}"


@dataclass(frozen=True)
class Orders(AppendRows):
    """One order a transaction."""

    table: str = TABLE

    @property
    def schema(self) -> list[str]:
        return [*super().schema, f"CREATE INDEX ON {self.table} (key)"]

    def requests(self, rng: Rng) -> Iterator[Parameters]:
        del rng
        for key in itertools.count(self.first_key):
            yield [key.to_bytes(8, "big"), told(key).encode()]
