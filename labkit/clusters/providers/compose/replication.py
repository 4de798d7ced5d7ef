"""Replication settings on the servers of a Compose project, whose names, slots and logins the user has chosen."""

import contextlib
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.notices import log, log_notice
from labkit._internal.remedies import make_text_remedy
from labkit._internal.secret_masking import redact_passwords
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers.compose import replication_access
from labkit.clusters.providers.compose.data_directory import ServerControlWithFiles
from labkit.clusters.providers.compose.project import list_host_names, read_environment
from labkit.clusters.providers.compose.records import StackRecords
from labkit.clusters.providers.docker.engine import SERVICE_LABEL
from labkit.clusters.replication import disconnection, replication_password, sync_replication, timeline_history
from labkit.clusters.replication.streaming_check import StreamingCheck, describe_divergence
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout

DEFAULT_STANDBY_NAME = "walreceiver"
REBUILD_ADVICE = "rebuild {node} with the commands in docs/own_stack.md#after-a-failover, which run pg_basebackup first"
_PROBE_INTERVAL_S = 1.0
_NAME_SETTINGS = ("primary_conninfo", "cluster_name")


def get_control(node: Node) -> ServerControlWithFiles:
    assert isinstance(node.control, ServerControlWithFiles)
    return node.control


@contextlib.contextmanager
def hide_passwords() -> Iterator[None]:
    """Remove passwords from a ClusterError, which may quote a value of primary_conninfo."""
    try:
        yield
    except ClusterError as error:
        error.reason = redact_passwords(error.reason)
        error.args = (error.reason,)
        raise error from None


def is_set_on_command_line(connection: sql.Connection, name: str) -> bool:
    """Return whether the server's command line has a setting, and so overrides ALTER SYSTEM."""
    return bool(
        connection.execute("SELECT FROM pg_settings WHERE name = %s AND source = 'command line'", [name]).rowcount
    )


# --- synchronous_standby_names ------------------------------------------------------------------------------------


def read_standby_names(nodes: Sequence[Node]) -> dict[str, str | None]:
    """Map each node to its application_name as a replica, or None if it is unknown. Update `Node._application_name`."""
    names = {node.name: _read_standby_name(node) for node in nodes}
    counts = Counter(name.lower() for name in names.values() if name)  # PostgreSQL ignores their case
    for node in nodes:
        if name := names[node.name]:
            node._application_name = name if counts[name.lower()] == 1 else None
    return names


def _read_standby_name(node: Node) -> str | None:
    control = get_control(node)
    with contextlib.suppress(ClusterError), control.reuse_sidecar():
        role = query_role_or_none(node)
        values = (
            node.settings(_NAME_SETTINGS) if role else {name: control.read_setting(name) for name in _NAME_SETTINGS}
        )
        if role == "primary" or not values["primary_conninfo"]:
            return node.name  # the name that `repoint` would give it
        name = conninfo_to_dict(values["primary_conninfo"]).get("application_name")
        name = name or read_environment(control.container()).get("PGAPPNAME")
        return str(name or values["cluster_name"] or DEFAULT_STANDBY_NAME)
    return None


def quote_standby_names(names: Sequence[str | None]) -> list[str]:
    """Return the items of synchronous_standby_names: quoted names, or `*` unless each replica has a name of its own."""
    known = [name for name in names if name and name != DEFAULT_STANDBY_NAME]
    if len({name.lower() for name in known}) < len(names):
        return ["*"]
    return ['"{}"'.format(name.replace('"', '""')) for name in known]


def apply_sync_setting(
    nodes: Sequence[Node], primary: Node, wanted: SyncReplicationSetting, deadline_s: float, *, wait: bool
) -> dict[str, str]:
    """Set synchronous replication on every node that responds. See `Cluster.synchronous` for the result and errors."""
    names = read_standby_names(nodes)
    replicas = [node for node in nodes if node is not primary and query_role_or_none(node)]

    def configure_node(node: Node, setting: SyncReplicationSetting) -> None:
        others = quote_standby_names([name for other, name in names.items() if other != node.name])
        node.configure(sync_replication.build_node_settings(setting, others))

    with primary._own_session() as connection:
        streaming = list(_read_sync_states(replicas, connection))
        standbys = [node for node in nodes if node is not primary]
        available = streaming if wait else [node.name for node in standbys]
        sync_replication.check_enough_replicas(wanted, standbys, available)
        with (
            sync_replication.restore_sync_settings_on_timeout([*replicas, primary]) as previous,
            sync_replication.restore_primary_on_abort(primary, replicas),
        ):
            # If a failover cannot read the primary's files, it relies on the replicas' setting. So a replica must never
            # require more standbys than the primary enforces.
            for node in replicas:
                if previous[node.name].guaranteed_replicas >= wanted.guaranteed_replicas:
                    configure_node(node, wanted)
            configure_node(primary, wanted)
            _warn_if_level_is_overridden(previous, wanted)
            if not wait:
                return {}
            deadline, expected = time.monotonic() + deadline_s, Counter(wanted.expected_sync_states(streaming).values())

            def is_applied() -> bool:
                states = Counter(_read_sync_states(replicas, connection).values())
                return states >= expected and sync_replication.read_sync_setting(connection) == wanted

            wait_until(is_applied, deadline_s, f"pg_stat_replication to show {wanted}", primary)
            sync_replication.wait_until_enforced(primary, connection, wanted, max(0.0, deadline - time.monotonic()))
            for node in replicas:
                if previous[node.name].guaranteed_replicas < wanted.guaranteed_replicas:
                    configure_node(node, wanted)
        return _read_sync_states(replicas, connection)


