"""`stack.check()`: the traits of a stack that would stop a failover, a loss experiment or an undo."""

import contextlib
import re
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any

from psycopg.conninfo import conninfo_to_dict

from labkit._internal.error_text import format_remedies
from labkit._internal.notices import log_notice
from labkit.clusters import sql
from labkit.clusters.logs import node_log, server_log
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers.compose import entrypoints, managers, replication, replication_access, servers
from labkit.clusters.providers.compose.containers import WITHOUT_RM
from labkit.clusters.providers.compose.data_directory import AUTO_CONF, RESTORE_IMAGE, ServerControlWithFiles
from labkit.clusters.providers.compose.node import ComposeNode
from labkit.clusters.providers.compose.project import LISTED_PROJECT, find_mount, list_host_names, read_environment
from labkit.clusters.providers.compose.records import StackRecords
from labkit.clusters.providers.compose.replication import get_control
from labkit.clusters.providers.docker.engine import SERVICE_LABEL, Container, execute_in_container
from labkit.clusters.replication import disconnection, replay_blockers, replication_password
from labkit.clusters.replication.stall_diagnosis import diagnose_waiting_commits
from labkit.errors import ClusterError, Declined

UNDO_CALL = "`undo_failover(discard_writes=True)`"
GO_BACK = "`undo_failover()` goes back to the old primary, at the cost of all writes since the failover"
_STORE_SCRAM_PASSWORD = (
    "if the log says that the role has no valid SCRAM secret, run `SET password_encryption = 'scram-sha-256'` "
    "on the primary, and set the same password again with ALTER ROLE in that session"
)
_MIN_OPEN_FILES = 2048  # each of 1,000 users needs a socket, and may need another to the next server
_ADVISED_OPEN_FILES = 16384
# The shell first lowers its own limit, because a race in runc 1.1 sometimes gives `docker exec` the hard limit.
_READ_LIMITS_AND_SOCKETS = "ulimit -Sn 64; cat /proc/[0-9]*/limits /proc/net/tcp*; true"
# A row of /proc/net/tcp or tcp6 in the state LISTEN, except on 127.0.0.11, which is Docker's DNS server.
_LISTENING_SOCKET = re.compile(r": (?!0B00007F)\w+:\w+ \w+:0000 0A ")
_OVERRIDDEN_CALLS = {
    "primary_conninfo": "it cannot follow a new primary",
    "primary_slot_name": "`disconnect()` cannot change it",
    "synchronous_standby_names": "`synchronous()` and `failover()` cannot change it",
    "synchronous_commit": "`synchronous()` cannot change it",
}


@dataclass(frozen=True)
class Problem:
    """A row of `check()`. `stops_failover` means that a promotion would fail, or that a replica could not follow."""

    node: str
    problem: str
    remedy: str
    stops_failover: bool = False

    def __str__(self) -> str:
        return f"{self.node}: {self.problem}; {self.remedy}"


def find_problems(nodes: Sequence[Node], *, failover_only: bool = False) -> list[Problem]:
    """Inspect all nodes at once, without changing them. `failover_only` selects the problems that stop a failover."""
    is_managed = bool(managers.find_manager(nodes))
    others = {} if failover_only else get_control(nodes[0]).list_other_containers(nodes)

    def inspect(node: Node) -> list[Problem]:
        control, found = get_control(node), list[Problem]()
        try:
            found += find_mount_problems(control)
            found += find_auto_removal(control)
            found += _find_cpu_limit(control)
            if roles[node] is None:
                found.append(_describe_unresponsive(node, has_primary=not is_managed and "primary" in roles.values()))
            elif not is_managed:
                found += _inspect_server(node, roles)
            if not is_managed and not failover_only:
                found += find_storage_problems(control)
                found += _find_anonymous_volume(control)
                found += _find_job_problems(control, others)
                found += _inspect_entrypoint(control, is_replica=control.has_standby_signal())
                found += _find_dropped_image(control)
        except ClusterError as error:
            found.append(Problem(node.name, f"it could not be checked: {error.reason}", "call `check()` again"))
        return found

    with ThreadPoolExecutor(8) as pool:
        roles = dict(zip(nodes, pool.map(query_role_or_none, nodes), strict=True))
        problems = [problem for found in pool.map(inspect, nodes) for problem in found]
        problems += filter(None, pool.map(_find_low_file_limit, others, others.values()))
    if failover_only:  # its callers report the number of primaries and replicas themselves
        return [problem for problem in problems if problem.stops_failover]
    if len(nodes) == 1:
        remedy = "add one, and call `labkit.compose()` again"
        problems.append(Problem(nodes[0].name, "it has no replica", remedy, stops_failover=True))
    primaries = [node for node in nodes if roles[node] == "primary"]
    if len(primaries) > 1:
        return [*map(_describe_second_primary, primaries), *problems]
    if primaries and (cause := diagnose_waiting_commits(primaries[0])):
        reason = f"{cause.reason}; sessions that set synchronous_commit to local or off do not wait"
        problems.append(Problem(primaries[0].name, reason, format_remedies(cause.remedies)))
    return problems


