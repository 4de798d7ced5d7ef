"""`labkit.cluster()`: create a temporary cluster, prepare it for an application, and delete it afterwards."""

import contextlib
import random
import socket
import sys
from collections.abc import Iterator, Mapping

from labkit._internal import frozen_time, paths
from labkit._internal.notices import log
from labkit._internal.remedies import make_env_variable_remedy
from labkit.clusters.providers import startup_checks
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.providers.provider_metadata import EMBEDDED
from labkit.clusters.reservation import disposable_clusters
from labkit.clusters.system import local_ports
from labkit.errors import ClusterError
from labkit.kit.temporary.cluster import HBA_ANY_ROLE, TemporaryCluster, give_database_to_app
from labkit.kit.temporary.data_directory_snapshots import BackgroundDeletionFolder

DEFAULT_SETTINGS = {"shared_buffers": "32MB", "wal_retrieve_retry_interval": "50ms"}
"""PostgreSQL settings for temporary clusters. They override configs/postgresql/, which is tuned for benchmarks."""
passwords: set[str] = set()
"""The passwords of all temporary clusters of this process: the pytest plugin keeps them out of its reports."""


@contextlib.contextmanager
def cluster(replicas: int = 2, *, settings: Mapping[str, str | float] | None = None) -> Iterator[TemporaryCluster]:
    """Create a cluster on this machine for a with-block: a primary `pg1` and its replicas `pg2` ….

        with labkit.cluster(replicas=2) as c:
            c.primary().kill()
            new = c.failover()

    The cluster has its own name and ports. It is deleted at the end, even if this process is killed. `settings` are
    PostgreSQL settings for every node. Unlike `labkit.up()`, it has shared_buffers = 32MB by default.

    Raises the same errors as `labkit.up`.
    """
    name, all_settings = disposable_clusters.make_temporary_cluster_name(), DEFAULT_SETTINGS | dict(settings or {})
    startup_checks.check_spec(ClusterSpec(name, replicas, settings=all_settings))
    frozen_time.use_real_time()
    with _reserve_ports(int(replicas) + 2) as ports, disposable_clusters.reserve_temporary_cluster(EMBEDDED.name, name):
        log.info("making cluster %s", name)
        created = EmbeddedProvider().up(ClusterSpec(name, replicas, ports[1], all_settings))
        passwords.update(state.read_passwords(paths.clusters_folder(), name).values())
        folder = get_embedded_server(created.nodes[0]).state.folder.parent
        with contextlib.closing(BackgroundDeletionFolder(folder / "trash")) as trash:
            temporary = TemporaryCluster(created, folder, ports[0], trash)
            if all_settings.get("recovery_min_apply_delay"):  # see TemporaryNode.configure
                temporary._reroute()
            _prepare_for_application(temporary)
            try:
                yield temporary
            finally:
                frozen_time.use_real_time()
                temporary._port_claims.close()


def _prepare_for_application(created: TemporaryCluster) -> None:
    """Make the `app` role own its database, and let every role log in."""
    for node in created.nodes:
        get_embedded_server(node).add_hba_lines(HBA_ANY_ROLE)
        node.reload()
    created._protect_replication_password()
    give_database_to_app(created.nodes[0])
    created.wait_for_catchup()


@contextlib.contextmanager
def _reserve_ports(count: int) -> Iterator[range]:
    """Reserve `count` consecutive free ports, so that parallel tests cannot take them while a server is down.

    Each port is held by a socket that is bound but does not listen. On Linux this makes the port look taken to others,
    yet PostgreSQL can still listen there, because both sockets have SO_REUSEADDR (socket(7)). On other systems the
    ports are only checked, not reserved. Raises ClusterError, BadInput.
    """
    allowed = local_ports.read_port_range()
    starts = range(allowed.start, allowed.stop - count + 1)
    # Use SystemRandom, because tests may give `random` the same seed in every worker.
    for first in random.SystemRandom().sample(starts, len(starts)):
        with contextlib.ExitStack() as sockets:
            ports = range(first, first + count)
            if all(
                local_ports.claim_port(port, sockets) and _try_bind_port(sockets.enter_context(socket.socket()), port)
                for port in ports
            ):
                if sys.platform != "linux":
                    sockets.close()
                yield ports
                return
    reason = f"no {count} consecutive free ports between {allowed[0]} and {allowed[-1]}"
    raise ClusterError(reason, remedy=make_env_variable_remedy("LABKIT_PORTS", "a wider range, such as 20000-20999"))


def _try_bind_port(reserving_socket: socket.socket, port: int) -> bool:
    try:
        reserving_socket.bind((local_ports.HOST, port))
    except OSError:
        return False
    reserving_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return True
