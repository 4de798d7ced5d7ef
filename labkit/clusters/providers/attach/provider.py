"""The provider for attached servers, which labkit load-tests and monitors over SQL, but never starts or reconfigures.

$LABKIT_ATTACH lists the servers, as space-separated URIs or as the path of a YAML file. That file holds a list of
connection strings, or a mapping from node names to connection strings.

The database user needs the role pg_monitor to see lag and connection states. To fill the table `users`, it also needs
pg_checkpoint and the privilege to create tables on the primary.
"""

import contextlib
import os
import secrets
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import class_row
from psycopg.sql import SQL

from labkit._internal.notices import print_notice
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster, ReplicaLag
from labkit.clusters.node import Node
from labkit.clusters.operations import Operation
from labkit.clusters.providers.attach.connection_strings import ATTACH_VARIABLE, read_connection_strings
from labkit.clusters.providers.attach.node import AttachedNode as AttachedNode
from labkit.clusters.providers.attach.node import refuse_operation
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.providers.provider_metadata import ATTACH
from labkit.clusters.queries.table_ownership import build_created_by_labkit_sql
from labkit.clusters.replication import stall_diagnosis
from labkit.clusters.replication.replica_lag import find_diverged_replicas
from labkit.errors import BadInput, ClusterError, WaitTimeout

MIN_MAJOR = 14
_MAX_LAG_S = 60.0
_SERVER_FACTS_QUERY = SQL("""
SELECT current_setting('server_version') AS version,
       pg_backend_pid() AS backend_pid,
       (SELECT system_identifier FROM pg_control_system()) AS system_identifier,
       pg_is_in_recovery() AS in_recovery,
       current_user::text AS user,
       pg_has_role('pg_monitor', 'USAGE') AS may_monitor,
       -- The role pg_checkpoint exists since version 15.
       (SELECT bool_or(rolname = 'pg_checkpoint' AND pg_has_role(oid, 'USAGE') OR rolname = current_user AND rolsuper)
        FROM pg_roles) AS may_checkpoint,
       quote_ident(current_schema()) AS schema,
       coalesce(has_schema_privilege(current_schema(), 'CREATE'), false) AS may_create,
       {} AS labkit_created_users,
       (SELECT conninfo FROM pg_stat_wal_receiver) AS receiver_conninfo""").format(build_created_by_labkit_sql("users"))


@dataclass(frozen=True)
class _ServerFacts:
    """A server's version, identity and role, and the current user's privileges on it."""

    version: str
    backend_pid: int
    system_identifier: int
    in_recovery: bool
    user: str
    may_monitor: bool
    may_checkpoint: bool
    schema: str | None  # the schema in which search_path creates tables
    may_create: bool
    labkit_created_users: bool | None  # None if the table `users` does not exist
    receiver_conninfo: str | None  # the conninfo of a replica's WAL receiver

    @property
    def application_name(self) -> str | None:
        """The application_name that a replica sends to its primary; None if not streaming, or hidden from this user."""
        keywords = conninfo_to_dict(self.receiver_conninfo or "")
        name = keywords.get("application_name") or keywords.get("fallback_application_name")
        return str(name) if name else None