def _find_low_file_limit(name: str, container: Container) -> Problem | None:
    """Return a problem if a container accepts connections, and none of its processes may open enough files.

    Go, Java and Node.js raise their own soft limit. PostgreSQL needs no high one: it has a process per connection.
    """
    text = ""
    with contextlib.suppress(ClusterError):  # the container may be stopped or frozen, or have no shell
        text = execute_in_container(container, ["sh", "-c", _READ_LIMITS_AND_SOCKETS], "")
    limit = max(map(int, re.findall(r"Max open files +(\d+)", text)), default=_MIN_OPEN_FILES)
    has_clients = container.attrs["HostConfig"].get("PortBindings") or _LISTENING_SOCKET.search(text)
    if limit >= _MIN_OPEN_FILES or not has_clients or servers.has_server_process(servers.list_commands(container)):
        return None
    remedy = f"recreate the container with `--ulimit nofile={_ADVISED_OPEN_FILES}`"
    if "com.docker.compose.config-hash" in container.labels:  # the other labels may come from the image
        recreation = f"docker compose up -d --no-deps {container.labels[SERVICE_LABEL]}"
        remedy = f"add `ulimits: {{nofile: {_ADVISED_OPEN_FILES}}}` to the service, and run `{recreation}`"
    return Problem(name, f"its limit on open files is {limit:,}, which is too low if it serves 1,000 users", remedy)


def _find_cpu_limit(control: ServerControlWithFiles) -> Iterator[Problem]:
    if control.is_limited_by_labkit() and (cpus := control.cpu_limit()):
        remedy = f"call `.node({control.name!r}).limit_cpu(None)`"
        yield Problem(control.name, f"labkit has limited it to {cpus:g} CPU", remedy)


def _find_dropped_image(control: ServerControlWithFiles) -> Iterator[Problem]:
    try:
        control.check_image()
    except Declined as error:
        problem = f"{error.reason}, so labkit can neither count lost commits nor undo a failover"
        yield Problem(control.name, problem, RESTORE_IMAGE)


def _find_job_problems(control: ServerControlWithFiles, others: Mapping[str, Container]) -> Iterator[Problem]:
    """Yield a problem for each of `others` that mounts the node's data directory, and may harm it at every start."""
    location = PurePosixPath(control.locate_data())
    restart = "`docker start`" if control.cluster == LISTED_PROJECT else "`docker compose up`"
    for name, container in others.items():
        for mount in container.attrs["Mounts"]:
            if not (mount["RW"] and mount["Source"] and location.is_relative_to(mount["Source"])):
                continue
            directory = mount["Destination"] / location.relative_to(mount["Source"])
            hazard = entrypoints.find_hazard(container, str(directory))
            if hazard is None or not hazard.may_change_data:
                continue
            # An unknown program that keeps running, such as a log shipper, is no set-up job.
            if hazard.action != entrypoints.UNJUDGED or container.status != "running":
                problem = f"it mounts the data of {control.name}, and {restart} runs it again: {hazard}"
                yield Problem(name, problem, hazard.describe_edit())


