"""`Node.configure`: changes a server's settings with ALTER SYSTEM, either all of them or none.

ALTER SYSTEM takes one setting at a time and cannot run in a transaction. A failed change is therefore undone by
restoring postgresql.auto.conf.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import difflib
import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import psycopg

from labkit._internal.number_formatting import join_with_and
from labkit._internal.remedies import make_text_remedy
from labkit._internal.sync_replication_setting import list_standby_names
from labkit.clusters import sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.logs import node_log
from labkit.clusters.operation_events import announce_operation
from labkit.clusters.replication import replay_blockers
from labkit.clusters.system import conf_files
from labkit.clusters.waiting import becomes_true_within
from labkit.errors import BadInput, ClusterError

if TYPE_CHECKING:
    from labkit.clusters.node import Node

SettingValue = str | float | Sequence[str] | dt.timedelta | None

PER_NODE_SETTINGS = (
    "port",
    "listen_addresses",
    "unix_socket_directories",
    "cluster_name",
    "config_file",
    "hba_file",
    "data_directory",
)
"""Settings that labkit chooses for each node, mostly on its command line. A user cannot set them."""

_AUTO_CONF = "postgresql.auto.conf"
_MAX_AUTO_CONF_BYTES = 2**20
ROLLBACK_FILE = "../auto_conf_rollback.json"  # outside the data directory, so that no base backup includes it
_RECONNECT_S = 10.0
_PARAMETER_CHANGE_REPLAY_S = 10.0
# An unknown name or a syntax error makes a reload ignore every change. An invalid value affects only its own setting.
_FILE_ERRORS_QUERY = """
SELECT concat_ws(': ', sourcefile || ', line ' || sourceline, error, name) FROM pg_file_settings
WHERE error = 'unrecognized configuration parameter' OR (name IS NULL AND sourcefile IS NOT NULL)"""
_SESSION_DEFAULTS_QUERY = """
SELECT name, CASE WHEN setrole = 0 THEN 'DATABASE ' || current_database() ELSE 'ROLE ' || setrole::regrole END
FROM pg_db_role_setting, pg_catalog.unnest(setconfig) AS entry, lower(split_part(entry, '=', 1)) AS name
WHERE name = ANY(%s) AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))"""


class DataReplaced(ClusterError):
    """A container's entrypoint has replaced the data directory during a start, so there are no settings to restore."""


def configure_node(node: Node, settings: Mapping[str, SettingValue], *, restart: bool) -> list[str]:
    """Apply all `settings` to `node`, or none of them. Return the warnings for the user.

    Raises BadInput if `settings` is not a mapping, and otherwise ClusterError with every problem found.
    """
    if not isinstance(settings, Mapping):
        raise BadInput(f"settings: a {type(settings).__name__} is not a dict, such as {{'work_mem': '64MB'}}")
    values, problems = format_settings(settings)
    # Show only single-word values: a longer one, such as a connection string, may hold a password.
    shown = {name: value if re.fullmatch(r"[\w.]+", value or "") else None for name, value in values.items()}
    with (
        announce_operation(node, "configure", node.name, **shown),
        _save_rollback_file(node, values),
    ):
        with node.session() as connection:  # not pinned: a value may name one of the user's objects
            query = "SELECT coalesce(pg_read_file(%s, 0, %s, true), '')"
            ((old_auto_conf,),) = connection.execute(query, (_AUTO_CONF, _MAX_AUTO_CONF_BYTES))
            is_reloaded = False
            try:
                _raise_problems(problems + _write_settings(connection, values))
                _check_configuration_files(connection)
                warnings = _check_replica_requirements(node, connection, values, restart=restart)
                warnings += _warn_about_session_defaults(connection, values)
                warnings += _warn_about_unknown_standbys(node, connection, values.get("synchronous_standby_names"))
                if not restart and (pending := sql.list_pending_restart_settings(connection, values)):
                    problem = f"a change of {', '.join(pending)} takes effect only after a restart"
                    warnings.insert(0, f"{node.name}: {problem}; pass restart=True")
                replicas = sql.list_streaming_replicas(connection, 0) if restart else set()
                is_reloaded = True
                sql.reload_configuration(connection)
                if values.get("session_preload_libraries") or values.get("local_preload_libraries"):
                    node.connect().close()  # A library that cannot be loaded makes every new session fail.
            except BaseException:
                _restore_auto_conf(node, old_auto_conf)
                if is_reloaded:
                    with contextlib.suppress(psycopg.Error):
                        sql.reload_configuration(connection)
                raise
        if restart:
            warnings += _restart_or_roll_back(node, old_auto_conf, replicas)
    return warnings


