"""labkit in a process whose tests stop the clocks with freezegun, which labkit itself never imports."""

from __future__ import annotations

import sys

_TIMED = ("labkit.", "psycopg.", "subprocess")
"""The modules that keep labkit's deadlines."""


def _freezes() -> list[tuple[str, ...]]:
    """For each `freeze_time` that is in force, the modules that it ignores."""
    return getattr(sys.modules.get("freezegun.api"), "ignore_lists", [])


def in_force() -> bool:
    """Whether time is frozen. freezegun begins by looking up all that `dir` lists, of every module, with a `datetime`
    of its own in place: what is imported then keeps that class, and pandas crashes the interpreter."""
    return bool(_freezes())


def exempt() -> None:
    """Give labkit the real time until the freeze ends, or no deadline would ever pass.

    `freezegun.configure` would come too late: a decorator has read the configuration when its test was collected.
    """
    freezes = _freezes()
    if freezes and _TIMED[0] not in freezes[-1]:
        freezes[-1] = (*freezes[-1], *_TIMED)