def find_mount_problems(control: ServerControlWithFiles) -> Iterator[Problem]:
    """Yield the files that PostgreSQL must replace or delete, but cannot because they are mount points."""
    container = control.container()
    for name, consequence, addition in (
        ("standby.signal", "the promotion would crash when it deletes the file", ""),
        (AUTO_CONF, "ALTER SYSTEM fails", "move its settings to postgresql.conf, "),
    ):
        path = f"{control.data_directory_path}/{name}"
        if (mount := find_mount(container, path)) and mount["Destination"] == path:
            remedy = f"{addition}remove {name} from the volumes of {control.name}, and {control.describe_recreation()}"
            yield Problem(control.name, f"{name} is a mounted file, so {consequence}", remedy, stops_failover=True)


def find_auto_removal(control: ServerControlWithFiles) -> Iterator[Problem]:
    """Yield a problem if Docker deletes the container when it exits. Such a replica can still be promoted."""
    if control.container().attrs["HostConfig"].get("AutoRemove"):
        problem = "it was started with --rm, so a kill would delete the container"
        yield Problem(control.name, problem, WITHOUT_RM, stops_failover=True)


def find_storage_problems(control: ServerControlWithFiles) -> Iterator[Problem]:
    """Yield the reasons why an undo cannot reach or replace a node's data."""
    mount = find_mount(control.container(), control.data_directory_path)
    if mount is None or mount["Type"] == "tmpfs":
        problem = "its data is not on a volume, so labkit can neither count lost commits nor undo a failover"
        remedy = f"mount a volume at {control.data_directory_path}, and "
        yield Problem(control.name, problem, remedy + control.describe_recreation())
    for name in control.list_mounted_entries():
        if name in ("base", "global", "pg_wal", "pg_tblspc"):
            problem = f"{name} is a separate mount, so labkit cannot undo a failover"
            yield Problem(control.name, problem, "keep the whole data directory on one volume")


def warn_about_restarts(new: Node, nodes: Sequence[Node]) -> None:
    """Warn if the entrypoint of the promoted node `new`, or another service, may harm its data at the next start."""
    if hazard := get_control(new).find_start_hazard():
        log_notice("do not restart %s while it is the primary: %s", new.name, hazard)
    for problem in _find_job_problems(get_control(new), get_control(new).list_other_containers(nodes)):
        log_notice("%s", problem)


def _find_anonymous_volume(control: ServerControlWithFiles) -> Iterator[Problem]:
    """Yield a problem if the data is on a volume with a random name. Older engines give such a volume no label."""
    container, is_listed = control.container(), control.cluster == LISTED_PROJECT
    mount = find_mount(container, control.data_directory_path)
    if mount is None or not re.fullmatch("[0-9a-f]{64}", mount.get("Name", "")):
        return
    volume, removal = f"{control.name}-data", "`docker rm`" if is_listed else "`docker compose down`"
    copy = (
        f"docker stop {container.name} && docker run --rm -u 0 --volumes-from {container.name} "
        f"-v {volume if is_listed else f'{control.cluster}_{volume}'}:/copy "
        f"--entrypoint cp {container.attrs['Config']['Image']} -a {mount['Destination']}/. /copy"
    )
    mounting = f"recreate the container with `-v {volume}:{mount['Destination']}`"
    if not is_listed:
        mounting = (
            f"mount `{volume}:{mount['Destination']}`, declare {volume} in the top-level volumes, "
            f"and {control.describe_recreation()}"
        )
    problem = f"its data is on an anonymous volume, so it starts with an empty data directory after {removal}"
    yield Problem(control.name, problem, f"copy the data with `{copy}`; then {mounting}")


