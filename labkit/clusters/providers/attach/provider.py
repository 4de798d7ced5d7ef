"""Servers that exist already and are not labkit's: read, loaded and sampled over SQL, never started or changed.

They are named by $LABKIT_ATTACH: connection strings separated by blanks (URIs), or the path of a YAML file that holds
a list of them, or a mapping of node names to them. The user of each needs the role pg_monitor for the lag and the
states of connections; on the primary also pg_checkpoint and the right to create tables in that database, for seeding.
"""

from __future__ import annotations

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

from labkit._internal.progress import notice
from labkit._internal.remedies import advice
from labkit.clusters import sql, stalls
from labkit.clusters.cluster import Cluster, ReplicaLag
from labkit.clusters.marks import made
from labkit.clusters.node import Node
from labkit.clusters.providers.attach.connection_strings import VARIABLE, connection_strings
from labkit.clusters.providers.attach.node import AttachedNode as AttachedNode
from labkit.clusters.providers.attach.node import refuse
from labkit.clusters.providers.declared import ATTACH
from labkit.clusters.providers.provisioning import ClusterSpec
from labkit.errors import BadInput, ClusterError, WaitTimeout

LEAST_MAJOR = 14
_BEHIND_S = 60.0
_FACTS = SQL("""
SELECT current_setting('server_version') AS version,
       pg_backend_pid() AS process,
       (SELECT system_identifier FROM pg_control_system()) AS system_identifier,
       pg_is_in_recovery() AS in_recovery,
       current_user::text AS user,
       pg_has_role('pg_monitor', 'USAGE') AS may_monitor,
       -- The role pg_checkpoint exists since version 15.
       (SELECT bool_or(rolname = 'pg_checkpoint' AND pg_has_role(oid, 'USAGE') OR rolname = current_user AND rolsuper)
        FROM pg_roles) AS may_checkpoint,
       quote_ident(current_schema()) AS schema,
       coalesce(has_schema_privilege(current_schema(), 'CREATE'), false) AS may_create,
       {} AS made_users,
       (SELECT conninfo FROM pg_stat_wal_receiver) AS receives_by""").format(made("users"))


@dataclass(frozen=True)
class _Facts:
    """What a server reports about itself and about what the user may do there."""

    version: str
    process: int
    system_identifier: int
    in_recovery: bool
    user: str
    may_monitor: bool
    may_checkpoint: bool
    schema: str | None  # where the user's tables are made, by the search_path
    may_create: bool
    made_users: bool | None  # whether labkit made the table `users`; None: there is none
    receives_by: str | None

    @property
    def application_name(self) -> str | None:
        """The name that a replica gives its primary; None if it does not stream, or may not be asked."""
        keywords = conninfo_to_dict(self.receives_by or "")
        name = keywords.get("application_name") or keywords.get("fallback_application_name")
        return str(name) if name else None


