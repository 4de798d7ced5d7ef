"""Has pg_auto_failover take clusters over, and finds them again.

    the embedded provider makes the cluster -> a monitor is made -> the servers are stopped -> the primary's pg_autoctl
    registers it and starts it -> those of the replicas do the same, with the data that they have

From the moment that the monitor says that the cluster is whole, it is pg_auto_failover's.
"""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Mapping

from labkit import paths
from labkit.errors import BadInput, WaitTimeout
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.cluster.waiting import wait_until
from labkit.lab.managers import record, requirements
from labkit.lab.managers.declared import PG_AUTO_FAILOVER
from labkit.lab.managers.managed_cluster import ManagedSpec
from labkit.lab.managers.pg_auto_failover import taking_over
from labkit.lab.managers.pg_auto_failover.cluster import PgAutoFailoverCluster
from labkit.lab.managers.pg_auto_failover.monitor import EXTENSION, STARTING
from labkit.lab.managers.pg_auto_failover.server import PROGRAM, SOCKET_BYTES
from labkit.lab.managers.record import ManagerRecord
from labkit.lab.providers import checks
from labkit.lab.providers.embedded import state
from labkit.lab.providers.embedded.provider import EmbeddedProvider
from labkit.lab.providers.provisioning import ClusterSpec
from labkit.lab.system import account, binaries, local_ports
from labkit.remedies import setting

_LEAST = (2, 0)
_WHOLE_S, _SERVES_S = 120.0, 30.0


class PgAutoFailoverManager:
    """Manager for clusters of embedded servers."""

    name = PG_AUTO_FAILOVER.name

    def check(self) -> str:
        """Its installed programs, with versions. Raises ProviderUnavailable with all that is missing."""
        return requirements.everything([_program, _postgresql])

    def find(self, name: str) -> PgAutoFailoverCluster | None:
        """The cluster in its current state, running or not; None if there is none that pg_auto_failover has."""
        found, known = EmbeddedProvider().find(name), record.read(name)
        return taking_over.managed(found, known) if found and known and known.manager == self.name else None

    def up(self, spec: ManagedSpec) -> PgAutoFailoverCluster:
        """Bring the cluster up, or find it running; idempotent. One that labkit had made is taken over with its rows.

        Raises BadInput, ProviderUnavailable, ClusterError, WaitTimeout. A cluster that it had made is then gone again,
        one that it was to take over is given back, stopped; of one that was pg_auto_failover's whatever runs keeps
        running.
        """
        timings = PG_AUTO_FAILOVER.timings(spec.preset, spec.timings)
        if spec.stores != 1:
            reason = f"stores: pg_auto_failover has one monitor, not {spec.stores}"
            raise BadInput(reason, subject="cluster specification")
        self.check()
        _check_depth(spec)
        spec, embedded = requirements.guarded(spec, EXTENSION), EmbeddedProvider(EXTENSION)
        with checks.alone_on(paths.clusters(), f"{spec.name}.pg_auto_failover", embedded.lock_deadline_s):
            there, known = embedded.find(spec.name), record.read(spec.name)
            if there is not None and known is not None:
                requirements.same(PG_AUTO_FAILOVER, spec, known, there)
                with self._alone(spec.name):
                    if known.ready:
                        return self._resume(there, known.now(preset=spec.preset, timings=dict(spec.timings)), timings)
                    taking_over.give_back(there, known)
            made = embedded.up(ClusterSpec(spec.name, spec.replicas, settings=spec.settings))
            try:
                with self._alone(spec.name):
                    return self._take_over(made, spec, timings)
            except BaseException:
                if there is None:
                    embedded.down(spec.name, purge=True)
                elif known := record.read(spec.name):
                    with self._alone(spec.name):
                        taking_over.give_back(made, known)
                raise

    def _alone(self, name: str) -> contextlib.AbstractContextManager[None]:
        """`down` waits until this has ended, and then finds everything that was started."""
        return checks.alone_on(paths.clusters(), name, EmbeddedProvider.lock_deadline_s)

    def _take_over(self, made: Cluster, spec: ManagedSpec, timings: Mapping[str, int]) -> PgAutoFailoverCluster:
        port = local_ports.free_ports(1, 0, ["monitor"], [node.port for node in made.nodes])[0]
        known = ManagerRecord(
            self.name, spec.preset, dict(spec.timings), links=spec.links, ports={taking_over.MONITOR: port}
        )
        record.write(spec.name, known)
        found = taking_over.take_over(made, known, _WHOLE_S)
        found.retime(timings)
        record.write(spec.name, known.now(ready=True))
        return found

    def _resume(self, there: Cluster, known: ManagerRecord, timings: Mapping[str, int]) -> PgAutoFailoverCluster:
        """Start what does not run of a cluster that is pg_auto_failover's."""
        if known.links:
            taking_over.relays(there, known)
        found = taking_over.managed(there, known)
        try:
            if not all(agent.running() for agent in [*found.stores, *found.agents.values()]):
                _start(found)
            found.wait_whole(_WHOLE_S)
        finally:
            found.retime(timings)
        record.write(there.name, known)
        return found


def _start(found: PgAutoFailoverCluster) -> None:
    """Start what does not run: the primary before the others, which would replace it if they came first.

    Raises ClusterError, with nothing started, if a port is taken.
    """
    if not found.monitor.agent.running():
        local_ports.check_port(taking_over.MONITOR, found.monitor.port)
    for node in found.nodes:
        if not node.control.running():
            local_ports.check_port(node.name, node.port)
    found.monitor.configure(STARTING)
    found.start_stores()
    began_s, primary = time.time(), found.leader()
    others = [node.name for node in found.nodes if node.name != primary]
    for group in ([primary] if primary else [], others):
        for name in group:
            found.start_agent(name)

        def serve(group: list[str] = group) -> bool:
            heard = {row["name"] for row in found.monitor.nodes() if row["runs"] and row["heard_s"] > began_s}
            return heard.issuperset(group)

        with contextlib.suppress(WaitTimeout):  # the monitor knows what to do without them
            wait_until(serve, _SERVES_S, f"{', '.join(group)} to report that their servers run", interval_s=0.05)


def _check_depth(spec: ManagedSpec) -> None:
    """Raises BadInput if pg_autoctl could not reach a server through a socket in its folder."""
    servers = account.server_folder(state.folder(paths.clusters(), spec.name) / "servers", account.choose())
    socket = f"{servers}/pg{spec.replicas + 1}/.s.PGSQL.65535"
    if len(socket.encode()) > SOCKET_BYTES:
        raise BadInput(
            f"the cluster's folder is too deep: the path of a Unix socket has at most {SOCKET_BYTES} bytes, {socket} "
            f"has {len(socket.encode())}",
            subject="cluster specification",
            remedy=setting("LABKIT_DATA", "a folder with a shorter path"),
        )


def _program() -> str:
    """The version of pg_autoctl. Raises ProviderUnavailable if there is none, or one too old."""
    found = requirements.version(shutil.which(PROGRAM), PROGRAM, _LEAST, "pg-auto-failover-cli")
    return f"pg_auto_failover {found}"


def _postgresql() -> str:
    """Raises ProviderUnavailable if no PostgreSQL has the extension."""
    found = binaries.find(EXTENSION)
    return f"PostgreSQL {found.version} in {found.folder}"