def find_dropped_nodes(nodes: Sequence[Node], containers: Mapping[str, Container]) -> list[Problem]:
    """Return the containers that were members, or are set up as replicas, but do not have this cluster's data."""
    records, names = StackRecords.of(get_control(nodes[0])), {node.name for node in nodes}
    hosts = {host for name in names & containers.keys() for host in list_host_names(containers[name])}
    earlier, problems = records.read_members(), []
    for name in sorted({*earlier, *containers} - names):
        if name not in containers:
            problem = "it was a node of this cluster, but is no longer among the containers"
            problems.append(Problem(name, problem, "add it again, unless that is intended"))
        elif name in earlier or _is_set_up_as_replica(containers[name], hosts):
            state, remedy = "is empty or incomplete", f"`docker logs {containers[name].name}` shows why"
            moment = "once it runs"
            if servers.find_servers({name: containers[name]}):
                rebuild = replication.REBUILD_ADVICE.format(node=name)
                state, moment = "holds another database, which the other nodes cannot follow", "afterwards"
                remedy += (
                    "; mount its earlier volume, if `docker volume ls -f dangling=true` still lists it; otherwise stop "
                    f"it, `promote()` a replica if no primary is left, and {rebuild}"
                )
            if (record := records.read_failover()) and name in record.nodes.keys() - {record.old}:
                remedy += f"; {GO_BACK}, and refills this node"
            problem = f"it is not in the cluster: its data directory {state}"
            problems.append(Problem(name, problem, f"{remedy}; call `labkit.compose()` again {moment}"))
    return problems


def find_replaced_data(control: ServerControlWithFiles) -> Iterator[Problem]:
    """Yield a problem if the node's data directory no longer belongs to the cluster."""
    identifier = servers.read_system_identifier(control.container(), control.data_directory_path)
    if identifier != control.server.system_identifier:
        state = "holds a new database" if identifier else "is empty"
        remedy = f"`docker logs {control.container().name}` shows why"
        yield Problem(control.name, f"it has dropped out of the cluster: its data directory {state}", remedy)


def _is_set_up_as_replica(container: Container, hosts: set[str]) -> bool:
    environment = read_environment(container)
    is_finished_job = container.status == "exited" and container.attrs["State"]["ExitCode"] == 0
    server_variables = ("PGDATA", "POSTGRESQL_REPLICATION_MODE", "POSTGRES_REPLICATION_MODE")
    if is_finished_job or environment.keys().isdisjoint(server_variables):
        return False
    return entrypoints.sets_up_replica(container) and bool(hosts & entrypoints.list_mentioned_hosts(container))


def is_replaced_primary(control: ServerControlWithFiles) -> bool:
    """Return whether the last failover has replaced this node, which has not followed the new primary since."""
    record = StackRecords.of(control).read_failover()
    return record is not None and record.old == control.name and not control.has_timeline(record.timeline + 1)


def _describe_second_primary(node: Node) -> Problem:
    remedy = "stop all but one"
    if is_replaced_primary(get_control(node)):
        remedy = f"call `.node({node.name!r}).stop()`, because a failover has replaced it; then {GO_BACK}"
    return Problem(node.name, "it is one of several primaries", remedy, stops_failover=True)


def _describe_unresponsive(node: Node, *, has_primary: bool) -> Problem:
    control = get_control(node)
    if replaced := next(find_replaced_data(control), None):
        return replaced
    rebuild = replication.REBUILD_ADVICE.format(node=node.name)
    if is_replaced_primary(control):
        return Problem(node.name, "a failover has replaced this primary", f"{GO_BACK}; or {rebuild}")
    if has_primary and not control.has_standby_signal():
        return Problem(node.name, "it would come back as a second primary", f"keep it down, or {rebuild}")
    if node.is_frozen():
        return Problem(node.name, "it is frozen", f"call `.node({node.name!r}).resume()`")
    if not control.running():
        return Problem(node.name, "it is down", f"call `.node({node.name!r}).start()`")
    if refusal := _find_refused_login(node):
        return refusal
    remedy = f"{control.advise_on_access()}, or see `docker logs {control.container().name}`"
    return Problem(node.name, "its container runs, but labkit cannot connect to the server", remedy)


def _find_refused_login(node: Node) -> Problem | None:
    """Return a problem with the server's own message, if it responds but refuses labkit's login."""
    assert isinstance(node, ComposeNode)
    try:
        node.connect(connect_timeout=2).close()
    except ClusterError as error:
        if node.refuses_login(error):
            message = " ".join(str(error.__cause__ or error.reason).rpartition("FATAL:")[2].split())
            remedy = f"see `docker logs {node.control.container().name}`"
            if replication_password.describe_password_failure(message):
                remedy += f", or pass another `user` and `password`; {_STORE_SCRAM_PASSWORD}"
            return Problem(node.name, f"it refuses labkit's login: {message}", remedy)
    return None