class AttachProvider:
    """Finds the servers that $LABKIT_ATTACH names; there is one cluster of them, whatever name it is asked for by."""

    declared = ATTACH
    name = ATTACH.name

    def up(self, spec: ClusterSpec) -> Cluster:
        """Connect to every server, and check roles and rights. Raises BadInput with everything that is wrong."""
        cluster, facts = self._look(spec.name)
        problems = list(cluster.problems)
        if spec.settings:
            problems.append(f"settings: {', '.join(spec.settings)} cannot be set on servers that labkit does not own")
        if spec.base_port:
            problems.append("base_port: attached servers have their ports")
        if len(cluster.nodes) != spec.replicas + 1:
            named = len(cluster.nodes) - 1
            others = ", or name more replicas there" if named < spec.replicas else ""
            problems.append(
                f"replicas: {spec.replicas} asked for, {VARIABLE} names a primary and {named} more; ask for "
                f"{named}{others}"
            )
        if len(facts) == len(cluster.nodes):
            problems += _problems_of_roles(facts)
        for name, found in facts.items():
            problems += _problems_of_rights(name, found, spec)
        if spec.makes_tables and not problems:
            problems += _problems_of_lag(cluster)
        if problems:
            raise BadInput(problems, subject=f"servers of {VARIABLE}")
        if lowered := [node.name for node in cluster.nodes if isinstance(node, AttachedNode) and node.is_lowered]:
            notice(f"{_all(lowered)} asked with repeatable read: no replica offers serializable, the default there")
        return cluster

    def find(self, name: str) -> AttachedCluster | None:
        """The attached servers, answering or not; None if none are named."""
        return self._look(name)[0] if os.environ.get(VARIABLE) else None

    def names(self) -> list[str]:
        return ["attached"] if os.environ.get(VARIABLE) else []

    def down(self, name: str, *, purge: bool = False) -> None:
        """Always refused: raises ClusterError."""
        refuse(name, "deleted" if purge else "stopped")

    def _look(self, name: str) -> tuple[AttachedCluster, dict[str, _Facts]]:
        """The servers, and what those say that can be asked."""
        nodes = [AttachedNode(node, dsn) for node, dsn in connection_strings(os.environ).items()]
        marks = {f"labkit-{secrets.token_hex(8)}": node for node in nodes}
        facts: dict[str, _Facts] = {}
        opened: list[psycopg.Connection[Any]] = []
        problems = []
        with contextlib.ExitStack() as stack:
            for mark, node in marks.items():
                try:
                    connection = stack.enter_context(node.connect(application_name=mark))
                    node.lower_isolation(connection)
                    found = connection.cursor(row_factory=class_row(_Facts)).execute(_FACTS).fetchone()
                except psycopg.Error as error:
                    problems.append(
                        f"{node.name}: it accepts the login, but not a query: {' '.join(str(error).split())}"
                    )
                except ClusterError as error:
                    problems.append(
                        f"{' '.join(str(error).split())}; check this server, and what {VARIABLE} says of it: host, "
                        "port, database, user and password"
                    )
                else:
                    assert found is not None
                    if found.process != connection.info.backend_pid:
                        problems.append(
                            f"{node.name}: a connection pool answers at {node.host}:{node.port}, and passes on "
                            "to other clients what labkit sets for its connections; name the server behind it"
                        )
                    opened.append(connection)
                    facts[node.name] = found
                    node.application_name = found.application_name or node.name
            for same in _of_one_server(marks, opened):
                problems.append(_one_server(same))
                for node in same[1:]:
                    facts.pop(node.name, None)
        used = Counter(node.application_name for node in nodes)
        for node in nodes:
            if used[node.application_name] > 1:
                node.application_name = None
        version = next((found.version.split()[0] for found in facts.values()), "unknown")
        cluster = AttachedCluster(name, self.name, [*nodes], binaries="", version=version)
        cluster.problems = problems
        return cluster, facts


def _of_one_server(
    marks: Mapping[str, AttachedNode], opened: Sequence[psycopg.Connection[Any]]
) -> list[list[AttachedNode]]:
    """The nodes that are one server under several names: each of their connections sees all of these in its server.

    `marks`: the names by which the open connections to the nodes call themselves.
    """
    seen: dict[tuple[str, ...], None] = {}
    for connection in opened:
        asked = "SELECT application_name FROM pg_stat_activity WHERE application_name = ANY(%s)"
        here = {row[0] for row in connection.execute(asked, [list(marks)])}
        seen[tuple(mark for mark in marks if mark in here)] = None
    return [[marks[mark] for mark in here] for here in seen if len(here) > 1]


def _one_server(same: Sequence[AttachedNode]) -> str:
    named = " and ".join(f"{node.name} ({node.host}:{node.port})" for node in same)
    return f"{named} are one server under {len(same)} names; name each server once in {VARIABLE}"


def _problems_of_roles(facts: Mapping[str, _Facts]) -> list[str]:
    primaries = [name for name, found in facts.items() if not found.in_recovery]
    if not primaries:
        return [
            f"no primary: {_all(list(facts))} in recovery; add the connection string of their primary to {VARIABLE}"
        ]
    if len(primaries) > 1:
        return [
            f"more than one primary: {_all(primaries)} not in recovery; name the servers of one replication only, and "
            "if one of them should be a replica, ask its owner to make it one again"
        ]
    (primary,) = primaries
    return [
        f"{name}: it is not a replica of {primary}: it was made by another initdb; name a replica of {primary} instead"
        for name, found in facts.items()
        if found.system_identifier != facts[primary].system_identifier
    ]


