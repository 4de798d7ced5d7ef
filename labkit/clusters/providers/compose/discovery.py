"""`labkit.compose`: choose the cluster, the login and the database of a running Compose project."""

import contextlib
import os
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from psycopg.conninfo import conninfo_to_dict

from labkit._internal.missing_packages import refuse_import_on_windows
from labkit._internal.notices import print_notice
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.providers.attach.provider import MIN_MAJOR
from labkit.clusters.providers.compose import checks, logins, primaries
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.providers.compose.containers import ServerControl
from labkit.clusters.providers.compose.data_directory import ServerControlWithFiles
from labkit.clusters.providers.compose.logins import DEFAULT_USER, Login
from labkit.clusters.providers.compose.node import ComposeNode
from labkit.clusters.providers.compose.operable_node import OperableNode
from labkit.clusters.providers.compose.project import LISTED_PROJECT, ProjectEngine, list_host_names
from labkit.clusters.providers.compose.project_paths import PROJECT_LABEL
from labkit.clusters.providers.compose.records import UNFINISHED_UNDO, StackRecords
from labkit.clusters.providers.compose.separate_servers import REPLICA_ADVICE, describe_separate_servers
from labkit.clusters.providers.compose.servers import Server, find_servers
from labkit.clusters.providers.docker.engine import Container
from labkit.clusters.replication import disconnection
from labkit.errors import BadInput, ClusterError

_MAINTENANCE_DATABASES = ("postgres", "template1")
_DATABASES_QUERY = "SELECT datname::text FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY 1"
_HAS_TABLES = """
SELECT EXISTS (
    SELECT FROM pg_class WHERE relkind IN ('r', 'p') AND relpersistence <> 't'
    AND relnamespace NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)
    AND oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e'))
"""


def compose(
    project: str | os.PathLike[str] | Sequence[str],
    database: str | None = None,
    user: str | None = None,
    password: str | None = None,
    service: str | None = None,
) -> ComposeCluster:
    """Find the PostgreSQL cluster of a running Compose project, and return it. Nothing in the project is changed.

        stack = labkit.compose("social-network")
        stack.primary().sql("SELECT count(*) FROM users")
        stack.containers["backend"].stop()

    Args:
        project: the project's name, as in `docker compose ls`, or its folder. For containers of `docker run`, a list of
            their names; labkit touches no others.
        database: by default, the one that has tables.
        user, password: by default, the superuser that the servers' variables, secrets or Patroni configuration name.
        service: if the project has several clusters, the service of any server in the one that you want. By default,
            labkit takes the only cluster that has replicas.

    Prints a line for each problem that would make a failover fail; `stack.check()` lists all problems. Also names the
    PostgreSQL servers that are not in the cluster. A list with such a server is refused, unless you pass `service`.

    If labkit runs in a container, that container joins the servers' network until `stack.close()` or Python's exit.
    The folder may then be a path of the host.

    The nodes include servers that are down. Raises BadInput, which lists what was found and names the argument to pass,
    if the project, cluster, login or database is unclear. Raises ClusterError if no server responds, and
    ProviderUnavailable without Docker.
    """
    refuse_import_on_windows(__name__)
    _check_arguments(project, database=database, user=user, password=password, service=service)
    source = ProjectEngine()
    name = source.resolve_project(project)
    containers = source.containers(name)
    all_servers = find_servers(containers)
    servers = _choose_cluster(name, containers, all_servers, service)
    members = [containers[member] for member in servers]
    clients = _list_client_containers(source, name, containers, servers)
    separate = _list_separate_servers(name, all_servers, servers)
    if separate and name == LISTED_PROJECT and service is None:
        remedy = make_text_remedy(f"correct the list, or the servers: {REPLICA_ADVICE}")
        raise BadInput(f"project: {describe_separate_servers(separate)}", remedy=remedy)

    source.join_networks(members)
    mentioned = _list_logins(members, servers.values(), clients)
    secrets = {password or "", *(login.password for login in mentioned)}
    controls = [ServerControlWithFiles(source, name, member, server, secrets) for member, server in servers.items()]
    records = StackRecords.of(controls[0])
    record = records.read_failover()
    if record and record.connection:
        return _open_cluster_with_unfinished_undo(source, name, controls, members[0], record.connection, database)

    control, login, first_database = _log_in(controls, _apply_arguments(mentioned, user, password), database)
    primaries.warn_about_several_primaries(ComposeNode(each, login, first_database) for each in controls)
    with ComposeNode(control, login, first_database)._own_session() as connection:
        version = _check_version(connection)
        databases = [row[0] for row in connection.execute(_DATABASES_QUERY)]
    if database is None:
        database = _choose_database(control, login, databases, members, clients)
    elif database not in (*databases, first_database):
        raise BadInput(f"database: {control.name} has no database {database!r}; it has {', '.join(databases)}")

    nodes: list[ComposeNode] = [OperableNode(each, login, database) for each in controls]
    _inspect_nodes(nodes)
    image = containers[control.name].attrs["Config"]["Image"]
    cluster = ComposeCluster(source, name, nodes, database=database, image=image, version=version)
    _print_problems(cluster, containers, separate)
    records.write_members(sorted({*servers, *(containers.keys() & records.read_members())}))
    return cluster