def _inspect_entrypoint(control: ServerControlWithFiles, *, is_replica: bool) -> Iterator[Problem]:
    hazard = control.find_start_hazard()
    if hazard and hazard.action == entrypoints.UNJUDGED:
        yield Problem(control.name, str(hazard), hazard.describe_edit())
    elif hazard and (is_replica or control.may_harm_primary(hazard)):
        problem = f"{hazard}, so it must not be restarted as a primary"
        yield Problem(control.name, problem, hazard.describe_edit())


def _inspect_server(node: Node, roles: Mapping[Node, sql.Role | None]) -> Iterator[Problem]:
    control = get_control(node)
    replicas = [other for other, role in roles.items() if role == "replica"]
    with node._own_session() as connection:
        if connection.info.parameter_status("is_superuser") != "on":
            problem = f"the role {connection.info.user} is not a superuser, so it cannot promote or configure"
            remedy = "pass a superuser as `user` and `password` to `labkit.compose()`"
            if "BITNAMI_APP_NAME" in read_environment(control.container()):
                remedy = "set POSTGRESQL_POSTGRES_PASSWORD on the primary before its first start, or " + remedy
            if node not in replicas:
                yield Problem(node.name, problem, remedy, stops_failover=bool(replicas))
            return
        yield from find_replaced_data(control)
        yield from _inspect_logging(node, connection, is_replica=node in replicas)
        for name, consequence in _OVERRIDDEN_CALLS.items():
            is_relevant = node in replicas or not name.startswith("primary")
            if is_relevant and replication.is_set_on_command_line(connection, name):
                source = entrypoints.describe_setting_source(control.container(), name)
                remedy = f"move {name} from {source} to postgresql.conf, and {control.describe_recreation()}"
                stops_failover = node in replicas and name in ("primary_conninfo", "synchronous_standby_names")
                yield Problem(node.name, f"its command line sets {name}, so {consequence}", remedy, stops_failover)
        if node in replicas:
            yield from _inspect_replica(node, connection, has_primary="primary" in roles.values())
        elif connection.execute("SELECT FROM pg_tablespace WHERE spcname !~ '^pg_'").rowcount:
            problem = "it has tablespaces, so labkit cannot undo a failover"
            yield Problem(node.name, problem, "move their tables to pg_default, and drop them")
    if node in replicas and len(replicas) > 1:
        primary = next((other for other, role in roles.items() if role == "primary"), None)
        yield from _inspect_access(replicas[replicas.index(node) - 1], node, primary)


def _inspect_logging(node: Node, connection: sql.Connection, *, is_replica: bool) -> Iterator[Problem]:
    """Yield the settings under which the node's log cannot prove that its commits waited for replicas."""
    control, call, found = get_control(node), f".node({node.name!r})", []
    if corrections := server_log.query_logging_corrections(connection):
        remedy = f"call `{call}.configure({corrections}, restart=True)`"
        if options := [name for name in corrections if replication.is_set_on_command_line(connection, name)]:
            remedy = f"remove {', '.join(options)} from its command line, and {control.describe_recreation()}; {remedy}"
        found.append((f"labkit cannot use its log because of {', '.join(corrections)}", remedy))
    elif changed := server_log.find_changed_logging_setting(node_log.read_raw_tail(node, 2000)):
        remedy = f"call `{call}.configure({sql.read_settings_fast(connection, [changed])}, restart=True)`"
        found.append((f"{changed} was changed without a restart", remedy))
    if control.container().attrs["HostConfig"].get("LogConfig", {}).get("Type") == "none":
        found.append(("its logging driver is none", f"choose the driver local, and {control.describe_recreation()}"))
    if not is_replica:
        found += [
            (cause, f"call `{call}.sql({reset!r})`") for cause, reset in server_log.find_role_overrides(connection)
        ]
    for cause, remedy in found:
        yield Problem(node.name, f"{cause}, so a failover cannot prove that no synchronous commit is lost", remedy)


