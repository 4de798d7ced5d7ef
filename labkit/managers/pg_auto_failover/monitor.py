"""pg_auto_failover's monitor: a separate PostgreSQL server whose pgautofailover extension decides on failovers.

`pg_autoctl create monitor` builds the same server (monitor_pg_init.c), but with trust authentication for this machine,
and `pg_autoctl run` would restart it after a crash. labkit runs it directly, so that it requires passwords and stays
down when a fault kills it.
"""

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
from psycopg.rows import dict_row

from labkit._internal import files
from labkit.clusters import sql
from labkit.clusters.node import ROLE_NAMES, SCRAM
from labkit.clusters.providers.embedded import creation
from labkit.clusters.providers.embedded.state import NodeState
from labkit.clusters.system import server_account_files
from labkit.clusters.system.background_agents import BackgroundAgent
from labkit.clusters.system.binaries import PostgresBinaries
from labkit.clusters.system.local_ports import HOST, check_port_free
from labkit.clusters.system.server_account import ServerAccount
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError

EXTENSION = "pgautofailover"
# pg_autoctl requires exactly these database and user names.
DATABASE, NODE_USER = "pg_auto_failover", "autoctl_node"
STARTUP_TIMINGS = {"health_check_period": 500, "startup_grace_period": 60_000}
"""Timings while nodes are joining: frequent health checks, and a grace period that prevents failovers at startup."""
_READY_TIMEOUT_S = 60.0
_DEADLOCK_RETRIES = 4
_NODES_SQL = """
SELECT nodename AS name, reportedstate::text AS reported, goalstate::text AS goal,
       'pgautofailover_standby_' || nodeid AS slot, reportedtli AS timeline, (reportedlsn - '0/0')::bigint AS lsn,
       replicationquorum AS quorum, reportedpgisrunning AS is_running,
       extract(epoch FROM reporttime)::float8 AS last_report_s
FROM pgautofailover.node ORDER BY nodename
"""


@dataclass(frozen=True)
class Monitor:
    """The monitor of one cluster. `servers` is the folder that contains the nodes' folders and the monitor's."""

    servers: Path
    port: int
    password: str

    @property
    def state(self) -> NodeState:
        return NodeState("monitor", self.port, self.servers / "monitor")

    @property
    def background_process(self) -> BackgroundAgent:
        return BackgroundAgent("monitor", self.state.folder)

    @property
    def timings_file(self) -> Path:
        """The file with the `pgautofailover.*` timing settings. The monitor's postgresql.conf includes it."""
        return self.state.folder / "timings.conf"

    def create(
        self, binaries: PostgresBinaries, user: ServerAccount, node_password: str, timings: Mapping[str, int]
    ) -> None:
        """Create and start the monitor, and wait until nodes can register. Raises ClusterError, WaitTimeout."""
        server_account_files.kill_processes_and_delete_folder(self.state.folder)
        creation.run_initdb(self.state, binaries, user, ROLE_NAMES["admin"], self.password)
        with (self.state.data_directory / "postgresql.conf").open("a", encoding="utf-8") as file:
            file.write(f"include '../{self.timings_file.name}'\n")
        self.set_timings(timings)
        self.start(binaries.folder, user)
        with self.session("postgres") as connection:
            sql.ensure_login_role(connection, ROLE_NAMES["admin"], self.password)
            sql.ensure_login_role(connection, NODE_USER, node_password)
            connection.execute(f"CREATE DATABASE {DATABASE} TEMPLATE template0")
        with self.session() as connection:
            connection.execute(f"CREATE EXTENSION {EXTENSION} CASCADE")

    def start(self, binaries: Path, user: ServerAccount) -> None:
        """Start the monitor if necessary, and wait until it responds. Raises ClusterError if its port is taken."""
        if not self.background_process.running():
            check_port_free(self.state.name, self.port)
            options = {
                "port": self.port,
                "listen_addresses": HOST,
                "unix_socket_directories": "",
                "shared_preload_libraries": EXTENSION,
                "cluster_name": self.state.name,
                # labkit parses the monitor's decisions from its log. So pin the log format, and omit STATEMENT lines.
                "log_line_prefix": "%m [%p] %a %e ",
                "log_timezone": "UTC",
                "log_min_error_statement": "panic",
            }
            settings = [word for name, value in options.items() for word in ("-c", f"{name}={value}")]
            self.background_process.start(
                [str(binaries / "postgres"), "-D", str(self.state.data_directory), *settings], user
            )
        wait_until(self._accepts_connections, _READY_TIMEOUT_S, "the monitor to accept connections")

    def set_timings(self, timings: Mapping[str, int]) -> None:
        """Write the timings to the monitor's configuration, and reload the monitor if it is running.

        The keys of `timings` are setting names without the prefix `pgautofailover.`.

        Raises ClusterError.
        """
        text = "".join(f"{EXTENSION}.{name} = {value}\n" for name, value in timings.items())
        files.write_atomically(self.timings_file, text)
        # Make the file readable regardless of the umask, because the monitor may run as another user.
        self.timings_file.chmod(0o644)
        if self.background_process.running():
            self.query_value("SELECT pg_reload_conf()")

    @contextlib.contextmanager
    def session(self, database: str = DATABASE) -> Iterator[sql.Connection]:
        """Yield an admin connection to the monitor. A psycopg error becomes a ClusterError with the same message."""
        try:
            with self._connect(database) as connection:
                yield connection
        except psycopg.Error as error:
            messages = [error.diag.message_primary, error.diag.message_detail]
            reason = "; ".join(filter(None, messages)) or str(error).strip()
            raise ClusterError(reason, node=self.state.name) from error

    def query_nodes(self) -> list[dict[str, Any]]:
        """Return the rows of pgautofailover.node, ordered by name. Raises ClusterError if the monitor is down."""
        with self.session() as connection, connection.cursor(row_factory=dict_row) as cursor:
            return cursor.execute(_NODES_SQL).fetchall()

    def query_value(self, query: str, *parameters: object) -> Any:
        """Run a query and return its first value. Raises ClusterError with the monitor's message if the query fails.

        The monitor's functions can deadlock with a node's periodic report. PostgreSQL rolls back the statement that it
        aborts, so it is safe to retry.
        """
        with self.session() as connection:

            def fetch_value() -> Any:
                row = connection.execute(query, parameters).fetchone()
                return row[0] if row else None

            for _ in range(_DEADLOCK_RETRIES):
                with contextlib.suppress(psycopg.errors.DeadlockDetected):
                    return fetch_value()
            return fetch_value()

    def _connect(self, database: str) -> sql.Connection:
        return psycopg.connect(
            host=HOST,
            port=self.port,
            dbname=database,
            user=ROLE_NAMES["admin"],
            password=self.password,
            connect_timeout=2,
            sslmode="disable",
            gssencmode="disable",
            require_auth=SCRAM,
            autocommit=True,
        )

    def _accepts_connections(self) -> bool:
        if not self.background_process.running():
            raise ClusterError(
                "the server has exited", node=self.state.name, log_tail=self.background_process.log_tail()
            )
        with contextlib.suppress(psycopg.OperationalError), self._connect("postgres"):
            return True
        return False
