"""`Node.start` with a signal file or settings, and the start of a node that the user has built by hand."""

import contextlib
import json
import re
from collections.abc import Callable, Mapping

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.notices import log
from labkit._internal.remedies import make_text_remedy
from labkit._internal.secret_masking import redact_passwords
from labkit.clusters import sql
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers import config_files, startup_checks
from labkit.clusters.providers.embedded.server import (
    EmbeddedServer,
    get_embedded_server,
    parse_auto_conf,
    require_embedded_server,
)
from labkit.clusters.replication import topology
from labkit.clusters.replication.replication_password import explain_password_on_timeout
from labkit.clusters.settings import reconfiguration
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout

_SIGNALS = ("standby", "recovery")
_AUTO_CONF = "postgresql.auto.conf"
_TARGETS = ("recovery_target", *(f"recovery_target_{kind}" for kind in ("lsn", "name", "time", "xid")))
INDEPENDENT_SETTINGS = {"synchronous_standby_names": "", "archive_mode": "off", "archive_command": ""}
"""Keep a server that is no replica from waiting for the cluster's replicas, and from writing to its WAL archive."""
_LOCKED_TABLES_QUERY = """
SELECT relname FROM pg_locks JOIN pg_class ON relation = pg_class.oid
WHERE pg_is_in_recovery() AND mode = 'AccessExclusiveLock' AND relkind IN ('r', 'p') ORDER BY 1"""
_PRIMARY_STATE = re.compile(
    r"cluster state: +(?:shut down|shutting down|in production|in crash recovery)$", re.MULTILINE
)
_FATAL = re.compile(r"(?:FATAL|PANIC): ++(?!the database system is|terminating)(.*(?:\n.*(?:DETAIL|HINT): .*)*)")
_LOGIN_FAILURE = re.compile(r'FATAL: +(password authentication failed for user "labkit_admin"|database "labkit" .*)')
_STREAMING_FAILURE = re.compile(
    r"(?:FATAL|ERROR): +(.*(?:could not (?:start WAL streaming|connect to the primary)|identifier differs"
    r"|has already been removed|highest timeline).*)"
)


def start_node(
    node: Node, deadline_s: float, signal: str | None, settings: Mapping[str, reconfiguration.SettingValue] | None
) -> None:
    """Write the signal file and the settings, start the server, and wait until it has reached its role.

    If the server does not start, both are undone. Raises BadInput, ClusterError.
    """
    server = require_embedded_server(node, "start() with a signal or settings")
    values = _check_arguments(node, signal, {} if settings is None else settings)
    server.check_has_data()
    log_start = server.state.log_file.stat().st_size if server.state.log_file.exists() else 0

    def read_new_log() -> str:
        with contextlib.suppress(FileNotFoundError), server.state.log_file.open("rb") as file:
            file.seek(log_start)
            return redact_passwords(file.read().decode(errors="replace"), node._passwords.values())
        return ""

    was_running, is_first_start = server.running(), node.is_standalone and not server.has_run
    files = [server.data_directory / name for name in (_AUTO_CONF, *(f"{kind}.signal" for kind in _SIGNALS))]
    saved = {file.name: file.read_text(encoding="utf-8") if file.exists() else None for file in files}
    if not was_running and not signal:
        _check_target_has_signal(server, values, is_first_start=is_first_start)
    try:
        if was_running:
            _check_runs_as_requested(node, server, signal, values)
        else:
            _prepare_files(node, server, signal, values, is_first_start=is_first_start)
            _check_may_start_as_standby(node, server)
        server.start()
        _wait_for_role(node, server, deadline_s, read_new_log)
    except ClusterError as error:
        if not was_running and not server.running():
            for name, text in saved.items():
                if text is None:
                    server.remove_file(name)
                else:
                    server.write_file(name, text)
            if is_first_start:
                server.remove_file("postmaster.opts")  # see `has_run`
            _quote_fatal_message(error, read_new_log())
        error.log_tail = redact_passwords(error.log_tail, node._passwords.values())
        raise
    wait_for_membership(node, deadline_s, read_new_log)


def recover_from_killed_configure(node: Node, deadline_s: float) -> None:
    """Start a stopped server whose `configure` was killed. Undo that call's settings if they prevent the start."""
    server = get_embedded_server(node)
    file = server.data_directory / reconfiguration.ROLLBACK_FILE
    if not file.exists() or server.running():
        return
    names, old_auto_conf = json.loads(file.read_bytes())
    current, old = server.read_auto_conf(), parse_auto_conf(old_auto_conf)
    for values in (current, old):
        server.update_auto_conf({name: values.get(name) for name in names})
        try:
            server.start()
            node._wait_ready(deadline_s)
        except ClusterError:
            server.stop()
            continue
        if values is old:
            log.warning("%s did not start after an interrupted configure(); restored %s", node.name, ", ".join(names))
        file.unlink(missing_ok=True)
        return
    server.update_auto_conf({name: current.get(name) for name in names})  # the failure has another cause


