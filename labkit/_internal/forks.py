"""Locks and pipes that end with this process: a child that it has forked, and that outlives it, must not hold them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

_OWN: set[int] = set()


@contextlib.contextmanager
def not_inherited(descriptor: int) -> Iterator[None]:
    """A child that is forked in the with-block has the null device in the place of this descriptor."""
    _OWN.add(descriptor)
    try:
        yield
    finally:
        _OWN.discard(descriptor)


def _let_go() -> None:
    while _OWN:  # not closed: the child's copy of its owner would close whatever has the number by then
        nothing = os.open(os.devnull, os.O_RDWR)
        os.dup2(nothing, _OWN.pop(), inheritable=False)
        os.close(nothing)


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(after_in_child=_let_go)
