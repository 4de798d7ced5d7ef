"""Keeps members that the manual does not describe out of tab completion and `help()`. The members still work."""

from __future__ import annotations

from abc import ABCMeta
from collections.abc import Iterable


def omit_unlisted(cls: type, names: Iterable[str]) -> list[str]:
    """Return `names` without those in the attribute `_UNLISTED` of `cls` and of its bases."""
    unlisted = {name for base in cls.__mro__ for name in vars(base).get("_UNLISTED", ())}
    return [name for name in names if name not in unlisted]


class OmitsUnlistedMembers(ABCMeta):
    """The metaclass of classes that users work with. `help()` shows what `dir` of the class lists."""

    def __dir__(cls) -> list[str]:
        return omit_unlisted(cls, super().__dir__())


class UserFacing(metaclass=OmitsUnlistedMembers):
    """A base for classes whose `_UNLISTED` names the members that only labkit itself uses."""

    def __dir__(self) -> list[str]:
        return omit_unlisted(type(self), super().__dir__())