def _inspect_replica(node: Node, connection: sql.Connection, *, has_primary: bool) -> Iterator[Problem]:
    control, call = get_control(node), f".node({node.name!r})"
    names = (*replay_blockers.RECOVERY_TARGET_SETTINGS, "restore_command", "archive_mode")
    settings = sql.read_settings_fast(connection, names)
    if not control.has_standby_signal():
        remedy = f"run `docker exec {control.container().name} touch {control.data_directory_path}/standby.signal`"
        yield Problem(node.name, "standby.signal is gone, so the promotion would crash", remedy, stops_failover=True)
    for name in replay_blockers.RECOVERY_TARGET_SETTINGS:
        if settings[name]:
            remedy = f"call `{call}.configure({{{name!r}: ''}}, restart=True)`"
            yield Problem(node.name, f"{name} is set, so it cannot be promoted safely", remedy, stops_failover=True)
    if sql.is_replay_paused(connection):
        remedy = f"call `{call}.sql('SELECT pg_wal_replay_resume()')`"
        if too_low := replay_blockers.find_settings_lower_than_pg_control(control, connection):
            remedy = f"call `{call}.configure({too_low}, restart=True)`"
        yield Problem(node.name, "its WAL replay is paused, so it cannot be promoted", remedy, stops_failover=True)
    if settings["restore_command"] and settings["archive_mode"] != "off":
        problem = "it reads a WAL archive, in which it would find the discarded timeline after an undo"
        yield Problem(node.name, problem, f"call `{call}.configure({{'restore_command': ''}})`")
    if disconnection.has_disconnect_setting(connection):
        yield Problem(node.name, "it is disconnected", f"call `{call}.reconnect()`")
    elif has_primary and sql.read_upstream_address(connection) is None:
        remedy = f"call `{call}.repoint(stack.primary())`, which repairs that or names the cause"
        if is_replaced_primary(control):
            problem = "a failover has replaced this primary, and it serves outdated rows"
            yield Problem(node.name, problem, f"{GO_BACK}; to keep the new primary instead, {remedy}")
        else:
            yield Problem(node.name, "it does not stream", remedy)


def _inspect_missing_password(follower: Node, candidate: Node, keywords: dict[str, Any]) -> Iterator[Problem]:
    """Yield a problem for a `candidate` that demands a password, if the present upstream admits `follower` without one.

    If both demand one, a streaming replica must have it from its entrypoint, whose variables the probe does not get.
    """
    with contextlib.suppress(ClusterError), follower._own_session() as connection:
        if sql.read_upstream_address(connection) is None:
            return  # A probe of an upstream that is down could only time out.
    if not replication_access.probe_login(get_control(follower), keywords):
        problem = (
            f"as a primary, it would demand a replication password, which {follower.name} lacks in primary_conninfo"
        )
        yield Problem(candidate.name, problem, replication_password.describe_password_edit(follower))


def _inspect_access(follower: Node, candidate: Node, primary: Node | None) -> Iterator[Problem]:
    """Yield a problem if `follower` could not stream from `candidate` after its promotion."""
    keywords: dict[str, Any] = {}
    with contextlib.suppress(ClusterError):  # the follower has a row of its own then
        keywords = conninfo_to_dict(follower.settings(["primary_conninfo"])["primary_conninfo"])
    address, control = replication.find_upstream_address(candidate), get_control(candidate)
    refusal = replication_access.probe_login(get_control(follower), keywords | address) if keywords else ""
    if replication_password.NO_PASSWORD in refusal:
        yield from _inspect_missing_password(follower, candidate, keywords)
    elif refusal and not replication_access.is_inconclusive(refusal):
        model = replication_access.read_replication_lines(get_control(primary)) if primary else []
        cause, remedy = replication.explain_refusal(
            refusal, follower, candidate, model, str(keywords.get("user", "all"))
        )
        is_repairable = (
            replication_access.HBA_FILE in refusal
            and "rejects" not in refusal
            and not replication_access.find_mounted_hba_file(control)
            and (primary is None or not set(model) <= set(replication_access.read_replication_lines(control)))
        )
        if is_repairable:
            remedy = f"`failover()` copies the primary's lines; to do that yourself, {remedy}"
        problem = f"as a primary, it would refuse {follower.name}: {cause}"
        yield Problem(candidate.name, problem, remedy, stops_failover=not is_repairable)