def _check_arguments(
    node: Node, signal: str | None, settings: Mapping[str, reconfiguration.SettingValue]
) -> dict[str, str | None]:
    if not isinstance(settings, Mapping):
        raise BadInput(f"settings: a {type(settings).__name__} is not a dict, such as {{'work_mem': '64MB'}}")
    values, problems = reconfiguration.format_settings(settings)
    problems += startup_checks.find_settings_problems({name: value or "" for name, value in values.items()})
    if signal is not None and signal not in _SIGNALS:
        problems.append(f"signal: {signal!r} is not 'standby' or 'recovery'")
    elif signal == "recovery" and not node.is_standalone:
        problems.append(
            f"signal: recovery would make {node.name} a second primary; restore a base backup into a node from "
            "`cluster.add_node(NAME)`"
        )
    try:
        conninfo_to_dict(values.get("primary_conninfo") or "")
    except ProgrammingError:
        problems.append("settings: primary_conninfo is not a connection string, such as `node.conninfo('replication')`")
    if problems:
        raise BadInput(problems)
    return values


def _check_target_has_signal(server: EmbeddedServer, values: Mapping[str, str | None], *, is_first_start: bool) -> None:
    """Raise BadInput if PostgreSQL would ignore the recovery target in `values`. Warn about a stored target."""
    has_signal = any((server.data_directory / f"{kind}.signal").exists() for kind in _SIGNALS)
    if has_signal or not (server.is_standalone or server.starts_as_primary):
        return
    for name in _TARGETS:
        problem = f"PostgreSQL ignores {name} without recovery.signal or standby.signal"
        if values.get(name):
            advice = 'pass `signal="recovery"`'
            if not server.is_standalone:
                advice = f"restore a base backup into a node from `cluster.add_node(NAME)`, and {advice} there"
            raise BadInput(f"settings: {problem}", remedy=make_text_remedy(advice))
        if is_first_start and name not in values and server.read_auto_conf().get(name):
            log.warning("%s: %s", server.state.name, problem)


def _check_runs_as_requested(
    node: Node, server: EmbeddedServer, signal: str | None, values: Mapping[str, str | None]
) -> None:
    """Accept a repeated call for a running server. Raise ClusterError if the call asks for something else."""
    stored, wanted = server.read_auto_conf(), dict(values)
    if conninfo := wanted.get("primary_conninfo"):
        wanted["primary_conninfo"] = _adapt_conninfo(node, conninfo)
    differing = [name for name, value in wanted.items() if stored.get(name) != value]
    is_standby = (server.data_directory / "standby.signal").exists()
    if signal and is_standby != (signal == "standby"):
        differing.append(f"{signal}.signal")
    if differing:
        raise ClusterError(
            f"the server is already running, without the requested {', '.join(differing)}",
            node=node.name,
            remedy=make_text_remedy("call `node.stop()` first, or change a setting with `node.configure()`"),
        )


def _prepare_files(
    node: Node, server: EmbeddedServer, signal: str | None, values: Mapping[str, str | None], *, is_first_start: bool
) -> None:
    """Write the signal file, and write `values` to postgresql.auto.conf together with the changes that they need."""
    if signal:
        for kind in _SIGNALS:  # standby.signal would take precedence over recovery.signal
            server.remove_file(f"{kind}.signal")
        server.write_file(f"{signal}.signal", "")
    stored = server.read_auto_conf()
    changes: dict[str, str | None] = {}
    if any(values.get(name) for name in _TARGETS):  # PostgreSQL accepts only one recovery target
        changes |= dict.fromkeys(_TARGETS)
    if signal == "recovery" and "recovery_target_action" not in stored:
        # PostgreSQL's default is to pause. A server that pauses before the commit of a DROP TABLE keeps that table
        # locked, so the very query that the recovery was made for would hang.
        changes["recovery_target_action"] = "promote"
    conninfo = {**stored, **values}.get("primary_conninfo") or ""
    if is_first_start:
        changes |= _build_resets_of_inherited_settings(node, server, signal, stored, conninfo)
    changes |= values
    if conninfo and (is_first_start or "primary_conninfo" in values):
        changes["primary_conninfo"] = _adapt_conninfo(node, conninfo)
    server.update_auto_conf(changes)