class AttachProvider:
    """The provider of the servers in $LABKIT_ATTACH. They form one cluster, whatever name is requested."""

    declaration = ATTACH
    name = ATTACH.name

    def up(self, spec: ClusterSpec) -> Cluster:
        """Connect to every server, and check roles and privileges. Raises BadInput with all problems found."""
        cluster, facts = self._inspect_servers(spec.name)
        spec = spec.adapt_to_existing_nodes([node.name for node in cluster.nodes])
        problems = list(cluster.problems)
        if spec.settings:
            problems.append(f"settings: {', '.join(spec.settings)} cannot be set on servers that labkit does not own")
        if spec.base_port:
            problems.append("base_port: the ports of attached servers cannot be changed")
        if len(cluster.nodes) != spec.replicas + 1:
            attached_replicas = len(cluster.nodes) - 1
            alternative = ", or name more replicas there" if attached_replicas < spec.replicas else ""
            problems.append(
                f"replicas: {spec.replicas} asked for, {ATTACH_VARIABLE} names a primary and {attached_replicas} "
                f"more; ask for {attached_replicas}{alternative}"
            )
        if len(facts) == len(cluster.nodes):
            problems += _find_role_problems(facts)
        for name, server in facts.items():
            problems += _find_privilege_problems(name, server, spec)
        if spec.makes_tables and not problems:
            problems += _find_lag_problems(cluster)
        if problems:
            raise BadInput(problems, subject=f"servers of {ATTACH_VARIABLE}")
        if lowered := [n.name for n in cluster.nodes if isinstance(n, AttachedNode) and n.is_isolation_lowered]:
            print_notice(
                f"{_join_with_is_or_are(lowered)} queried at repeatable read: "
                "replicas do not support the default, serializable",
                in_hand_in=True,
            )
        return cluster

    def find(self, name: str) -> AttachedCluster | None:
        """Return the attached cluster, reachable or not; None if $LABKIT_ATTACH is not set."""
        return self._inspect_servers(name)[0] if os.environ.get(ATTACH_VARIABLE) else None

    def list_cluster_names(self) -> list[str]:
        return ["attached"] if os.environ.get(ATTACH_VARIABLE) else []

    def down(self, name: str, *, purge: bool = False) -> None:
        """Raise ClusterError: labkit does not stop or delete attached servers."""
        refuse_operation(name, "deleted" if purge else "stopped")

    def _inspect_servers(self, name: str) -> tuple[AttachedCluster, dict[str, _ServerFacts]]:
        """Connect to the attached servers. Return the cluster, and the _ServerFacts of each server that responded."""
        nodes = [AttachedNode(node, dsn) for node, dsn in read_connection_strings(os.environ).items()]
        tags = {f"labkit-{secrets.token_hex(8)}": node for node in nodes}
        facts: dict[str, _ServerFacts] = {}
        connections: list[psycopg.Connection[Any]] = []
        problems = []
        refused_logins = []
        with contextlib.ExitStack() as stack:
            for tag, node in tags.items():
                try:
                    connection = stack.enter_context(node.connect(application_name=tag))
                    node.lower_isolation_level(connection)
                    cursor = connection.cursor(row_factory=class_row(_ServerFacts))
                    server = cursor.execute(_SERVER_FACTS_QUERY).fetchone()
                except psycopg.Error as error:
                    message = " ".join(str(error).split())
                    problems.append(f"{node.name}: the login succeeded, but a query failed: {message}")
                except ClusterError as error:
                    if node.refuses_login(error):
                        refused_logins.append(node.name)
                        error.reason = f"login refused by {error.reason}"
                    problems.append(
                        f"{' '.join(str(error).split())}; check this server, and its entry in {ATTACH_VARIABLE}: "
                        "host, port, database, user and password"
                    )
                else:
                    assert server is not None
                    if server.backend_pid != connection.info.backend_pid:
                        problems.append(
                            f"{node.name}: a connection pool listens at {node.host}:{node.port}, and would leak "
                            "labkit's session settings to other clients; specify the server behind it"
                        )
                    connections.append(connection)
                    facts[node.name] = server
                    node._application_name = server.application_name or node.name
            for duplicates in _find_duplicate_nodes(tags, connections):
                problems.append(_describe_duplicates(duplicates))
                for node in duplicates[1:]:
                    facts.pop(node.name, None)
        name_counts = Counter(node._application_name for node in nodes)
        for node in nodes:
            if name_counts[node._application_name] > 1:
                node._application_name = None
        version = next((server.version.split()[0] for server in facts.values()), "unknown")
        cluster = AttachedCluster(name, self.name, [*nodes], binaries="", version=version)
        cluster.problems, cluster.refused_logins = problems, refused_logins
        return cluster, facts


def _find_duplicate_nodes(
    tags: Mapping[str, AttachedNode], connections: Sequence[psycopg.Connection[Any]]
) -> list[list[AttachedNode]]:
    """Return the groups of nodes that are really one server, reached under different addresses.

    `connections` holds one connection per node, each with a unique application_name. `tags` maps those names to the
    nodes. Two nodes are one server if their connections appear in the same pg_stat_activity.
    """
    groups: dict[tuple[str, ...], None] = {}
    for connection in connections:
        query = "SELECT application_name FROM pg_stat_activity WHERE application_name = ANY(%s)"
        visible = {row[0] for row in connection.execute(query, [list(tags)])}
        groups[tuple(tag for tag in tags if tag in visible)] = None
    return [[tags[tag] for tag in visible] for visible in groups if len(visible) > 1]


def _describe_duplicates(duplicates: Sequence[AttachedNode]) -> str:
    listing = " and ".join(f"{node.name} ({node.host}:{node.port})" for node in duplicates)
    return f"{listing} are one server under {len(duplicates)} names; name each server once in {ATTACH_VARIABLE}"


def _find_role_problems(facts: Mapping[str, _ServerFacts]) -> list[str]:
    primaries = [name for name, server in facts.items() if not server.in_recovery]
    if not primaries:
        return [
            f"no primary: {_join_with_is_or_are(list(facts))} in recovery; add the connection string of their primary "
            f"to {ATTACH_VARIABLE}"
        ]
    if len(primaries) > 1:
        return [
            f"more than one primary: {_join_with_is_or_are(primaries)} not in recovery; name the servers of one "
            "cluster only, and if one of them should be a replica, ask its owner to make it one again"
        ]
    (primary,) = primaries
    return [
        f"{name}: not a replica of {primary}: its system identifier differs; specify a replica of {primary} instead"
        for name, server in facts.items()
        if server.system_identifier != facts[primary].system_identifier
    ]


