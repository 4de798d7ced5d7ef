"""One PostgreSQL server: its addresses, connections and operations. Roles and LSNs are queried, never cached."""

from __future__ import annotations

import contextlib
import numbers
import os
import time
import warnings
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.faults import NODE_FAULTS
from labkit._internal.numpy_values import unwrap_numpy
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters import fault_injection, sql
from labkit.clusters.capabilities import MIN_CPUS, CpuLimitable, Killable, NodeControl
from labkit.clusters.logs.node_log import tabulate_log
from labkit.clusters.operation_events import announce_operation, mark_effect
from labkit.clusters.queries import connection_reuse, slow_logins
from labkit.clusters.queries.query_parameters import NumpyCursor
from labkit.clusters.queries.recovery_conflicts import RetryingCursor
from labkit.clusters.queries.tablespaces import TablespaceRefusingCursor
from labkit.clusters.replication import disconnection, promotion, replay_blockers, topology
from labkit.clusters.replication.replication_password import explain_password_on_timeout
from labkit.clusters.replication.streaming_check import StreamingCheck
from labkit.clusters.replication.topology import find_upstream
from labkit.clusters.settings import reconfiguration
from labkit.clusters.sql import Connection, Role, WalPosition
from labkit.clusters.url import Url
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, Declined

if TYPE_CHECKING:
    import pandas as pd

User = Literal["app", "admin", "replication"]


ROLE_NAMES: Mapping[User, str] = {"app": "labkit_app", "admin": "labkit_admin", "replication": "labkit_replication"}


DATABASE = "labkit"
SCRAM = "scram-sha-256"
_CONNECT_TIMEOUT_S = 5
_JOIN_DEADLINE_S = 30.0
# Wait this long before checking why a replica is not streaming. Most start sooner, and the check competes for CPU.
_DIAGNOSE_AFTER_S = 0.1
_LABKIT_CONNECTION_OPTIONS = ("application_name", "connect_timeout")