def _build_resets_of_inherited_settings(
    node: Node, server: EmbeddedServer, signal: str | None, stored: Mapping[str, str], conninfo: str
) -> dict[str, str | None]:
    """Return the changes that a base backup needs before its first start. None resets a setting.

    A base backup includes the postgresql.auto.conf of its source, whose settings are `stored`.
    """
    changes: dict[str, str | None] = {}
    if stored.get("primary_slot_name") in _list_slot_names_of_other_nodes(node):  # the source may be a replica
        changes["primary_slot_name"] = None
    upstream = find_upstream_by_port(node, conninfo)
    if upstream is not None:
        inherited = stored.items() & get_embedded_server(upstream).read_auto_conf().items()
        if signal != "recovery":  # at the target of a restored upstream, its standby would promote itself
            changes |= {name: None for name, _ in inherited if name.startswith("recovery_target")}
    if not _will_stream_from_member(server, upstream):
        changes |= INDEPENDENT_SETTINGS
        changes |= {"archive_library": None, "synchronized_standby_slots": None}
    return changes


def _list_slot_names_of_other_nodes(node: Node) -> set[str | None]:
    """Return each other node's primary_slot_name, None if it has none, and its name, which labkit gives its slot."""
    others = [other for other in node._cluster_nodes if other.name != node.name]
    configured = {get_embedded_server(other).read_auto_conf().get("primary_slot_name") for other in others}
    return configured | {other.name for other in others}


def _will_stream_from_member(server: EmbeddedServer, upstream: Node | None) -> bool:
    if upstream is None or upstream.is_standalone:
        return False
    return (server.data_directory / "standby.signal").exists()


def _check_may_start_as_standby(node: Node, server: EmbeddedServer) -> None:
    """Raise ClusterError if a standalone node that has run as a primary would stream from the cluster."""
    if not node.is_standalone or not (server.data_directory / "standby.signal").exists():
        return
    is_own_state = server.has_run and not (server.data_directory / "backup_label").exists()
    if is_own_state and _PRIMARY_STATE.search(
        server.run_program("pg_controldata", f"--pgdata={server.data_directory}")
    ):
        server.write_file(topology.OWN_WAL_FILE, "")  # pg_control forgets this once the server runs as a standby
    if upstream := find_upstream_by_port(node, server.read_auto_conf().get("primary_conninfo", "")):
        topology.check_has_no_own_wal(node, upstream)


def find_upstream_by_port(node: Node, conninfo: str) -> Node | None:
    """Return the node of `node`'s cluster that a connection string points to, directly or through a relay."""
    with contextlib.suppress(ProgrammingError):
        keywords = conninfo_to_dict(conninfo)
        host = str(keywords.get("host") or keywords.get("hostaddr") or "localhost")
        local_nodes = node._cluster_nodes if host.startswith(("127.", "localhost", "/")) else ()
        by_port = (other for other in local_nodes if str(other.port) == keywords.get("port"))
        return topology.find_upstream(conninfo, node._cluster_nodes) or next(by_port, None)
    return None


def _adapt_conninfo(node: Node, conninfo: str) -> str:
    """Return a primary_conninfo with the node's own name, and with the address at which delays and partitions apply."""
    upstream = find_upstream_by_port(node, conninfo)
    if upstream is None:
        return conninfo
    keywords = conninfo_to_dict(conninfo)
    if (name := keywords.get("application_name", node.name)) not in [other.name for other in node._cluster_nodes]:
        log.warning("%s streams as %r, not %r: labkit identifies a replica by its name", node.name, node.name, name)
    if keywords.get("passfile") in [other._passfile for other in node._cluster_nodes]:
        keywords["passfile"] = node._passfile
    if keywords.get("password") == conninfo_to_dict(node.conninfo("replication"))["password"]:
        del keywords["password"]  # PostgreSQL logs primary_conninfo whenever it changes
        keywords["passfile"] = node._passfile
    host, port = upstream._replication_address
    keywords.pop("hostaddr", None)
    keywords.update(host=host, port=port, application_name=node.name)
    return make_conninfo("", **keywords)