def _warn_if_level_is_overridden(
    previous: Mapping[str, SyncReplicationSetting], wanted: SyncReplicationSetting
) -> None:
    """Warn if the default `level` replaces another synchronous_commit, which the caller may not have intended."""
    if wanted.level == "on":
        for level in sorted({setting.level for setting in previous.values()} - {"on"}):
            names = ", ".join(name for name, setting in previous.items() if setting.level == level)
            log.warning("%s: synchronous_commit changes from %s to on; pass level=%r to keep it", names, level, level)


def _read_sync_states(replicas: Iterable[Node], primary: sql.Connection) -> dict[str, str]:
    """Return the sync_state of each streaming replica. Those that share an application_name are matched by address."""
    rows = [row for row in sql.read_pg_stat_replication(primary) if row["state"] == "streaming"]
    states = {}
    for node in replicas:
        if node._application_name:
            matches = [row for row in rows if row["application_name"] == node._application_name]
        else:
            addresses = get_control(node).list_ip_addresses()
            matches = [row for row in rows if row["client_addr"] in addresses]
            if not matches and _has_wal_receiver(node):  # it connects through the host's network
                matches = [row for row in rows if row["application_name"] == _read_standby_name(node)]
        if matches:
            states[node.name] = matches[0]["sync_state"]
            rows.remove(matches[0])
    return states


def _has_wal_receiver(node: Node) -> bool:
    with node._own_session() as connection:
        return sql.read_upstream_address(connection) is not None


# --- primary_conninfo ---------------------------------------------------------------------------------------------


def point_replica_at(node: Node, to: Node, connection: sql.Connection, source: sql.Connection) -> None:
    """Change the address in a replica's primary_conninfo to that of `to`, and create its slot there if it uses one.

    `connection` is to the replica, and `source` to the node `to`. Raises ClusterError, with nothing changed.
    """
    # A diverged replica would report the end of its own WAL, and so acknowledge commits that it has not received.
    replayed = sql.read_wal_position(connection).replayed or 0
    if problem := describe_divergence(replayed, timeline_history.find_common_wal_end(source, connection), to.name):
        remedy = make_text_remedy(REBUILD_ADVICE.format(node=node.name))
        raise ClusterError(problem, node=node.name, remedy=remedy)
    if is_set_on_command_line(connection, "primary_conninfo"):
        remedy = make_text_remedy(f"change its host there to {to.name}, and {get_control(node).describe_recreation()}")
        raise ClusterError("its command line sets primary_conninfo", node=node.name, remedy=remedy)
    own = sql.read_settings(connection, ["primary_conninfo"])
    keywords = conninfo_to_dict(own["primary_conninfo"]) or _borrow_conninfo(node)
    keywords.pop("hostaddr", None)
    conninfo = make_conninfo("", **keywords | find_upstream_address(to))
    if slot := disconnection.read_own_slot(connection):
        sql.create_slot(source, slot)
    with hide_passwords():
        sql.alter_system(connection, "primary_conninfo", conninfo)
    disconnection.restore_slot_setting(connection)  # in the same reload, so it fetches nothing from its former upstream
    sql.reload_configuration(connection)
    if "password" in keywords and conninfo != own["primary_conninfo"]:
        log_notice("%s: PostgreSQL logs the new primary_conninfo, with its password, to `docker logs`", node.name)


def _borrow_conninfo(node: Node) -> dict[str, str | int | None]:
    """Return another node's primary_conninfo for a replica that has none, such as a fenced old primary."""
    for other in node._cluster_nodes:
        with contextlib.suppress(ClusterError):
            if keywords := conninfo_to_dict(other.settings(["primary_conninfo"])["primary_conninfo"]):
                return keywords | {"application_name": node.name}
    if record := StackRecords.of(get_control(node)).read_failover():  # The last replica may have been promoted.
        for saved in record.nodes.values():
            if saved.primary_conninfo:
                return conninfo_to_dict(saved.primary_conninfo) | {"application_name": node.name}
    remedy = make_text_remedy("set primary_conninfo with its `configure()`")
    raise ClusterError("no node has a primary_conninfo with the replication login", node=node.name, remedy=remedy)