def _problems_of_rights(name: str, found: _Facts, spec: ClusterSpec) -> list[str]:
    problems = []
    major = int(found.version.split(".")[0])
    if major < LEAST_MAJOR:
        problems.append(f"{name}: it is PostgreSQL {found.version}, labkit needs {LEAST_MAJOR} or later")
    if not found.may_monitor:
        problems.append(
            f"{name}: user {found.user} may not see lag and connections; have its owner run GRANT pg_monitor TO "
            f'"{found.user}" on the primary'
        )
    if found.in_recovery or not spec.makes_tables:
        return problems
    if spec.seeds and not found.may_checkpoint:
        remedy = f'GRANT pg_checkpoint TO "{found.user}"' if major >= 15 else f'ALTER ROLE "{found.user}" SUPERUSER'
        problems.append(
            f"{name}: user {found.user} may not run CHECKPOINT, with which seeding ends; have its owner run {remedy}"
        )
    if found.schema is None:
        problems.append(
            f"{name}: the search_path of user {found.user} names no schema that exists and that the user may use, so "
            "tables cannot be made; have its owner grant USAGE and CREATE on one of them"
        )
    elif not found.may_create:
        problems.append(
            f"{name}: user {found.user} may not create tables there; have its owner run GRANT CREATE ON SCHEMA "
            f'{found.schema} TO "{found.user}" in that database'
        )
    if spec.seeds and found.made_users is False:
        problems.append(
            f"{name}: its database has a table `users` that labkit did not make, and seeding would replace it; "
            f"create a database for labkit and name that one in {VARIABLE}"
        )
    return problems


def _problems_of_lag(cluster: Cluster) -> list[str]:
    """Replicas on which new tables would not arrive in time."""
    target, problems = cluster.primary().lsn().flushed or 0, []
    for node in cluster.replicas():
        with node.session() as connection:
            if why := stalls.why_behind(connection, target, _BEHIND_S, oldest_s=_BEHIND_S):
                problems.append(f"{node.name} ({node.host}:{node.port}): {why}; leave it out of {VARIABLE}")
    return problems


def _all(names: Sequence[str]) -> str:
    return f"{', '.join(names)} {'is' if len(names) == 1 else 'are'}"


class AttachedCluster(Cluster):
    """Servers of one replication; `problems` says why some of them could not be asked."""

    problems: Sequence[str] = ()

    @property
    def stopped(self) -> ClusterError:
        return ClusterError("; ".join(self.problems))

    def check_owned(self, verb: str) -> None:
        """Always refused: raises ClusterError."""
        refuse(f"cluster {self.name}", verb)

    def detached_replicas(self) -> dict[str, ClusterError]:
        """Always empty: which server its replicas follow, or whether they read an archive, is up to their owner."""
        return {}

    def lag(self) -> list[ReplicaLag]:
        """A replica that the primary does not know by a name of its own is asked itself whether it streams."""
        return [
            replace(lag, state=_state(self.node(lag.name))) if lag.state == "disconnected" else lag
            for lag in super().lag()
        ]

    def _check_catches_up(self, node: Node, connection: sql.Connection, target: int, deadline_s: float) -> None:
        if why := stalls.why_behind(connection, target, deadline_s):
            raise WaitTimeout(why, node=node.name, remedy=advice(f"leave {node.host}:{node.port} out of {VARIABLE}"))

    def primary(self) -> Node:
        """The one node that is not in recovery. Raises ClusterError if there is none, or more than one."""
        primaries = [node for node, role in self.roles().items() if role == "primary"]
        if len(primaries) == 1:
            return self.node(primaries[0])
        said = f"more than one primary: {_all(primaries)} not in recovery" if primaries else "no primary answers"
        reasons = "; ".join([said, *self.problems])
        helps = advice(f"correct {VARIABLE}, or ask the owner of these servers")
        raise ClusterError(reasons, remedy=helps)


def _state(replica: Node) -> str:
    with contextlib.suppress(ClusterError), replica.session() as connection:
        found = connection.execute("SELECT status FROM pg_stat_wal_receiver").fetchone()
        return "disconnected" if found is None else found[0] or "unknown"
    return "unknown"
