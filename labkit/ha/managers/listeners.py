"""Who listens on a port of this machine. Any user may take a dead server's, and ask its callers for passwords."""

from __future__ import annotations

import os

from labkit.ha.managers.callers import ask_kernel


def is_foreign(address: tuple[str, int], uid: int) -> bool:
    """Whether the user who listens there is neither `uid` nor the lab's own.

    False where the kernel does not tell (sock_diag(7)), as on other systems than Linux.
    """
    return ask_kernel(address)[0] not in (None, uid, os.geteuid())