def _find_privilege_problems(name: str, server: _ServerFacts, spec: ClusterSpec) -> list[str]:
    problems = []
    major = int(server.version.split(".")[0])
    if major < MIN_MAJOR:
        problems.append(f"{name}: the server runs PostgreSQL {server.version}, labkit needs {MIN_MAJOR} or later")
    if not server.may_monitor:
        problems.append(
            f"{name}: user {server.user} may not see lag and connections; have an admin run GRANT pg_monitor TO "
            f'"{server.user}" on the primary'
        )
    if server.in_recovery or not spec.makes_tables:
        return problems
    may_seed = server.labkit_created_users is not False if spec.seeds is None else spec.seeds
    if may_seed and not server.may_checkpoint:
        remedy = f'GRANT pg_checkpoint TO "{server.user}"' if major >= 15 else f'ALTER ROLE "{server.user}" SUPERUSER'
        problems.append(
            f"{name}: user {server.user} may not run CHECKPOINT, which seeding needs; have an admin run {remedy}"
        )
    if server.schema is None:
        problems.append(
            f"{name}: the search_path of user {server.user} names no schema that exists and that the user may use, so "
            "tables cannot be created; have an admin grant USAGE and CREATE on one of them"
        )
    elif not server.may_create:
        problems.append(
            f"{name}: user {server.user} may not create tables there; have an admin run GRANT CREATE ON SCHEMA "
            f'{server.schema} TO "{server.user}" in that database'
        )
    if spec.seeds and server.labkit_created_users is False:
        problems.append(
            f"{name}: its database has a table `users` that labkit did not make, and seeding would replace it; "
            f"create a database for labkit and name that one in {ATTACH_VARIABLE}"
        )
    return problems


def _find_lag_problems(cluster: Cluster) -> list[str]:
    """Return an error message for each replica that is not expected to catch up within _MAX_LAG_S seconds."""
    primary, replicas = cluster.primary(), cluster.replicas()
    diverged = find_diverged_replicas(primary, replicas)
    target, problems = primary.lsn().flushed or 0, []
    for node in replicas:
        with node._own_session() as connection:
            if node in diverged:
                reason = f"it has replayed WAL that {primary.name} never had"
            else:
                reason = stall_diagnosis.explain_replica_lag(connection, target, _MAX_LAG_S, max_age_s=_MAX_LAG_S)
            if reason:
                problems.append(f"{node.name} ({node.host}:{node.port}): {reason}; leave it out of {ATTACH_VARIABLE}")
    return problems


def _join_with_is_or_are(names: Sequence[str]) -> str:
    """Return "pg1 is" or "pg1, pg2 are"."""
    return f"{', '.join(names)} {'is' if len(names) == 1 else 'are'}"


class AttachedCluster(Cluster):
    """A primary and its replicas that labkit does not own.

    Attributes:
        problems: why servers could not be queried when the cluster was attached.
        refused_logins: the names of the nodes that were running at that time, but refused the login.
    """

    problems: Sequence[str] = ()
    refused_logins: Sequence[str] = ()

    @property
    def _stopped_error(self) -> ClusterError:
        return ClusterError("; ".join(self.problems))

    def _check_may_be_changed(self, verb: Operation) -> None:
        """Raise ClusterError: labkit does not change the roles of attached servers."""
        refuse_operation(f"cluster {self.name}", verb)

    def _find_non_replicating_nodes(self) -> dict[str, ClusterError]:
        """Return an empty dict: labkit does not check which upstream or WAL archive an attached replica uses."""
        return {}

    def lag(self) -> list[ReplicaLag]:
        """Return each replica's lag.

        If no row of pg_stat_replication can be matched to a replica, its state comes from its own pg_stat_wal_receiver.
        """
        nodes = {node.name: node for node in self.nodes}
        return [
            replace(lag, state=_read_wal_receiver_status(nodes[lag.name]))
            if lag.state == "disconnected" and lag.name in nodes
            else lag
            for lag in super().lag()
        ]

    def _check_catches_up(self, node: Node, connection: sql.Connection, target: int, deadline_s: float) -> None:
        if reason := stall_diagnosis.explain_replica_lag(connection, target, deadline_s):
            remedy = make_text_remedy(f"leave {node.host}:{node.port} out of {ATTACH_VARIABLE}")
            raise WaitTimeout(reason, node=node.name, remedy=remedy)

    def primary(self) -> Node:
        """Return the one node that is not in recovery. Raises ClusterError if there is none, or more than one."""
        primaries = [node for node, role in self.roles().items() if role == "primary"]
        if len(primaries) == 1:
            return self.node(primaries[0])
        problem = "no primary accepts the login" if self.refused_logins else "no primary responds"
        if primaries:
            problem = f"more than one primary: {_join_with_is_or_are(primaries)} not in recovery"
        reasons = "; ".join([problem, *self.problems])
        remedy = make_text_remedy(f"correct {ATTACH_VARIABLE}, or ask the owner of these servers")
        raise ClusterError(reasons, remedy=remedy)


def _read_wal_receiver_status(replica: Node) -> str:
    with contextlib.suppress(ClusterError), replica._own_session() as connection:
        row = connection.execute("SELECT status FROM pg_stat_wal_receiver").fetchone()
        return "disconnected" if row is None else row[0] or "unknown"
    return "unknown"
