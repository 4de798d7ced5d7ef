"""The failover of a Compose project: the usual steps and rules, on servers that the user has named and configured."""

from __future__ import annotations

import contextlib
from functools import cached_property

from psycopg.conninfo import conninfo_to_dict

from labkit._internal import files
from labkit._internal.progress import log
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit._internal.secret_masking import redact_passwords
from labkit._internal.sync_replication_setting import SyncReplicationSetting, list_standby_names
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.compose import checks, managers, primaries, records, replication, replication_access
from labkit.clusters.providers.provider_metadata import COMPOSE
from labkit.clusters.waiting import becomes_true_within
from labkit.errors import ClusterError
from labkit.ha.failover import progress_journal, rules
from labkit.ha.failover.steps import FailoverSteps
from labkit.results import failover_steps

_RECEIVER_EXIT_S = 2.0


class ComposeFailoverSteps(FailoverSteps):
    """The steps of a failover in a Compose project. A replica's primary_conninfo is never cleared, only repointed."""

    @cached_property
    def _standby_names(self) -> dict[str, str | None]:
        return replication.read_standby_names(self.cluster.nodes)

    def promote(self) -> Node:
        """Record what `undo_failover` needs, and promote the candidate."""
        if failover_steps.FENCE.name in self.times_ns:  # otherwise the step reports what must come first
            session = self._get_session(self._require_chosen_replica())
            timeline = sql.read_newest_timeline(session) - int(sql.read_role(session) == "primary")
            controls = [replication.get_control(node) for node in self.cluster.nodes]
            is_resumed = self._promoted is not None or self._progress.promoting is not None
            records.record_promotion(controls, self.old.name, timeline, is_resumed=is_resumed)
        return super().promote()

    def repoint(self) -> list[str]:
        """Let the other replicas in, point them at the new primary, and explain how to keep the old primary down."""
        for name in self._followers.eligible_replica_names:
            with contextlib.suppress(ClusterError):  # the repoint names the cause if the replica is still refused
                self._admit_replica(self.cluster.node(name), self._require_chosen_replica())
        followers = super().repoint()
        primaries.warn_about_return(self.old, is_fenced=replication.get_control(self.old).starts_as_replica())
        checks.warn_about_restarts(self._require_chosen_replica(), self.cluster.nodes)
        return followers

    def _admit_replica(self, replica: Node, new: Node) -> None:
        """Copy the old primary's replication lines to the new primary, if its pg_hba.conf refuses `replica`."""
        keywords = conninfo_to_dict(replica.settings(["primary_conninfo"])["primary_conninfo"])
        keywords |= replication.find_upstream_address(new)
        if replication_access.HBA_FILE not in replication_access.find_refusal(
            replication.get_control(replica), keywords
        ):
            return
        if lines := replication_access.copy_replication_lines(*map(replication.get_control, (self.old, new))):
            new.reload()
            cause = f"the pg_hba.conf of {new.name} refused {replica.name}"
            log.warning(
                "%s, so labkit added these lines of %s: %s", cause, self.old.name, redact_passwords("; ".join(lines))
            )

    def _prepare_nodes(self) -> None:
        if error := primaries.describe_several_primaries(self.cluster.nodes):
            raise error
        records.StackRecords.of(replication.get_control(self.cluster.nodes[0])).check_no_undo_is_unfinished()
        managers.check_unmanaged(self.cluster.nodes, "promotion")
        for node in self.cluster.nodes:
            node.conninfo()  # forgets a stopped container's address, which another server may have by now
            self._resources.enter_context(replication.get_control(node).reuse_sidecar())
        discard_outdated_journal(self.cluster)
        super()._prepare_nodes()

    def _describe_weakened_sync(self, quorum: SyncReplicationSetting) -> str:
        warning = rules.describe_weakened_sync(self._require_sync_setting(), quorum, "`synchronous()` raises it again")
        new = self._get_session(self._require_chosen_replica())
        # The command line overrides the lowered value.
        if not warning or replication.is_set_on_command_line(new, "synchronous_standby_names"):
            return ""
        return warning

    def _survey_nodes(self) -> None:
        earlier_names = [node.application_name for node in self.cluster.nodes]
        self._old_primary.standby_names = [name for name in (*earlier_names, *self._standby_names.values()) if name]
        self._old_primary.shares_sync_setting = False
        super()._survey_nodes()

    def _stop_wal_receivers(self) -> None:
        """Let the WAL receivers write what they have been sent, and exit.

        Those of a hung primary keep running. The fence step kills that primary, and then surveys the replicas again.
        """
        if not self.old.control.running():
            sessions = [session for name, session in self._sessions.items() if name not in self._upstreams]
            becomes_true_within(lambda: not any(map(sql.has_wal_receiver, sessions)), _RECEIVER_EXIT_S)

    def _reattach_replicas(self) -> None:
        """Do nothing, because the replicas still point at the old primary."""

    def _order_sync_standby_names(self) -> list[str]:
        return replication.quote_standby_names([self._standby_names[n] for n in super()._order_sync_standby_names()])

    def _run_preflight_checks(self, new: Node, *, check_standby_signal: bool = True) -> tuple[list[str], list[Remedy]]:
        """Also refuse a candidate whose commits would hang, because labkit cannot lower its synchronous setting."""
        control = replication.get_control(new)
        if "standby.signal" in control.list_mounted_entries():
            check_standby_signal = False  # The mount's own problem has a more exact remedy.
        problems, remedies = super()._run_preflight_checks(new, check_standby_signal=check_standby_signal)
        for mounted in checks.find_mount_problems(control):
            problems.append(f"{new.name}: {mounted.problem}")
            remedies.append(make_text_remedy(mounted.remedy))
        session, name = self._get_session(new), "synchronous_standby_names"
        if replication.is_set_on_command_line(session, name) and (value := sql.read_settings(session, [name])[name]):
            listed = {standby.lower() for standby in list_standby_names(value)}
            others = [
                self._standby_names[other] or ""
                for other, connection in self._sessions.items()
                # A replica whose command line sets primary_conninfo cannot be repointed.
                if other != new.name and not replication.is_set_on_command_line(connection, "primary_conninfo")
            ]
            available = sum("*" in listed or other.lower() in listed for other in others)
            if available < SyncReplicationSetting.from_standby_names(value).k:
                problems.append(f"commits on {new.name} would hang: its command line sets {name} to {value!r}")
                remedies.append(make_text_remedy(f"remove that option from the command of {new.name}, and restart it"))
        return problems, remedies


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
