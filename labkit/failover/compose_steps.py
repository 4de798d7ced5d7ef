"""The failover of a Compose project: the usual steps and rules, on servers that the user has named and configured."""

import contextlib
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import override

from psycopg.conninfo import conninfo_to_dict

from labkit._internal import files
from labkit._internal.notices import log
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit._internal.secret_masking import redact_passwords
from labkit._internal.sync_replication_setting import SyncReplicationSetting, list_standby_names
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.compose import checks, managers, primaries, records, replication, replication_access
from labkit.clusters.providers.provider_metadata import COMPOSE
from labkit.clusters.replication import promotion
from labkit.clusters.waiting import becomes_true_within
from labkit.errors import ClusterError
from labkit.failover import progress_journal, rules
from labkit.failover.old_primary import OldPrimary
from labkit.failover.provider_steps import ProviderSteps

_RECEIVER_EXIT_S = 2.0
_SYNC_SETTING = "synchronous_standby_names"


class ComposeSteps(ProviderSteps):
    """The steps of a failover in a Compose project. A replica's primary_conninfo is never cleared, only repointed."""

    @cached_property
    def _standby_names(self) -> dict[str, str | None]:
        return replication.read_standby_names(self._cluster.nodes)

    @override
    def prepare_nodes(self, resources: contextlib.ExitStack) -> None:
        nodes = self._cluster.nodes
        if error := primaries.describe_several_primaries(nodes):
            raise error
        records.StackRecords.of(replication.get_control(nodes[0])).check_no_undo_is_unfinished()
        managers.check_unmanaged(nodes, "promotion")
        for node in nodes:
            node.conninfo()  # forgets a stopped container's address, which another server may have by now
            resources.enter_context(replication.get_control(node).reuse_sidecar())
        discard_outdated_journal(self._cluster)

    @override
    def prepare_survey(self, old_primary: OldPrimary) -> None:
        earlier_names = [node._application_name for node in self._cluster.nodes]
        old_primary.standby_names = [name for name in (*earlier_names, *self._standby_names.values()) if name]
        old_primary.shares_sync_setting = False

    @override
    def stop_wal_receivers(
        self, old: Node, survivors: Sequence[Node], deadline_s: float, upstreams: dict[str, str]
    ) -> None:
        """Let the WAL receivers write what they have been sent, and exit.

        Those of a hung primary keep running. The fence step kills that primary, and then surveys the replicas again.
        """
        if not old.control.running():
            sessions = [session for name, session in self._sessions.items() if name not in upstreams]
            becomes_true_within(lambda: not any(map(sql.has_wal_receiver, sessions)), _RECEIVER_EXIT_S)

    @override
    def reattach_replicas(self, old: Node, upstreams: dict[str, str]) -> None:
        """Do nothing, because the replicas still point at the old primary."""

    @override
    def find_preflight_problems(self, new: Node) -> tuple[list[str], list[Remedy]]:
        """Also refuse a candidate whose commits would hang, because labkit cannot lower its synchronous setting."""
        control, session = replication.get_control(new), self._sessions[new.name]
        # A mounted standby.signal is among the mounts' problems, with a more exact remedy.
        is_signal_mounted = "standby.signal" in control.list_mounted_entries()
        found = promotion.find_preflight_problems(session, check_standby_signal=not is_signal_mounted)
        problems, remedies = [f"{new.name}: {problem}" for problem in found], []
        for mounted in checks.find_mount_problems(control):
            problems.append(f"{new.name}: {mounted.problem}")
            remedies.append(make_text_remedy(mounted.remedy))
        if replication.is_set_on_command_line(session, _SYNC_SETTING):
            value = sql.read_settings(session, [_SYNC_SETTING])[_SYNC_SETTING]
            if value and self._lacks_standbys(new, value):
                problems.append(f"commits on {new.name} would hang: its command line sets {_SYNC_SETTING} to {value!r}")
                remedies.append(make_text_remedy(f"remove that option from the command of {new.name}, and restart it"))
        return problems, remedies

    def _lacks_standbys(self, new: Node, standby_names: str) -> bool:
        """Return whether fewer replicas can follow `new` than this value of synchronous_standby_names requires."""
        listed = {standby.lower() for standby in list_standby_names(standby_names)}
        others = [
            self._standby_names[other] or ""
            for other, connection in self._sessions.items()
            # A replica whose command line sets primary_conninfo cannot be repointed.
            if other != new.name and not replication.is_set_on_command_line(connection, "primary_conninfo")
        ]
        available = sum("*" in listed or other.lower() in listed for other in others)
        return available < SyncReplicationSetting.from_standby_names(standby_names).k

    @override
    def prepare_promotion(self, old: Node, new: Node, *, is_resumed: bool) -> None:
        """Record what `undo_failover` needs."""
        session = self._sessions[new.name]
        timeline = sql.read_newest_timeline(session) - int(sql.read_role(session) == "primary")
        controls = [replication.get_control(node) for node in self._cluster.nodes]
        records.record_promotion(controls, old.name, timeline, is_resumed=is_resumed)

    @override
    def admit_replicas(self, old: Node, new: Node, replica_names: Iterable[str]) -> None:
        for name in replica_names:
            with contextlib.suppress(ClusterError):  # the repoint names the cause if the replica is still refused
                _admit_replica(self._cluster.node(name), old, new)

    @override
    def name_standbys(self, node_names: list[str]) -> list[str]:
        return replication.quote_standby_names([self._standby_names[name] for name in node_names])

    @override
    def describe_weakened_sync(self, new: Node, before: SyncReplicationSetting, after: SyncReplicationSetting) -> str:
        warning = rules.describe_weakened_sync(before, after, "`synchronous()` raises it again")
        # The command line overrides the lowered value.
        if not warning or replication.is_set_on_command_line(self._sessions[new.name], _SYNC_SETTING):
            return ""
        return warning

    @override
    def warn_about_restarts(self, old: Node, new: Node) -> None:
        primaries.warn_about_return(old, is_fenced=replication.get_control(old).starts_as_replica())
        checks.warn_about_restarts(new, self._cluster.nodes)


def _admit_replica(replica: Node, old: Node, new: Node) -> None:
    """Copy the old primary's replication lines to the new primary, if its pg_hba.conf refuses `replica`."""
    keywords = conninfo_to_dict(replica.settings(["primary_conninfo"])["primary_conninfo"])
    keywords |= replication.find_upstream_address(new)
    if replication_access.HBA_FILE not in replication_access.find_refusal(replication.get_control(replica), keywords):
        return
    if lines := replication_access.copy_replication_lines(*map(replication.get_control, (old, new))):
        new.reload()
        cause = f"the pg_hba.conf of {new.name} refused {replica.name}"
        log.warning("%s, so labkit added these lines of %s: %s", cause, old.name, redact_passwords("; ".join(lines)))


def discard_outdated_journal(cluster: Cluster) -> None:
    """Delete what the journal says about an earlier project of this name, or about nodes that were since repaired.

    Users recreate projects and rebuild nodes without labkit. Divergence of a running node is detected afresh.
    """
    identifier = str(replication.get_control(cluster.nodes[0]).server.system_identifier)
    file = COMPOSE.root() / cluster.name / "system_identifier"
    with contextlib.suppress(FileNotFoundError):
        if file.read_text(encoding="utf-8") != identifier:
            progress_journal.remove_failover_progress(cluster)
            file.unlink()
    for name, role in cluster.roles().items():
        if role or not file.exists():
            progress_journal.remove_rejoin_state(cluster, name)
    file.parent.mkdir(parents=True, exist_ok=True)
    files.write_atomically(file, identifier, durable=False)
