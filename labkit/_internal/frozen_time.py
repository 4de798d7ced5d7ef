"""Compatibility with users' tests that freeze time with freezegun. labkit itself never imports freezegun."""

import sys

_DEADLINE_MODULES = ("labkit.", "psycopg.", "subprocess")
"""The modules that must see the real time, because they enforce labkit's timeouts."""


def _get_freezegun_ignore_lists() -> list[tuple[str, ...]]:
    """Return, for each active `freeze_time`, the modules that it exempts from the frozen time."""
    return getattr(sys.modules.get("freezegun.api"), "ignore_lists", [])


def is_time_frozen() -> bool:
    """Return whether freezegun has frozen time.

    Callers use this to hide lazily imported names from `dir`. When a freeze starts, freezegun replaces `datetime` with
    a fake class, and then reads every attribute that `dir` lists in every module. If that triggers a lazy import, the
    imported module keeps the fake class. In the case of pandas, this crashes the interpreter.
    """
    return bool(_get_freezegun_ignore_lists())


def use_real_time() -> None:
    """Let labkit see the real time inside freezegun's `freeze_time`; otherwise its timeouts would never expire.

    This edits the ignore list of the active freeze. Calling `freezegun.configure` would be too late, because a
    `freeze_time` decorator reads the configuration when its test is collected.
    """
    freezes = _get_freezegun_ignore_lists()
    if freezes and _DEADLINE_MODULES[0] not in freezes[-1]:
        freezes[-1] = (*freezes[-1], *_DEADLINE_MODULES)