def _check_arguments(project: object, **optional: object) -> None:
    """Raise BadInput if an argument of `compose` has the wrong type."""
    problems = [f"{name}: must be a string" for name, value in optional.items() if not isinstance(value, str | None)]
    is_list = isinstance(project, list | tuple) and all(isinstance(name, str) for name in project)
    if not (is_list or isinstance(project, str | os.PathLike)) or not project:
        problems.insert(0, "project: must be the name or the folder of a Compose project, or a list of container names")
    if problems:
        raise BadInput(problems, subject="arguments")


def _list_client_containers(
    source: ProjectEngine, project: str, containers: Mapping[str, Container], servers: Mapping[str, Server]
) -> list[Container]:
    """List the project's containers other than the cluster's servers. Their variables may name a login or database."""
    clients = [container for name, container in containers.items() if name not in servers]
    own = source.labkit_container
    if own and own.labels.get(PROJECT_LABEL) == project:  # labkit runs in the project's dev container
        clients.append(own)
    return clients


def _open_cluster_with_unfinished_undo(
    source: ProjectEngine,
    project: str,
    controls: Sequence[ServerControlWithFiles],
    first_member: Container,
    saved: Mapping[str, str],
    database: str | None,
) -> ComposeCluster:
    """Return the cluster with the login that an interrupted `undo_failover` has saved: all servers may be down."""
    login = Login(saved["user"], saved["password"])
    database = database or saved["dbname"]
    nodes: list[ComposeNode] = [OperableNode(control, login, database) for control in controls]
    primaries.warn_about_several_primaries(nodes)
    print_notice(f"{project}: {UNFINISHED_UNDO}")
    image = first_member.attrs["Config"]["Image"]
    return ComposeCluster(source, project, nodes, database=database, image=image, version=saved["version"])


def _print_problems(cluster: ComposeCluster, containers: Mapping[str, Container], separate: Sequence[str]) -> None:
    """Print what an earlier process has left behind, the servers that are not nodes, and what stops a failover."""
    nodes = cluster.nodes
    dropped = checks.find_dropped_nodes(nodes, containers)
    for sentence in (*cluster._describe_hindered_containers(), *disconnection.describe_leftovers(nodes), *dropped):
        print_notice(str(sentence), in_hand_in=True)
    if left_out := sorted(set(separate) - {problem.node for problem in dropped}):
        print_notice(f"Left out of the cluster: {describe_separate_servers(left_out)} ({REPLICA_ADVICE}).")
    for problem in checks.find_problems(nodes, failover_only=True):
        print_notice(str(problem))


def _list_separate_servers(project: str, servers: Iterable[str], chosen: Mapping[str, Server]) -> list[str]:
    """List the servers that have never been in the chosen cluster. `check()` explains how to restore a former node."""
    members = StackRecords(project, next(iter(chosen.values())).system_identifier).read_members()
    return [name for name in servers if name not in chosen and name not in members]


def _choose_cluster(
    project: str, containers: Mapping[str, Container], servers: Mapping[str, Server], service: str | None
) -> dict[str, Server]:
    """Return the servers of the wanted cluster, by service name. Raises BadInput and ClusterError."""
    by_identifier: dict[int, dict[str, Server]] = {}
    for name, server in servers.items():
        by_identifier.setdefault(server.system_identifier, {})[name] = server
    clusters = list(by_identifier.values())
    if not clusters:
        listing = ", ".join(f"{name} ({container.status})" for name, container in containers.items())
        remedy = make_text_remedy("start the project, and wait until its servers accept connections")
        raise ClusterError(f"project {project} has no PostgreSQL server among {listing}", remedy=remedy)
    if service is None:
        # A cluster that had replicas counts even if they have all dropped out.
        wanted = [
            cluster
            for identifier, cluster in by_identifier.items()
            if len({*cluster, *StackRecords(project, identifier).read_members()}) > 1
        ] or clusters
        problem = f"project {project} has {len(clusters)} PostgreSQL clusters"
    else:
        wanted = [cluster for cluster in clusters if service in cluster]
        problem = f"{service!r} is not a PostgreSQL server of project {project}, which has"
    if len(wanted) != 1:
        listing = " and ".join(f"[{', '.join(cluster)}]" for cluster in clusters)
        raise BadInput(f"service: {problem}: {listing}; pass a server of the wanted cluster as `service`")
    return wanted[0]