def format_settings(settings: Mapping[str, SettingValue]) -> tuple[dict[str, str | None], list[str]]:
    """Return the settings with lower-case names and PostgreSQL's spelling of each value, and the problems found."""
    values: dict[str, str | None] = {}
    problems = []
    for given_name, value in settings.items():
        if (name := str(given_name).strip().lower()) in values:
            problems.append(f"{name} is given twice")
        elif isinstance(value, Mapping | set | frozenset | bytes):
            problems.append(f"{name} cannot be set to a {type(value).__name__}: pass a string, a number or a list")
        else:
            values[name] = None if value is None else _format_value(value)
    return values, problems


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, dt.timedelta):
        return f"{value / dt.timedelta(milliseconds=1):.3f}ms"
    if isinstance(value, list | tuple):
        return ", ".join(f'"{item}"' if "," in item and '"' not in item else item for item in map(str, value))
    return str(value)


def _write_settings(connection: sql.Connection, values: Mapping[str, str | None]) -> list[str]:
    """Run ALTER SYSTEM for each setting that can take effect. Return the problem with each of the others."""
    problems = []
    for name, value in values.items():
        if problem := _explain_why_ineffective(connection, name, value):
            problems.append(problem)
            continue
        try:
            sql.alter_system(connection, name, value)
        except ClusterError as error:
            if connection.closed:
                raise
            problems.append(error.reason)
    return problems


def _explain_why_ineffective(connection: sql.Connection, name: str, value: str | None) -> str | None:
    """Return why a setting cannot take effect, in the cases that ALTER SYSTEM accepts or explains poorly."""
    query = "SELECT current_setting(%s, true), (SELECT source FROM pg_settings WHERE lower(name) = %s)"
    ((current, source),) = connection.execute(query, (name, name))
    if current is None and "." not in name:  # A name with a dot may belong to a library that is not loaded yet.
        in_files = connection.execute("SELECT FROM pg_file_settings WHERE lower(name) = %s", (name,)).rowcount
        if value is None and in_files:
            return None
        known = [row[0] for row in connection.execute("SELECT lower(name) FROM pg_settings")]
        similar = difflib.get_close_matches(name, known, n=1, cutoff=0.8)
        return f"{name} is not a setting of this server" + (f" (did you mean {similar[0]}?)" if similar else "")
    if value is None or value == current:
        return None
    if name in PER_NODE_SETTINGS:
        return f"{name} cannot be set: labkit chooses it for each node, so leave it out"
    if (
        name == "hot_standby"
        and value.lower() in ("off", "false", "no", "0")
        and sql.read_role(connection) == "replica"
    ):
        return "hot_standby cannot be off: the replica would accept no connections"
    if source == "command line":
        return f"{name} cannot be set: the server's command line overrides it with {current!r}"
    return None


def _raise_problems(problems: Sequence[str]) -> None:
    if len(problems) == 1:
        raise ClusterError(f"{problems[0]}; nothing was changed")
    if problems:
        listing = "".join(f"\n  - {problem}" for problem in problems)
        raise ClusterError(f"{len(problems)} problems in the settings; nothing was changed:{listing}")


def _check_configuration_files(connection: sql.Connection) -> None:
    """Raise ClusterError if pg_file_settings shows an error that makes the server ignore a reload."""
    errors = connection.execute(_FILE_ERRORS_QUERY)
    _raise_problems([f"the server applies no change until this error is corrected: {error}" for (error,) in errors])


def _warn_about_session_defaults(connection: sql.Connection, values: Mapping[str, str | None]) -> list[str]:
    names = [name for name, value in values.items() if value is not None]
    return [
        f"ALTER {owner} SET {name} overrides the server's value of {name} in the sessions that it applies to"
        for name, owner in connection.execute(_SESSION_DEFAULTS_QUERY, (names,))
    ]