def _wait_for_role(node: Node, server: EmbeddedServer, deadline_s: float, read_new_log: Callable[[], str]) -> None:
    """Wait until the server accepts connections and, with recovery.signal, has reached its recovery target."""
    is_recovery = (server.data_directory / "recovery.signal").exists()

    def is_ready() -> bool:
        if not server.running():
            if "shutdown at recovery target" in read_new_log():
                return True
            raise ClusterError("the server exited during startup", node=node.name, log_tail=server.log_tail())
        with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
            if not is_recovery:
                return True
            query = "SELECT CASE WHEN pg_is_in_recovery() THEN pg_get_wal_replay_pause_state() = 'paused' ELSE true END"
            if connection.execute(query).fetchone() != (True,):
                return False
            if tables := ", ".join(name for (name,) in connection.execute(_LOCKED_TABLES_QUERY)):
                log.warning("%s: queries on %s will wait for a lock until pg_wal_replay_resume()", node.name, tables)
            return True
        if failure := _LOGIN_FAILURE.search(read_new_log()):
            server.stop()
            remedy = make_text_remedy("remove the node, and add it with `initdb=True` to get labkit's roles")
            raise ClusterError(f"labkit cannot log in: {failure[1]}", node=node.name, remedy=remedy)
        return False

    wait_until(is_ready, deadline_s, "the recovery target" if is_recovery else "the server to accept connections", node)


def _quote_fatal_message(error: ClusterError, new_log: str) -> None:
    """Add the server's first FATAL message to the reason of a failed start."""
    if error.remedies:
        return
    if config_files.explain_startup_error(error) and "recovery" not in error.reason:
        error.remedies = ()
    elif fatal := _FATAL.search(new_log or error.log_tail):
        message = re.sub(r"\n.*(?:DETAIL|HINT): +", ": ", fatal[1]).removesuffix(".")
        error.reason, error.remedies = f"the server did not start: {message}", ()
        if "before configured recovery target" in message:
            advice = (
                "check restore_command, and that the archive has WAL beyond the target (`cluster.wait_for_archive()`)"
            )
            error.remedies = (make_text_remedy(advice),)
        elif "before consistent recovery point" in message:
            advice = "recovery cannot go back: choose a later target, or restore an earlier base backup into a new node"
            error.remedies = (make_text_remedy(advice),)


def wait_for_membership(node: Node, deadline_s: float, read_new_log: Callable[[], str] = str) -> None:
    """If a standalone standby points to a reachable member, wait until it streams. Raises ClusterError."""
    server = get_embedded_server(node)
    if not node.is_standalone or not server.running() or not (server.data_directory / "standby.signal").exists():
        return
    upstream = find_upstream_by_port(node, server.read_auto_conf().get("primary_conninfo", ""))
    if upstream is None or upstream.is_standalone or upstream.is_frozen() or query_role_or_none(upstream) is None:
        return

    def has_joined() -> bool:
        if join_if_streaming(node):
            return True
        if failure := _STREAMING_FAILURE.search(read_new_log()):
            remedy = make_text_remedy("correct the cause, or change its settings with `node.configure()`")
            reason = f"the server runs, but cannot stream from {upstream.name}: {failure[1]}"
            raise ClusterError(reason, node=node.name, remedy=remedy)
        return False

    try:
        with explain_password_on_timeout(node, upstream):
            wait_until(has_joined, deadline_s, f"WAL streaming from {upstream.name}", node)
    except WaitTimeout as error:
        error.log_tail = redact_passwords(error.log_tail, node._passwords.values())
        raise


def join_if_streaming(node: Node) -> bool:
    """Make a standalone node a member if it streams from a member; return whether it is a member now."""
    server = get_embedded_server(node)
    if not node.is_standalone or not (server.data_directory / "standby.signal").exists() or node.is_frozen():
        return not node.is_standalone
    with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
        conninfo = sql.read_settings(connection, ["primary_conninfo"])["primary_conninfo"]
        upstream = find_upstream_by_port(node, conninfo)
        if upstream is None or upstream.is_standalone or not sql.has_wal_receiver(connection):
            return False
        changes = {}
        if conninfo_to_dict(adapted := _adapt_conninfo(node, conninfo)) != conninfo_to_dict(conninfo):
            changes["primary_conninfo"] = adapted
        with upstream._own_session(connect_timeout=2) as source:
            # Query the upstream too: a WAL receiver reports `streaming` even before the upstream has accepted its slot.
            query = "SELECT FROM pg_stat_replication WHERE application_name = %s AND state IN ('catchup', 'streaming')"
            if not source.execute(query, (conninfo_to_dict(conninfo).get("application_name", node.name),)).rowcount:
                return False
            # A failover reads these settings on the replicas, and the values in a base backup may be outdated.
            names = ["synchronous_standby_names", "synchronous_commit"]
            current = sql.read_settings(source, names)
            if current[names[0]] or sql.read_settings(connection, names)[names[0]]:
                changes |= current
            if changes:
                sql.alter_system_and_reload(connection, changes)
            server.record_membership()
            node._wait_following(upstream, connection, source=source)
    return not node.is_standalone