class Node:
    """One server of a cluster, such as `cluster.primary()` or `cluster.node("pg2")`.

    Attributes:
        name: pg1, pg2 and so on; it does not change with the role.
        host, port: the address that clients connect to. `url` has the same address plus the credentials.
    """

    _honours_pgservice = False
    _has_ha_manager = False

    def __init__(
        self,
        name: str,
        host: str,
        port: int,
        control: NodeControl,
        passwords: Mapping[str, str],
        connection_options: Mapping[str, str] | None = None,
        peer: tuple[str, int] | None = None,
        passfile: str | None = None,
        socket: str | None = None,
    ) -> None:
        self.name, self.host, self.port, self.control = name, host, port, control
        self._direct_peer = peer or (host, port)
        self._relay: Callable[[], tuple[str, int] | None] | None = None
        """A function that returns the address of the fault-injecting TCP relay in front of this node, if any."""
        self._socket = {self._direct_peer: (socket, port)} if socket else {}
        self._passfile = passfile
        """The path of the server's passfile for replication. If None, the password goes into primary_conninfo."""
        self._passwords = passwords
        self._options = dict(connection_options or {})
        self._application_name: str | None = name
        """This node's application_name in the primary's pg_stat_replication; None if several nodes share it."""
        self._cluster_nodes: Sequence[Node] = ()
        """All nodes of this node's cluster, itself included."""

    def __repr__(self) -> str:
        return f"Node({self.name!r}, {self.host!r}, {self.port})"

    @property
    def _identity(self) -> Hashable:
        """A value that is equal for all Node objects of one server."""
        return self.host, self.port

    @property
    def is_standalone(self) -> bool:
        """Whether this is an added node that has never streamed from the cluster, such as a subscriber."""
        return getattr(self.control, "is_standalone", False)

    def _read_undo_time(self) -> float:
        """Return the Unix time of the last `undo_failover` of this node's cluster; 0 if there was none."""
        return 0.0

    def _describe_psql_command(self) -> str:
        """Return the shell command that opens psql on this node."""
        return f"labkit psql {self.name}"

    def _check_not_removed(self) -> None:
        """Raise ClusterError for a removed node: its port and its folder may belong to another server by now."""
        if getattr(self.control, "is_removed", False) is True:
            remedy = make_text_remedy(f"`cluster.add_node({self.name!r})` returns a new node of that name")
            raise ClusterError("this node has been removed from its cluster", node=self.name, remedy=remedy)

    @property
    def data_directory(self) -> Path:
        """The data directory of an embedded server. Raises ClusterError for another provider's node."""
        from labkit.clusters.providers.embedded.server import require_embedded_server

        return require_embedded_server(self, "data_directory").data_directory

    @property
    def _peer(self) -> tuple[str, int]:
        """The host and port at which the other nodes reach this one."""
        return (self._relay() if self._relay else None) or self._direct_peer

    @_peer.setter
    def _peer(self, address: tuple[str, int]) -> None:
        self._direct_peer = address

    @property
    def _replication_address(self) -> tuple[str, int]:
        """The host and port that replicas, pg_basebackup and pg_rewind use to connect to this node.

        This is normally `_peer`. Before PostgreSQL 16, the host is the folder of the server's Unix socket instead, to
        protect the password. If the server dies, another user can listen on its TCP port, and an older libpq would send
        that user the password. No other user can listen on the socket. If `_peer` is a TCP relay, as under an HA
        manager, the relay is used in every version.
        """
        return self._socket.get(self._peer, self._peer)

    @property
    def _addresses(self) -> set[tuple[str, int]]:
        """Every host and port that a replica's primary_conninfo may use for this node."""
        return {self._peer, self._replication_address}

    def _list_client_addresses(self) -> list[str]:
        """Return the values of client_addr that identify this node in pg_stat_replication; empty if none does."""
        return []

    @property
    def url(self) -> Url:
        """The application's URL for this server, whichever role it has: for psycopg, asyncpg, SQLAlchemy, Django."""
        return self.url_for("app")

    def url_for(self, user: User) -> Url:
        """Return the URL for `user`, without labkit's own connection options. The user `admin` is a superuser."""
        keywords = conninfo_to_dict(self.conninfo(user))
        omitted = (*_LABKIT_CONNECTION_OPTIONS, *self._options)
        return Url.from_libpq_keywords({name: value for name, value in keywords.items() if name not in omitted})

    def sql(self, query: str, params: Sequence[Any] | Mapping[str, Any] | None = None) -> pd.DataFrame | Any:
        """Run SQL as the administrator, in autocommit mode; return the last result set as a DataFrame, or else None.

            node.sql("SELECT city, count(*) FROM users WHERE first_name = %s GROUP BY city", ["Anna"])

        `params` fill the placeholders `%s` or `%(name)s`, as in psycopg. Without them, `query` may hold several
        statements. They run as one transaction, unless one of them cannot, such as ALTER SYSTEM; then they run one by
        one, up to the first error.

        Every call is a new session; for a lasting one, use `connect()`. Raises BadInput, and runs nothing, if `query`
        leaves a transaction open, only changes its session (as SET and CREATE TEMP TABLE do), or has nothing but SHOW
        or current_setting after the first SET of a setting. The same holds if it deletes rows, and leaves behind a
        temporary table that it has filled and that no writing statement reads.

        `params` may hold NumPy integers, and `query` may be the output of `pg_dump -s`. Notices and warnings are
        printed to stderr. Integers with a NULL have the dtype `Int64`; docs/python.md#sql lists other types. Raises
        ClusterError with the server's message.
        """
        from labkit.clusters.queries.query_results import query_to_frame  # imported late, because it loads pandas

        with contextlib.closing(self.connect()) as connection:
            return query_to_frame(connection, query, params, self.name, self._describe_psql_command)

    def insert(self, table: str, rows: pd.DataFrame) -> None:
        """Load a DataFrame into an existing table with COPY, either all rows or none: `node.insert("users", people)`.

        Columns are matched by name, as is a named index; the table's other columns get their defaults. None, NaN, NaT
        and NA become NULL. A dict becomes JSON, and a list becomes an array or JSON. `table` may include a schema.
        Bytes are decoded as UTF-8, except for bytea. A whole float fits an integer column, and a column without a time
        zone gets the local time. As in an INSERT, a type such as numeric(8, 2) or date keeps only its own precision.

        The name of a column or index may differ in letter case or surrounding spaces, if it matches only one column.
        In a frame of several columns, rows without any value are skipped, with a notice. The sequence of a serial or
        identity column advances past the inserted values.

        The server reads a column of dates given as text day first, month first and, for dates such as 24-03-05, year
        first. If several readings work and differ, dotted dates such as 05.03.1990 are day first, and a DateStyle that
        you have set decides other dates, such as 05/03/1990. Otherwise the column is refused, as is a two-digit year in
        the future, such as 17.11.65. The message gives the call of `pd.to_datetime` that converts the column.

        If you interrupt the wait for a synchronous replica, the rows are already stored, and a warning says so.

        Raises BadInput for an unknown column, an index that holds text and names no column, an unclear date, a float
        that has lost digits (from 2**53, unless the column is a float or JSON) or a value that cannot be sent, and
        ClusterError if the server rejects a value. The message names the row and the column.
        """
        from labkit.clusters.queries.bulk_insert import insert_frame  # imported late, because it loads pandas

        with contextlib.closing(self.connect()) as connection:
            insert_frame(connection, table, rows, self.name)

    @property
    def _cursor_class(self) -> type[NumpyCursor]:
        """The cursor for the user's SQL."""
        from labkit.clusters.providers.embedded.server import EmbeddedServer

        return TablespaceRefusingCursor if isinstance(self.control, EmbeddedServer) else NumpyCursor

    def log(self, pattern: str | None = None) -> pd.DataFrame:
        """Return the entries of the server's log that match a regular expression: `node.log("checkpoint")`.

        The columns are time (as logged, in log_timezone), node, level and message. A message includes its DETAIL,
        HINT, CONTEXT and STATEMENT lines; `pattern` searches these and the level. Passwords are masked, and routine
        replication commands are left out. The server may be down. Raises ClusterError for an attached server.
        """
        self._check_not_removed()
        return tabulate_log(self, pattern)

    def inject(self, fault: str) -> None:
        """Inject a fault by name, until `heal(fault)`: `node.inject("postmaster")`.

        Only this node is affected: "switchover" stops it cleanly, and promotes no replica.
        Raises BadInput, which lists the names, if the fault is unknown or the provider lacks it, and ClusterError.
        """
        fault_injection.check_fault_supported(self, fault)
        self._inject(fault)

    def _inject(self, fault: str) -> None:
        self._check_not_removed()
        with announce_operation(self, NODE_FAULTS[fault].operation or fault, self.name):
            fault_injection.inject_unchecked(self, fault)

    def heal(self, fault: str) -> None:
        """Undo `inject(fault)`. After a failover, use `cluster.rejoin(node)` instead. Raises BadInput, ClusterError."""
        fault_injection.check_fault_supported(self, fault)
        self._check_not_removed()
        with announce_operation(self, NODE_FAULTS[fault].heal, self.name):
            fault_injection.heal_fault(self, fault)
            self._drop_unused_slots()

    @connection_reuse.reuse_connections()
    def _drop_unused_slots(self) -> None:
        topology.drop_abandoned_slots([self], self._cluster_nodes)
        disconnection.release_held_slots([self], self._cluster_nodes)

    def kill(self) -> None:
        """Crash the server, with SIGKILL to all its processes: `cluster.primary().kill()`.

        `start()` brings it back. Raises ClusterError if the server is not running.
        """
        self._inject("kill")

    def stop(self) -> None:
        """Shut the server down cleanly, which disconnects its clients: `node.stop()`. Raises WaitTimeout."""
        self._inject("switchover")

    def start(
        self,
        deadline_s: float = 60.0,
        *,
        signal: Literal["standby", "recovery"] | None = None,
        settings: Mapping[str, reconfiguration.SettingValue] | None = None,
    ) -> None:
        """Start the server in its previous role, and wait up to `deadline_s` until it is ready: `node.start()`.

            node.start(signal="recovery", settings={"restore_command": "cp …/%f %p", "recovery_target_lsn": lsn})

        `signal` creates standby.signal or recovery.signal, and `settings` go into postgresql.auto.conf; both need an
        embedded server, and are undone if it does not start. An added node is ready once it streams from the cluster,
        or has reached its recovery target. There it becomes writable, unless `settings` has a recovery_target_action.

        For an old primary after a failover, use `cluster.rejoin(node)` instead. Raises BadInput, and ClusterError with
        the server's message.
        """
        from labkit.clusters.providers.embedded import manual_start

        _check_deadline(deadline_s)
        self._check_not_removed()
        with announce_operation(self, "start", self.name):
            if self.is_standalone or signal is not None or settings is not None:
                manual_start.start_node(self, deadline_s, signal, settings)
            else:
                self.control.start()
                self._wait_ready(deadline_s)
            self._drop_unused_slots()

    def run(self, program: str, *arguments: str | float | os.PathLike[str], deadline_s: float = 600.0) -> str:
        """Run one of PostgreSQL's programs as the servers' user, and return its standard output.

            node.run("pg_basebackup", "-d", cluster.primary().conninfo("replication"), "-D", node.data_directory, "-R")
            node.run("pg_controldata")

        The program's default data directory and connection are this node's. A password in a connection string or URL
        is moved to a passfile. Needs an embedded server. Raises ClusterError with the program's message if it fails,
        and WaitTimeout, after stopping it, at `deadline_s`.
        """
        from labkit.clusters.providers.embedded import programs

        _check_deadline(deadline_s)
        self._check_not_removed()
        return programs.run_program(self, program, arguments, deadline_s)

    def freeze(self) -> None:
        """Make the server hang, with its connections open: `node.freeze(); time.sleep(2); node.resume()`.

        Raises ClusterError if the server is not running.
        """
        self._inject("pause")

    def resume(self) -> None:
        """Resume a frozen server. Raises ClusterError if the server is not running."""
        self._check_not_removed()
        with announce_operation(self, "resume", self.name):
            self.control.resume()
            self._drop_unused_slots()

    def is_frozen(self) -> bool:
        """Return whether the server's processes are suspended, as after `freeze`."""
        return isinstance(self.control, Killable) and self.control.is_paused()

    def limit_cpu(self, cpus: float | None) -> None:
        """Limit the server to a number of CPUs; None lifts the limit.

            node.limit_cpu(0.25)

        A container that was created without `cpus` gets a CPU quota. Docker then refuses `docker update --cpus` for it;
        use `--cpu-quota` instead, in microseconds per period of 100 ms, where -1 means no limit.

        The limit of an embedded server needs Linux, and ends with this Python process. Raises BadInput unless `cpus` is
        a number of at least 0.01, and ClusterError for an attached server, or for more CPUs than its machine has.
        """
        if cpus is not None and (isinstance(cpus, bool) or not isinstance(cpus, numbers.Real) or not cpus >= MIN_CPUS):
            raise BadInput(f"cpus: {cpus!r} is not a number of CPUs ({MIN_CPUS} or more); None removes the limit")
        if not isinstance(self.control, CpuLimitable):
            raise ClusterError("labkit does not limit the CPU of an attached server", node=self.name)
        self._check_not_removed()
        arguments: dict[str, str] = {"cpus": f"{cpus:g}"} if cpus else {}
        with announce_operation(self, "limit" if cpus else "lift", self.name, **arguments):
            self.control.set_cpu_limit(unwrap_numpy(cpus))
            mark_effect()

    def _own_conninfo(self, user: User = "admin", **options: str | int) -> str:
        """Return the connection string that labkit itself connects with: `conninfo()` plus two safeguards.

        First, it requires SCRAM, so that a process which has taken a dead server's port gets no password. Second, it
        overrides the PG* environment variables. The exception is PGOPTIONS, which still applies to `app`, the database
        user of load tests.
        """
        own_options = {"require_auth": SCRAM, "application_name": "labkit"} | options
        conninfo, defaults = self.conninfo(user, **own_options), sql.build_pg_env_overrides()
        if _resolve_role_name(user) == ROLE_NAMES["app"]:
            defaults.pop("options", None)
        return make_conninfo("", **defaults | conninfo_to_dict(conninfo))

    def conninfo(self, user: User = "admin", **options: str | int) -> str:
        """Return a connection string for `user`, with its password, valid for any libpq. `options` add keywords.

        `user` is app, admin or replication, or the name of its role, such as labkit_app. Raises BadInput for any other.
        """
        self._check_not_removed()
        role_name = _resolve_role_name(user)
        keywords: dict[str, Any] = {
            "host": self.host,
            "port": self.port,
            "dbname": DATABASE,
            "user": role_name,
            "password": self._passwords[role_name],
            "connect_timeout": _CONNECT_TIMEOUT_S,
        }
        if role_name == ROLE_NAMES["app"]:  # for the other roles, it would replace a subscription's or replica's name
            keywords["application_name"] = "labkit"
        return make_conninfo(**{**keywords, **self._options, **options})

    def connect(self, user: User = "admin", **kwargs: Any) -> Connection:
        """Open a connection in autocommit mode; `kwargs` are passed to psycopg.connect.

        `user` is admin (the superuser), app or replication.

        psycopg's minimum `connect_timeout` is two seconds; a shorter one works here if it is the only keyword. Raises
        ClusterError with the server's message if the server is unreachable or rejects the connection.

        In a transaction and in `executemany`, a NumPy int64 is sent as a bigint, so pass `int(pid)` for an integer. The
        text of an SQL_ASCII database is read as UTF-8; with `client_encoding="SQL_ASCII"`, as bytes.
        """
        try:
            connection = self._open_connection(self._own_conninfo(user), **kwargs)
            encodings = {connection.pgconn.parameter_status(name) for name in (b"server_encoding", b"client_encoding")}
            if encodings != {b"SQL_ASCII"} or "client_encoding" in kwargs:
                return connection
            connection.close()  # psycopg would return all text as bytes, and RESET ALL would undo a SET
            return self._open_connection(self._own_conninfo(user, client_encoding="UTF8"), **kwargs)
        except psycopg.OperationalError as error:
            raise ClusterError(f"no connection to port {self.port}: {error}".rstrip(), node=self.name) from error

    def _open_connection(self, conninfo: str, **kwargs: Any) -> Connection:
        timeout_s = kwargs.get("connect_timeout", _CONNECT_TIMEOUT_S)
        hide_service = sql.SERVICE_VARIABLE in os.environ and not self._honours_pgservice
        if kwargs.keys() <= {"connect_timeout", "dbname"} and timeout_s > 0 and (timeout_s < 2 or hide_service):
            conninfo = make_conninfo(conninfo, dbname=kwargs.get("dbname"))
            connection = sql.connect_with_timeout(conninfo, timeout_s, hide_service=hide_service)
            connection.cursor_factory = self._cursor_class
            return connection
        defaults: dict[str, Any] = {"autocommit": True, "cursor_factory": self._cursor_class}
        return psycopg.connect(conninfo, **(defaults | kwargs))

    def _own_connection(self, **kwargs: Any) -> Connection:
        """Connect for labkit's own queries: as `connect` does, but with search_path pinned to pg_catalog."""
        connection = self.connect(**kwargs)
        if not sql.is_responsive(
            connection, max(2, kwargs.get("connect_timeout", _CONNECT_TIMEOUT_S)), sql.PIN_SEARCH_PATH
        ):
            raise ClusterError(
                f"no connection to port {self.port}: the first query after the login failed", node=self.name
            )
        connection.cursor_factory = RetryingCursor
        return connection

    def session(self, **kwargs: Any) -> contextlib.AbstractContextManager[Connection]:
        """Open a superuser connection for a with-block, and close it afterwards.

        An SQL error or a broken connection in the block is raised as a ClusterError that names this node.
        """
        return self._open_session(partial(self.connect, **kwargs), sql.RESET_SEARCH_PATH, self._cursor_class)

    def _own_session(self, **kwargs: Any) -> contextlib.AbstractContextManager[Connection]:
        """Open a `session` with search_path pinned to pg_catalog, for queries that touch none of the user's tables."""
        return self._open_session(partial(self._own_connection, **kwargs), sql.PIN_SEARCH_PATH, RetryingCursor)

    @contextlib.contextmanager
    def _open_session(
        self, connect: partial[Connection], query_on_reuse: bytes, cursor_on_reuse: type[NumpyCursor]
    ) -> Iterator[Connection]:
        is_reusable = connect.keywords.keys() <= {"connect_timeout"}
        connect = partial(slow_logins.open_connection, self, connect)
        try:
            with (
                connection_reuse.borrow_connection(self, connect, partial(sql.is_responsive, query=query_on_reuse))
                if is_reusable
                else connect() as connection
            ):
                if is_reusable:
                    connection.cursor_factory = cursor_on_reuse
                yield connection
        except psycopg.Error as error:
            raise ClusterError(str(error).strip(), node=self.name) from error
        except ClusterError as error:
            error.node = error.node or self.name
            raise

    def role(self) -> Role:
        """Return the node's role, from pg_is_in_recovery(). Raises ClusterError if the server is unreachable."""
        with self._own_session() as connection:
            return sql.read_role(connection)

    def lsn(self) -> WalPosition:
        """Return the server's WAL position. Its LSNs are integers, so the difference of two is a number of bytes.

            before = node.lsn()
            node.sql("CREATE TABLE numbers AS SELECT generate_series(1, 1000)")
            wal_bytes = node.lsn().written - before.written

        A primary has the fields `written` and `flushed`, and a replica `received` and `replayed`; the other two are
        None. `received` is also None if the replica has not streamed since its start. `role` is "primary" or "replica",
        and `highest_lsn` is the highest of the four. Raises ClusterError if the server is unreachable.
        """
        with self._own_session() as connection:
            return sql.read_wal_position(connection)

    def settings(self, names: Iterable[str]) -> dict[str, str]:
        """Return one or several settings by name, as SHOW formats them. Raises ClusterError for an unknown name."""
        with self._own_session() as connection:
            return sql.read_settings(connection, [names] if isinstance(names, str) else names)

    def configure(self, settings: Mapping[str, reconfiguration.SettingValue], *, restart: bool = False) -> None:
        """Change `settings` with ALTER SYSTEM, and reload. A value of None resets that setting.

            node.configure({"work_mem": "64MB", "enable_seqscan": False, "search_path": ["shop", "public"]})
            node.configure({"shared_buffers": "16MB"}, restart=True)

        A call that fails changes nothing. Raises ClusterError, which lists every setting that the server rejects or
        that cannot take effect, such as `port`. If the restart fails or is interrupted, the server is started again
        with the earlier settings.

        Warns if a setting needs a restart and `restart` is not given, or if the change pauses a replica's WAL replay.
        """
        if self.is_standalone and isinstance(settings, Mapping):
            with contextlib.suppress(psycopg.ProgrammingError):  # the server reports a malformed value
                if upstream := find_upstream(str(settings.get("primary_conninfo") or ""), self._cluster_nodes):
                    topology.check_has_no_own_wal(self, upstream)
        for message in reconfiguration.configure_node(self, settings, restart=restart):
            warnings.warn(message, stacklevel=2)
        if self.is_standalone and "primary_conninfo" in settings:
            from labkit.clusters.providers.embedded import manual_start

            manual_start.wait_for_membership(self, _JOIN_DEADLINE_S)

    def reload(self) -> None:
        """Reload the server's configuration files, with pg_reload_conf()."""
        with self._own_session() as connection:
            sql.reload_configuration(connection)

    def _wait_ready(self, deadline_s: float = 60.0, database: str = DATABASE) -> None:
        """Wait until the server responds to a query in `database`.

        Raises WaitTimeout, or ClusterError at once if the server has exited.
        """

        def is_ready() -> bool:
            if not self.control.running():
                raise ClusterError("the server exited during startup", node=self.name, log_tail=self.control.log_tail())
            try:
                with self._open_connection(self._own_conninfo(dbname=database), connect_timeout=2) as connection:
                    connection.execute("SELECT 1")
            except psycopg.OperationalError:
                return False
            return True

        wait_until(is_ready, deadline_s, "the server to accept connections", self)

    def promote(self, deadline_s: float = 30.0) -> None:
        """Promote this replica to a primary on a new timeline.

        Raises ClusterError, without promoting, if the preflight checks find a problem; also raises WaitTimeout.
        """
        with self._own_session() as connection:
            if problems := promotion.find_preflight_problems(connection):
                raise ClusterError("; ".join(problems), node=self.name)
            if required := replay_blockers.find_settings_too_low_for_pending_wal(self.control, connection):
                remedy = replay_blockers.make_resume_remedy(required, "lets it be promoted")
                reason = replay_blockers.describe_replay_pause(required, yet=False)
                raise ClusterError(reason, node=self.name, remedy=remedy)
            with announce_operation(self, "promote", self.name):
                promotion.promote(self, connection, deadline_s)
                if disconnection.has_disconnect_setting(connection):
                    self.reconnect()

    def disconnect(self, deadline_s: float = 30.0) -> None:
        """Stop this replica's streaming until `reconnect()`, `repoint` or a failover. It still serves queries.

            replica.disconnect()

        Sets primary_slot_name to a slot that does not exist, which outlasts a restart and this Python process. A slot
        on the upstream retains the WAL meanwhile, and can fill its disk. Commits that need this replica wait.

        Raises Declined, with nothing changed, for a primary, under an HA manager, if the command line sets
        primary_slot_name, or if the replica uses no slot and none is free. Also raises ClusterError and WaitTimeout.
        """
        _check_deadline(deadline_s)
        if self._has_ha_manager:
            raise Declined("an HA manager configures this node's replication, so labkit does not", node=self.name)
        disconnection.disconnect(self, deadline_s)

    def reconnect(self, deadline_s: float = 60.0) -> None:
        """Undo `disconnect()`, and wait until this replica has received the WAL that it missed: `replica.reconnect()`.

        A repeated call finishes an interrupted one, and otherwise changes nothing. Does not wait if the upstream is
        down or frozen. Raises ClusterError, WaitTimeout.
        """
        _check_deadline(deadline_s)
        disconnection.reconnect(self, deadline_s)

    def repoint(self, to: Node | str, deadline_s: float = 30.0) -> None:
        """Make this replica stream from `to`, through its own replication slot there, and wait until it does.

        `to` is a node or its name. It may be another replica, which makes a cascade. The slot that labkit made on the
        former upstream is dropped; if that node is down, when it returns. No restart is needed, because
        primary_conninfo takes effect on reload. A disconnected replica is reconnected.

        Raises ClusterError if this node is not a replica or would be part of a cycle, and WaitTimeout if it does not
        stream in time.
        """
        to = self._resolve_upstream(to)
        with (
            announce_operation(self, "repoint", self.name),
            to._own_session() as source,
            self._own_session() as connection,
        ):
            if sql.read_role(connection) == "primary":
                if self.is_standalone:
                    reason = "the node is a writable server with its own WAL, so it cannot become a replica"
                    raise ClusterError(reason, node=self.name, remedy=make_new_base_backup_remedy(self))
                remedy = make_text_remedy("rewind it or rebuild it as a replica first")
                raise ClusterError("a primary cannot be repointed", remedy=remedy)
            topology.check_can_follow(self, to)
            with topology.drop_custom_slot_on_exit(self, connection):
                self._repoint_without_waiting(to, connection, source)
                self._wait_following(to, connection, deadline_s, source)
            topology.drop_abandoned_slots([node for node in self._cluster_nodes if node not in (self, to)], [self])
            disconnection.release_held_slots(self._cluster_nodes, [self])
            if sql.read_role(source) == "replica":
                topology.warn_if_commits_hang(self)

    def _resolve_upstream(self, to: Node | str) -> Node:
        """Return the node that `to` is or names. Raises BadInput."""
        found = to if isinstance(to, Node) else next((node for node in self._cluster_nodes if node.name == to), None)
        if found is None:
            raise BadInput(f"to: {to!r:.60} is not among {', '.join(node.name for node in self._cluster_nodes)}")
        return found

    def _repoint_without_waiting(self, to: Node, connection: Connection, source: Connection | None = None) -> None:
        """Configure this replica to stream from `to`, over the superuser connection `connection`, without waiting.

        `source` is a connection to the node `to`. It is used to create this replica's slot there, because replication
        slots do not survive a failover. Without `source`, the slot must already exist.
        """
        if source is not None:
            sql.create_slot(source, self.name)
        sql.alter_system_and_reload(connection, self._build_replication_settings(to))

    def _build_replication_settings(self, to: Node) -> dict[str, str]:
        """Return the settings that make this node stream from `to`: primary_conninfo and primary_slot_name."""
        return {"primary_conninfo": self.source(to), "primary_slot_name": self.name}

    def source(self, primary: Node) -> str:
        """Return the primary_conninfo with which this node streams from `primary`.

        PostgreSQL logs primary_conninfo whenever it changes. To keep the password out of the log, the value names the
        node's passfile instead, if the node has one.
        """
        host, port = primary._replication_address
        keywords = conninfo_to_dict(primary.conninfo("replication", application_name=self.name, host=host, port=port))
        if self._passfile is not None:
            del keywords["password"]
            keywords["passfile"] = self._passfile
        return make_conninfo("", **keywords)

    def _wait_following(
        self, to: Node, connection: Connection, deadline_s: float = 30.0, source: Connection | None = None
    ) -> None:
        """Wait until this replica streams steadily from `to`. `source` is an open connection to `to`, if available.

        Raises WaitTimeout. Raises ClusterError within moments if streaming is impossible: the replica has WAL that `to`
        never had, or needs WAL that `to` has removed.
        """
        if source is None:
            with to._own_session() as upstream:
                self._wait_following(to, connection, deadline_s, upstream)
            return
        check = StreamingCheck(self.name, connection, source, to._addresses)
        diagnose_at = time.monotonic() + min(_DIAGNOSE_AFTER_S, deadline_s / 2)

        def is_streaming() -> bool:
            if check.is_streaming():
                return True
            if time.monotonic() >= diagnose_at and (problem := check.explain_failure(to.name)):
                raise ClusterError(problem, node=self.name, log_tail=self.control.log_tail())
            return False

        with explain_password_on_timeout(self, to):
            wait_until(is_streaming, deadline_s, f"WAL streaming from {to.name}", self)
        self._update_membership()

    def _update_membership(self) -> None:
        """Make a standalone node a member of its cluster if it streams from a member."""
        if self.is_standalone:
            from labkit.clusters.providers.embedded import manual_start

            manual_start.join_if_streaming(self)


def _check_deadline(deadline_s: object) -> None:
    if not isinstance(deadline_s, numbers.Real) or not float(deadline_s) >= 0:
        raise BadInput(f"deadline_s: {deadline_s!r} is not a number of seconds")


def make_new_base_backup_remedy(node: Node) -> Remedy:
    """Return the remedy for a standalone node whose WAL has diverged, as after a base backup without -R."""
    return make_text_remedy(f"run `cluster.remove_node({node.name!r})`, add it again, and pass -R to pg_basebackup")


def _resolve_role_name(user: str) -> str:
    """Return the database role of `user`, which is a key or a value of ROLE_NAMES. Raises BadInput."""
    for short_name, role_name in ROLE_NAMES.items():
        if user in (short_name, role_name):
            return role_name
    raise BadInput(f"user: {user!r} is not one of labkit's users; choose from {', '.join(ROLE_NAMES)}")


def query_role_or_none(node: Node) -> Role | None:
    """Return the role that the server reports; None if it accepts no connection within two seconds."""
    try:
        with node._own_session(connect_timeout=2) as connection:  # short, because a hung server never responds
            return sql.read_role(connection)
    except ClusterError:
        return None