def _warn_about_unknown_standbys(node: Node, connection: sql.Connection, standby_names: str | None) -> list[str]:
    names = {name.lower() for name in list_standby_names(standby_names or "")}
    if not names:
        return []
    known = {other._application_name or other.name for other in node._cluster_nodes}
    known |= sql.list_streaming_replicas(connection, 0)
    if names & {"*", *map(str.lower, known)}:
        return []
    problem = f"synchronous commits will wait for {join_with_and(sorted(names))}"
    return [f"{node.name}: {problem}, but the nodes are called {join_with_and(sorted(known))}"]


def _check_replica_requirements(
    node: Node, connection: sql.Connection, values: Mapping[str, str | None], *, restart: bool
) -> list[str]:
    """Return a warning for each replica that the written settings will pause, or prevent from starting.

    Raises ClusterError if `node` is such a replica and is to be restarted now.
    """
    warnings = []
    changed = values.keys() & replay_blockers.REQUIRED_SETTING_NAMES
    sets_target = any(values.get(name) for name in replay_blockers.RECOVERY_TARGET_SETTINGS)
    if not changed and not sets_target:
        return []
    control = _get_file_access(node)
    new_values = {name: int(control.read_setting(name)) for name in sorted(changed)}
    if sql.read_role(connection) == "primary":
        return _warn_about_lower_replicas(node, new_values, restart=restart)
    if sets_target and control.read_setting("recovery_target_action") == "pause":
        warnings.append(f"{node.name}: its WAL replay will pause at the recovery target (recovery_target_action)")
    if too_low := _find_settings_below_primary(node, new_values):
        needed = join_with_and(f"{name} = {value}" for name, value in too_low.items())
        error = ClusterError(
            f"a replica does not start with less than its primary's {needed}",
            node=node.name,
            remedy=make_text_remedy("lower the value on the primary first, and restart the primary"),
        )
        if restart:
            error.reason += "; nothing was changed"
            raise error
        warnings.append(str(error))
    return warnings


def _find_settings_below_primary(replica: Node, new_values: Mapping[str, int]) -> dict[str, int]:
    """Return the primary's value of each setting that `new_values` would make too low on `replica`."""
    if not (primary_values := _read_primary_requirements(replica)):
        return _select_higher(replay_blockers.read_required_settings(replica.control), new_values)
    return _select_higher(primary_values, new_values) or _wait_for_lower_pg_control(replica, new_values)


def _select_higher(required: Mapping[str, int], values: Mapping[str, int]) -> dict[str, int]:
    return {name: required[name] for name, value in values.items() if value < required.get(name, 0)}


def _read_primary_requirements(replica: Node) -> dict[str, int]:
    """Return the primary's values of the settings that a replica must match; empty if no primary responds."""
    for other in _list_other_nodes(replica):
        with contextlib.suppress(ClusterError), other._own_session(connect_timeout=2) as connection:
            if sql.read_role(connection) == "primary":
                current = sql.read_settings_fast(connection, replay_blockers.REQUIRED_SETTING_NAMES)
                return {name: int(value) for name, value in current.items()}
    return {}


def _wait_for_lower_pg_control(replica: Node, values: Mapping[str, int]) -> dict[str, int]:
    """Wait until the replica has replayed the primary's change to `values`. Return what pg_control still requires."""

    def find_higher() -> dict[str, int]:
        return _select_higher(replay_blockers.read_required_settings(replica.control), values)

    becomes_true_within(lambda: not find_higher(), _PARAMETER_CHANGE_REPLAY_S)
    return find_higher()


def _warn_about_lower_replicas(primary: Node, new_values: Mapping[str, int], *, restart: bool) -> list[str]:
    warnings = []
    for other in _list_other_nodes(primary) if new_values else ():
        with contextlib.suppress(ClusterError), other._own_session(connect_timeout=2) as connection:
            if too_low := replay_blockers.find_settings_below_required(new_values, connection):
                reason = replay_blockers.describe_replay_pause(too_low, yet=restart)
                call = f"cluster.node({other.name!r}).configure({too_low}, restart=True)"
                remedy = make_text_remedy(f"`{call}` lets it replay")
                warnings.append(str(ClusterError(reason, node=other.name, remedy=remedy)))
    return warnings