def _list_logins(members: Sequence[Container], servers: Iterable[Server], clients: Iterable[Container]) -> list[Login]:
    """Return the logins that the project mentions for this cluster, those of the servers first."""
    hosts = {host for member in members for host in list_host_names(member)}
    return [
        *(login for pair in zip(members, servers, strict=True) for login in logins.list_server_logins(*pair)),
        *(login for client in clients for login in logins.list_client_logins(client, hosts)),
    ]


def _apply_arguments(mentioned: Iterable[Login], user: str | None, password: str | None) -> list[Login]:
    """Return the logins to try. The last one has no password, for a server with `trust` authentication."""
    candidates = [login for login in (*mentioned, Login(user or DEFAULT_USER, "")) if user in (None, login.user)]
    return list(dict.fromkeys(login if password is None else Login(login.user, password) for login in candidates))


def _log_in(
    controls: Sequence[ServerControl], candidates: Sequence[Login], database: str | None
) -> tuple[ServerControl, Login, str]:
    """Return a server, and a login and database that it accepts. A superuser is preferred.

    Raises BadInput if every login is refused, and ClusterError if no server responds.
    """
    refusals: dict[str, str] = {}
    failures = []
    for control in controls:
        accepted = []
        for login in candidates:
            for name in filter(None, dict.fromkeys([database, *_MAINTENANCE_DATABASES])):
                node = ComposeNode(control, login, name)
                try:
                    connection = node.connect()
                except ClusterError as error:
                    if not node.refuses_login(error):
                        failures.append(" ".join(str(error).split()))
                        break
                    refusals.setdefault(login.user, " ".join(error.reason.split()))
                    continue
                with connection:
                    if connection.info.parameter_status("is_superuser") == "on":
                        return control, login, name
                accepted.append((control, login, name))
                break
        if accepted:
            return accepted[0]
    if refusals:
        listing = "; ".join(f"user {user}: {reason}" for user, reason in refusals.items())
        raise BadInput(
            f"password: the servers refuse every login that was tried ({listing}); pass `user` and `password`"
        )
    remedies = [
        make_text_remedy("start the servers, or unpause them with `docker unpause`"),
        make_text_remedy(controls[0].advise_on_access()),
    ]
    raise ClusterError(f"no server responds: {'; '.join(dict.fromkeys(failures))}", remedy=remedies)


def _check_version(connection: sql.Connection) -> str:
    """Return server_version. Raises ClusterError if it is too old."""
    version = str(connection.info.parameter_status("server_version")).split()[0]
    if connection.info.server_version < MIN_MAJOR * 10_000:
        raise ClusterError(f"the server runs PostgreSQL {version}, labkit needs {MIN_MAJOR} or later")
    return version


def _choose_database(
    control: ServerControl,
    login: Login,
    databases: Sequence[str],
    members: Iterable[Container],
    clients: Iterable[Container],
) -> str:
    """Return the application's database. POSTGRES_DB decides only if no database has tables. Raises BadInput."""
    filled = []
    for name in databases:
        with contextlib.suppress(ClusterError), ComposeNode(control, login, name)._own_session() as connection:
            if sql.fetch_row(connection, _HAS_TABLES)[0]:
                filled.append(name)
    candidates = filled or [name for name in databases if name not in _MAINTENANCE_DATABASES] or databases
    if len(candidates) == 1:
        return candidates[0]
    applications = [client for client in clients if client.status == "running" and "exporter" not in str(client.name)]
    for group in (applications, () if filled else members):
        mentioned = {name for container in group for name in logins.list_mentioned_databases(container)}
        if len(matches := mentioned.intersection(candidates)) == 1:
            (name,) = matches
            print_notice(f"Using database {name}, the only one of {', '.join(candidates)} that the variables name.")
            return name
    raise BadInput(f"database: the application may use {' or '.join(candidates)}; pass one of them as `database`")


def _inspect_nodes(nodes: Sequence[ComposeNode]) -> None:
    """Set each node's application_name and isolation level, and print a notice for each node that does not respond."""
    query = """
        SELECT (SELECT setting FROM pg_settings WHERE name = 'primary_conninfo'), current_setting('cluster_name')
        WHERE pg_is_in_recovery()"""
    for node in nodes:
        try:
            with node.session() as connection:
                node.lower_isolation_level(connection)  # until then, a standby may reject every query
                connection.execute(sql.PIN_SEARCH_PATH)
                for conninfo, cluster_name in connection.execute(query):
                    name = conninfo_to_dict(conninfo or "").get("application_name")
                    node._application_name = str(name or cluster_name or "walreceiver")
        except ClusterError as error:
            if not node.is_frozen():
                print_notice(" ".join(str(error).split()), in_hand_in=True)
    name_counts = Counter(node._application_name for node in nodes)
    for node in nodes:
        if name_counts[node._application_name] > 1:
            node._application_name = None
