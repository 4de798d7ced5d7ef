"""A check of which user listens on a local port.

Any user of the machine can take over a dead server's port, and ask its clients for their passwords.
"""

import os

from labkit.clusters.relays.connection_owner import query_sock_diag


def is_port_owned_by_other_user(address: tuple[str, int], uid: int) -> bool:
    """Return whether another user listens at `address`: anyone other than `uid` and the current user.

    Returns False if sock_diag(7) is unavailable, as on systems other than Linux.
    """
    return query_sock_diag(address)[0] not in (None, uid, os.geteuid())