def start_replica_after_lowered_settings(replica: Node, deadline_s: float) -> bool:
    """Start a replica that failed to start because a setting such as max_connections was lowered on all nodes.

    Its pg_control still has the primary's earlier value. So it first runs with that value, until it has replayed the
    WAL record of the change. Return False, and change nothing, if the failure has another cause. Raises ClusterError.
    """
    control = _get_file_access(replica)
    if "insufficient parameter settings" not in node_log.read_raw_tail(replica):
        return False
    required = replay_blockers.read_required_settings(replica.control)
    own = {name: int(control.read_setting(name)) for name in required}
    too_low = {name: value for name, value in required.items() if own[name] < value}
    primary_values = _read_primary_requirements(replica)
    if not too_low or not primary_values or _select_higher(primary_values, own):
        return False
    auto_conf = control.read_file(_AUTO_CONF, 0, _MAX_AUTO_CONF_BYTES).decode()
    try:
        control.write_file(_AUTO_CONF, f"{auto_conf}\n{conf_files.render_settings(too_low)}")
        replica.control.start()
        replica._wait_ready(deadline_s)
    finally:
        control.write_file(_AUTO_CONF, auto_conf)
    if not _wait_for_lower_pg_control(replica, own):  # a delayed replica keeps the earlier values for now
        replica.control.stop()
        replica.control.start()
        replica._wait_ready(deadline_s)
    return True


def _list_other_nodes(node: Node) -> list[Node]:
    return [other for other in node._cluster_nodes if other.name != node.name]


@contextlib.contextmanager
def _save_rollback_file(node: Node, names: Collection[str]) -> Iterator[None]:
    """Keep an embedded server's ALTER SYSTEM values of `names` on disk during the with-block, in case of a kill."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(ClusterError):  # only embedded servers have a local data directory
            if node.data_directory:
                control = _get_file_access(node)
                auto_conf = control.read_file(_AUTO_CONF, 0, _MAX_AUTO_CONF_BYTES).decode(errors="replace")
                control.write_file(ROLLBACK_FILE, json.dumps([list(names), auto_conf]))
                stack.callback(control.remove_file, ROLLBACK_FILE)
        yield


def _restart_or_roll_back(node: Node, old_auto_conf: str, replicas: Collection[str]) -> list[str]:
    """Restart the server, and wait for `replicas` to reconnect. Return a warning for those that do not.

    After a failure or an interrupt, start the server with `old_auto_conf` before the exception propagates.
    """
    try:
        node.stop()
        node.start()
    except DataReplaced:
        raise
    except BaseException as error:
        _restore_auto_conf(node, old_auto_conf)
        node.stop()  # The server may still be stopping or starting, or may run but reject connections.
        node.start()
        outcome = "the server is running with its earlier settings again"
        if isinstance(error, ClusterError):
            error.reason += f"; {outcome}"
        else:
            error.add_note(f"{node.name}: {outcome}")
        _wait_for_reconnection(node, replicas)
        raise
    if missing := _wait_for_reconnection(node, replicas):
        return [f"{node.name}: {join_with_and(missing)} did not reconnect within {_RECONNECT_S:g} s of the restart"]
    return []


def _wait_for_reconnection(node: Node, replicas: Collection[str]) -> list[str]:
    """Wait until `replicas` stream from `node` again. Return those that still do not at the deadline."""
    with contextlib.suppress(ClusterError), node._own_session() as connection:

        def list_missing() -> list[str]:
            return sorted(set(replicas) - sql.list_streaming_replicas(connection, 0))

        becomes_true_within(lambda: not list_missing(), _RECONNECT_S)
        return list_missing()
    return []


def _restore_auto_conf(node: Node, text: str) -> None:
    # Do not rewrite an unchanged file: if ALTER SYSTEM failed because the disk is full, so would this write.
    control = _get_file_access(node)
    if control.read_file(_AUTO_CONF, 0, _MAX_AUTO_CONF_BYTES) != text.encode():
        control.write_file(_AUTO_CONF, text)


def _get_file_access(node: Node) -> SupportsOfflineFileAccess:
    assert isinstance(node.control, SupportsOfflineFileAccess)  # An attached node refuses `configure`.
    return node.control
