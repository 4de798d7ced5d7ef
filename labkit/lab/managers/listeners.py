"""Whose a port of this machine is. Any user may listen on that of a dead server, and ask its callers for passwords."""

from __future__ import annotations

import os

from labkit.lab.managers.callers import ask_kernel


def is_foreign(address: tuple[str, int], uid: int) -> bool:
    """Whether another user listens there than that one, or than the lab's own.

    False where the kernel does not tell (sock_diag(7)), as on other systems than Linux.
    """
    return ask_kernel(address)[0] not in (None, uid, os.geteuid())