def find_upstream_address(to: Node) -> dict[str, str | int]:
    """Return the keywords `host` and `port` with which the project's other containers reach `to`."""
    container, (service, port) = get_control(to).container(), to._peer
    if container.attrs["HostConfig"]["NetworkMode"] == "host":
        return {"host": "127.0.0.1", "port": port}
    if list(container.attrs["NetworkSettings"]["Networks"]) == ["bridge"]:  # Docker's default network has no DNS
        return {"host": get_control(to).last_addresses[0], "port": port}
    # The name of a scaled service resolves to any of its containers, and the further ones have no name of their own.
    labels = [
        get_control(node).container().labels.get(SERVICE_LABEL) for node in to._cluster_nodes if node.control.running()
    ]
    is_scaled = labels.count(container.labels.get(SERVICE_LABEL)) > 1
    is_unique = service.lower() in list_host_names(container) and not is_scaled
    return {"host": service if is_unique else str(container.name), "port": port}


def find_upstream(node: Node, primary_conninfo: str) -> Node | None:
    """Return the node that a replica's primary_conninfo names; None if it names none."""
    host = str(conninfo_to_dict(primary_conninfo).get("host")).lower()
    for other in node._cluster_nodes:
        with contextlib.suppress(ClusterError):  # its container may have been removed
            control = get_control(other)
            if host in (*list_host_names(control.container()), *control.last_addresses):
                return other
    return None


def wait_until_following(
    node: Node, to: Node, connection: sql.Connection, source: sql.Connection, deadline_s: float
) -> None:
    """Wait until a replica streams from `to` and has its WAL so far. Raises WaitTimeout, or ClusterError if it cannot.

    Only the replica is queried, because the primary's pg_stat_replication may show one name for several replicas.
    """
    host, port = find_upstream_address(to).values()
    check, target = StreamingCheck(node.name, connection, source, set()), sql.read_wal_position(source)

    keywords = conninfo_to_dict(sql.read_settings(connection, ["primary_conninfo"])["primary_conninfo"])
    probe_at, last_error = time.monotonic() + _PROBE_INTERVAL_S, ""
    retry = f"call `.node({node.name!r}).repoint(stack.node({to.name!r}))`"

    def is_streaming() -> bool:
        nonlocal probe_at, last_error
        if problem := check.explain_failure(to.name):
            remedy = make_text_remedy(REBUILD_ADVICE.format(node=node.name))
            raise ClusterError(problem, node=node.name, remedy=remedy, log_tail=node.control.log_tail())
        if time.monotonic() >= probe_at and sql.read_upstream_address(connection) is None:
            timeout_s = int(min(max(deadline_s / 3, 3), 20))  # Two probes must fit into the deadline.
            login = keywords | {"host": host, "port": port}
            error = replication_access.probe_login(get_control(node), login, timeout_s)
            is_persistent = bool(error) and error == last_error  # a single failure may be transient
            if is_persistent and _affects_wal_receiver(node, error):
                cause, edit = explain_refusal(error, node, to, [], str(keywords.get("user", "all")))
                remedy = make_text_remedy(f"{edit}; then {retry}")
                # Programs catch WaitTimeout for a missing password, which is also what the other providers raise.
                error_class = WaitTimeout if replication_password.NO_PASSWORD in error else ClusterError
                raise error_class(f"{to.name} does not let it replicate: {cause}", node=node.name, remedy=remedy)
            probe_at, last_error = time.monotonic() + _PROBE_INTERVAL_S, error
        has_wal = sql.read_wal_position(connection).highest_lsn >= (target.flushed or target.replayed or 0)
        return has_wal and sql.read_upstream_address(connection) == (host, port)

    try:
        with replication_password.explain_password_on_timeout(node, to):
            wait_until(is_streaming, deadline_s, f"WAL streaming from {to.name}", node)
    except WaitTimeout as timeout:
        if not timeout.remedies:
            timeout.remedies = (make_text_remedy(f"remove the cause that its log names, and {retry}"),)
            if replication_password.NO_PASSWORD in last_error:  # The log may be translated, or go to a file.
                timeout.reason += f"; {to.name} demands a replication password, and primary_conninfo has none"
                edit = replication_password.describe_password_edit(node)
                timeout.remedies = (make_text_remedy(f"{edit}; then {retry}"), *timeout.remedies)
        raise


def _affects_wal_receiver(node: Node, probe_error: str) -> bool:
    """Return whether the WAL receiver fails as the probe did. Only its log shows whether it lacks a password too."""
    if replication_password.NO_PASSWORD in probe_error:
        return replication_password.NO_PASSWORD in replication_password.read_connection_failure(node)
    return not replication_access.is_inconclusive(probe_error)


def explain_refusal(refusal: str, replica: Node, upstream: Node, model: list[str], user: str) -> tuple[str, str]:
    """Return why `upstream` refuses `replica`, and the edit that ends the refusal.

    `refusal` is libpq's error for the role `user`. `model` has the pg_hba.conf replication lines of a working primary.
    """
    if cause := replication_password.describe_password_failure(refusal):
        return cause, replication_password.describe_password_edit(replica)
    return refusal, replication_access.describe_edit(refusal, get_control(upstream), model, user)
