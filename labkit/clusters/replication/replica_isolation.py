"""Takes replicas away from their primary before a kill, also those whose streaming cannot be switched off."""

import contextlib
from collections.abc import Iterator, Sequence

from labkit._internal import interrupts
from labkit._internal.notices import print_notice
from labkit.clusters.node import Node
from labkit.clusters.replication import sync_replication
from labkit.errors import Declined


def is_asynchronous(primary: Node) -> bool:
    """Return whether a primary's synchronous_standby_names is empty."""
    with primary._own_session() as connection:
        return sync_replication.read_sync_setting(connection).mode == "off"


@interrupts.restoring_block
def disconnect_replicas(primary: Node, replicas: Sequence[Node]) -> Iterator[None]:
    """Disconnect replicas, and reconnect them only if the with-block fails. See `Cluster.disconnect`."""
    with contextlib.ExitStack() as at_end, contextlib.ExitStack() as on_failure:
        for replica in replicas:
            try:
                replica.disconnect()
                on_failure.callback(replica.reconnect)
            except Declined:
                if replica.role() != "replica":
                    raise
                if is_asynchronous(primary):
                    replica.stop()
                    at_end.callback(replica.start)
                else:
                    print_notice(
                        f"Warning: {replica.name} could not be disconnected, and kept streaming.", in_hand_in=True
                    )
        yield
        on_failure.pop_all()
