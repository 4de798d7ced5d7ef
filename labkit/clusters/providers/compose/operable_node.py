"""The operations that change a node of a Compose project: configure, promote and repoint."""

import contextlib
import warnings
from collections.abc import Mapping
from typing import Any

from labkit._internal.notices import log
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers.compose import checks, entrypoints, managers, primaries, records, replication, servers
from labkit.clusters.providers.compose.node import ComposeNode
from labkit.clusters.providers.compose.project import list_host_names
from labkit.clusters.settings import reconfiguration
from labkit.errors import BadInput, ClusterError, Declined

_MANAGED_SETTINGS: Mapping[str, managers.Task] = {
    "synchronous_standby_names": "synchronous",
    "primary_conninfo": "upstream",
    "primary_slot_name": "upstream",
}


class OperableNode(ComposeNode):
    """A server of a Compose project, named after its service. It can be configured, promoted and repointed."""

    def start(self, deadline_s: float = 60.0, **options: Any) -> None:
        """Start the container, and wait up to `deadline_s` until its server is ready. Raises ClusterError.

        Warns if the node comes back as a second primary, or as a replica that follows no primary. Raises Declined if
        the container's entrypoint may destroy data that it cannot get back, and ClusterError if it has done so.
        """
        control = replication.get_control(self)
        hazard = control.find_start_hazard() if control.running() else self._check_may_restart()
        identifier, was_replica = self._read_identifier(), control.has_standby_signal()
        clones = was_replica and hazard is not None and hazard.action not in (entrypoints.UNJUDGED, entrypoints.EXITS)
        try:
            super().start(deadline_s, **options)
        finally:
            # A replica whose entrypoint is known to clone may still be copying.
            if identifier and self._read_identifier() not in (identifier, 0 if clones else identifier):
                reason = "its entrypoint has emptied or replaced the data directory, so it is no longer in the cluster"
                with contextlib.suppress(ClusterError):  # it may have exited
                    control.kill()  # or it could serve as an empty, writable primary
                reason += "; labkit has stopped it"
                raise reconfiguration.DataReplaced(reason, node=self.name, log_tail=control.log_tail())
        role = query_role_or_none(self)
        if identifier and role and (role == "replica") != was_replica and not managers.find_manager([self]):
            log.warning("%s has changed its role: its entrypoint has started it as a %s", self.name, role)
        self._warn_unless_following()

    def _read_undo_time(self) -> float:
        return records.StackRecords.of(replication.get_control(self)).read_undo_time()

    def _read_identifier(self) -> int:
        return servers.read_system_identifier(self.control.container(), self.control.server.data_directory)

    def _check_may_restart(self) -> entrypoints.StartHazard | None:
        """Return any start hazard. Raise Declined if it may harm a primary, or empty a replica for good."""
        control = replication.get_control(self)
        hazard = control.check_may_restart()
        if hazard is None or hazard.action != entrypoints.EMPTIES or not control.has_standby_signal():
            return hazard
        sources = [
            replication.get_control(node) for node in self._cluster_nodes if query_role_or_none(node) == "primary"
        ]
        hosts = entrypoints.list_mentioned_hosts(control.container())
        if not any(not source.has_timeline(2) or hosts & list_host_names(source.container()) for source in sources):
            reason = f"labkit does not restart this replica while the primary that it copies is gone, because {hazard}"
            raise Declined(reason, node=self.name, remedy=make_text_remedy(hazard.describe_edit()))
        return hazard

    def resume(self) -> None:
        """Resume a frozen server, with the warnings of `start`. Raises ClusterError if it is not running."""
        super().resume()
        self._warn_unless_following()

    def _warn_unless_following(self) -> None:
        if primaries.warn_about_several_primaries(self._cluster_nodes) or query_role_or_none(self) != "replica":
            return
        with self._own_session() as connection:  # Only a privileged role sees this setting.
            row = connection.execute("SELECT setting FROM pg_settings WHERE name = 'primary_conninfo'").fetchone()
        conninfo = row[0] if row else None
        named = replication.find_upstream(self, conninfo or "")
        stopped = named if named and not named.control.running() else None
        has_primary = stopped and any(query_role_or_none(node) == "primary" for node in self._cluster_nodes)
        if (conninfo == "" or has_primary) and not managers.find_manager([self]):
            upstream = f"{stopped.name}, which is down" if stopped else "no primary"
            remedy = "`repoint(stack.primary())` makes it follow the primary"
            log.warning("%s follows %s, so it serves outdated rows; %s", self.name, upstream, remedy)

    def reload(self) -> None:
        """Reload the server's configuration files, with pg_reload_conf()."""
        Node.reload(self)

    def configure(self, settings: Mapping[str, reconfiguration.SettingValue], *, restart: bool = False) -> None:
        """Change `settings` with ALTER SYSTEM, and reload, as `Node.configure` does. `restart` restarts the container.

        Under an HA manager, raises Declined for a restart and for the replication settings. Also raises Declined for
        a restart in which the container's entrypoint may destroy or demote the server.
        """
        for name in settings if isinstance(settings, Mapping) else ():
            if task := _MANAGED_SETTINGS.get(str(name).strip().lower()):
                managers.check_unmanaged(self._cluster_nodes, task)
        if restart:
            managers.check_unmanaged(self._cluster_nodes, "restart")
            self._check_may_restart()
        with replication.hide_passwords():
            messages = reconfiguration.configure_node(self, settings, restart=restart)
        if restart and (discarded := self._list_discarded_settings(settings)):
            messages.append(f"{self.name}: its entrypoint has discarded the new {', '.join(discarded)} at the restart")
        for message in messages:
            warnings.warn(message, stacklevel=2)

    def _list_discarded_settings(self, settings: Mapping[str, reconfiguration.SettingValue]) -> list[str]:
        query = "SELECT lower(name) FROM pg_file_settings WHERE sourcefile LIKE '%/postgresql.auto.conf'"
        with self._own_session() as connection:
            kept = {name for (name,) in connection.execute(query)}
        values, _ = reconfiguration.format_settings(settings)
        return [name for name, value in values.items() if value and name not in kept]

    def promote(self, deadline_s: float = 30.0) -> None:
        """Promote this replica, without the safety rules of `failover()`, and warn if that makes a second primary.

        Raises Declined under an HA manager, ClusterError if the preflight checks find a problem, and WaitTimeout.
        """
        managers.check_unmanaged(self._cluster_nodes, "promotion")
        controls = [replication.get_control(node) for node in self._cluster_nodes]
        primaries.warn_about_several_primaries(self._cluster_nodes)
        records.StackRecords.of(controls[0]).check_no_undo_is_unfinished()
        with self._own_session() as connection:
            timeline = sql.read_newest_timeline(connection)
        # A primary that an earlier `promote()` replaced lacks standby.signal too, but is on an older timeline.
        unfenced = [control for control in controls if not control.has_standby_signal()]
        if len(unfenced) > 1:
            unfenced = [control for control in unfenced if control.has_timeline(timeline)]
        former = [control.name for control in unfenced]
        Node.promote(self, deadline_s)
        if len(former) == 1:
            records.record_promotion(controls, former[0], timeline)
        primaries.warn_about_several_primaries(self._cluster_nodes)
        for node in self._cluster_nodes:
            if query_role_or_none(node) is None and not replication.get_control(node).has_standby_signal():
                primaries.warn_about_return(node, is_fenced=False)
        checks.warn_about_restarts(self, self._cluster_nodes)

    def repoint(self, to: Node | str, deadline_s: float = 30.0) -> None:
        """Make this replica stream from `to`, and wait until it does. Only the address in primary_conninfo changes.

        If the replica uses a replication slot, the slot is created on `to`. Raises Declined under an HA manager,
        ClusterError if this node is a primary or has WAL that `to` lacks, and WaitTimeout.
        """
        to = self._resolve_upstream(to)
        if to._identity not in {node._identity for node in self._cluster_nodes} - {self._identity}:
            raise BadInput(f"to: {to!r} is not another node of this cluster, such as `stack.primary()`")
        managers.check_unmanaged(self._cluster_nodes, "upstream")
        if self.role() == "primary":
            remedy = make_text_remedy(replication.REBUILD_ADVICE.format(node=self.name))
            raise ClusterError("a primary cannot be repointed", node=self.name, remedy=remedy)
        Node.repoint(self, to, deadline_s)
        replication.read_standby_names([node for node in self._cluster_nodes if node.control.running()])

    def _repoint_without_waiting(
        self, to: Node, connection: sql.Connection, source: sql.Connection | None = None
    ) -> None:
        with contextlib.nullcontext(source) if source else to._own_session() as upstream:
            replication.point_replica_at(self, to, connection, upstream)

    def _wait_following(
        self, to: Node, connection: sql.Connection, deadline_s: float = 30.0, source: sql.Connection | None = None
    ) -> None:
        with contextlib.nullcontext(source) if source else to._own_session() as upstream:
            replication.wait_until_following(self, to, connection, upstream, deadline_s)
