"""A pg_auto_failover node: its pg_autoctl process (the keeper), its server, and their configuration files.

pg_autoctl runs `postgres -D DATA -p PORT -h ADDRESS`, so the server reads its settings from the data directory. Base
backups and pg_rewind copy that directory between nodes, so node-specific settings are kept outside it, in server.conf.
"""

import configparser
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from labkit.clusters.capabilities import StopMode
from labkit.clusters.node import DATABASE, ROLE_NAMES
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.providers.embedded.state import NodeState
from labkit.clusters.system import conf_files, processes, server_account_files
from labkit.clusters.system.background_agents import BackgroundAgent
from labkit.clusters.system.local_ports import HOST, check_port_free
from labkit.clusters.system.server_account import ServerAccount
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout
from labkit.managers.pg_auto_failover import monitor

PROGRAM = "pg_autoctl"
REPLICATION_USER, HEALTH_CHECK_USER = "pgautofailover_replicator", "pgautofailover_monitor"
SLOT_PREFIX = "pgautofailover_standby_"
"""The prefix of pg_auto_failover's slot names, which end with the node ID."""
MAX_SOCKET_PATH_BYTES = 103
"""The longest Unix socket path that every system accepts (sun_path: 108 bytes on Linux, 104 on macOS)."""
_START_TIMEOUT_S = 60.0
_HBA_RULES = f"""\
# Rules for pg_auto_failover. Its health checks disconnect at the password request, which counts as a response.
host    all          {REPLICATION_USER}  samehost   scram-sha-256
host    replication  {REPLICATION_USER}  samehost   scram-sha-256
host    postgres     {HEALTH_CHECK_USER}     samehost   scram-sha-256
"""
_POSTGRESQL_CONF = """\
# pg_auto_failover puts its own settings above this line, so the settings below take precedence.
include '../server.conf'
"""


@dataclass(frozen=True)
class PgAutoctlKeeper:
    """The pg_autoctl process of one node. `program` is the path of pg_autoctl."""

    program: str
    state: NodeState
    binaries: Path
    user: ServerAccount

    @property
    def agent(self) -> BackgroundAgent:
        return BackgroundAgent(PROGRAM, self.state.folder)

    @property
    def passfile(self) -> Path:
        """The password file that pg_autoctl and its server find through PGPASSFILE."""
        return self.state.folder / "pg_autoctl.pgpass"

    @property
    def environment(self) -> Mapping[str, str]:
        folder = self.state.folder
        # pg_autoctl keeps its state below HOME. Without PGUSER it would connect as its operating-system user, and try
        # to create roles that already exist.
        variables = {"HOME": str(folder), "XDG_RUNTIME_DIR": str(folder / "run"), "PGUSER": REPLICATION_USER}
        return variables | {"PGPASSFILE": str(self.passfile)}

    def register_and_start(self, monitor_address: tuple[str, int], hostname: str) -> None:
        """Register a stopped node with the monitor, and keep pg_autoctl running. The first node becomes the primary.

        The node keeps its data: on a replica, pg_autoctl changes only the upstream server.
        """
        options = {
            "pgctl": self.binaries / "pg_ctl",
            "pgdata": self.state.data_directory,
            "pghost": self.state.folder,
            "pgport": self.state.port,
            "listen": HOST,
            "username": ROLE_NAMES["admin"],
            "dbname": DATABASE,
            "name": self.state.name,
            "hostname": hostname,
            "monitor": f"postgres://{monitor.NODE_USER}@{monitor_address[0]}:{monitor_address[1]}/{monitor.DATABASE}",
            "replication-quorum": "false",
        }
        arguments = [word for name, value in options.items() for word in (f"--{name}", str(value))]
        command = [self.program, "create", "postgres", *arguments, "--skip-pg-hba", "--no-ssl", "--run"]
        self.agent.start(command, self.user, self.environment)

    def start(self) -> None:
        """Start `pg_autoctl run` for a registered node, unless it is already running."""
        self.agent.start([self.program, "run", "--pgdata", str(self.state.data_directory)], self.user, self.environment)

    def set_timeouts(self, timings: Mapping[str, int]) -> None:
        """Set pg_autoctl's own timeouts, in seconds. A running pg_autoctl applies them. Raises ClusterError."""
        config = configparser.ConfigParser(interpolation=None)
        config.read(self.state.folder / ".config" / PROGRAM / str(self.state.data_directory)[1:] / f"{PROGRAM}.cfg")
        for name, value in timings.items():
            if config.get("timeout", name, fallback="") != str(value):
                self._run_pg_autoctl("config", "set", f"timeout.{name}", str(value))

    @property
    def slot_name(self) -> str | None:
        """The node's slot name, which is also its application_name as a replica; None until it has been saved."""
        try:
            return self._slot_file.read_text(encoding="ascii") or None
        except FileNotFoundError:
            return None

    def save_slot_name(self, name: str) -> None:
        """Save the slot name that the monitor has assigned, so that it is known even while the monitor is down."""
        server_account_files.replace_file(self._slot_file, name, self.user)

    @property
    def _slot_file(self) -> Path:
        return self.state.folder / "slot"

    def _run_pg_autoctl(self, *arguments: str) -> None:
        command = [self.program, *arguments, "--pgdata", str(self.state.data_directory)]
        completed = processes.run_as_server_account(command, self.user, self.state.folder, self.environment, 60)
        if completed.returncode:
            output = completed.stderr or completed.stdout
            raise ClusterError(f"pg_autoctl {' '.join(arguments)} failed", node=self.state.name, log_tail=output)


class KeeperManagedServer(EmbeddedServer):
    """A server that pg_autoctl starts, keeps running, and stops."""

    _manager_hba_rules = _HBA_RULES

    def __init__(self, keeper: PgAutoctlKeeper, settings: Mapping[str, str]) -> None:
        super().__init__(keeper.state, keeper.binaries, keeper.user, settings)
        self.keeper = keeper

    def start(self) -> None:
        """Start pg_autoctl, and wait until it has started the server in the role that the monitor assigns.

        Raises ClusterError if the port is taken or pg_autoctl exits, or WaitTimeout if the start takes too long.
        """
        if self.running():
            super().start()  # on a running server, this only resumes its processes if they are frozen
            self.keeper.start()
            return
        self.prepare_to_start()
        self.keeper.start()
        self.wait_started()

    def prepare_to_start(self) -> None:
        """Remove leftovers of a crash, check the port, and write the settings, so that the server can start."""
        self._remove_crash_leftovers()
        check_port_free(self.state.name, self.state.port)
        # Remove the socket's lock file. If it names a zombie postmaster, that process would count as alive, and
        # pg_autoctl would wait for it for minutes.
        (self.state.folder / f".s.PGSQL.{self.state.port}.lock").unlink(missing_ok=True)
        self.write_settings()

    def wait_started(self) -> None:
        """Wait until the server process exists.

        Raises ClusterError if pg_autoctl exits first, and WaitTimeout if the start takes too long.
        """

        def has_server_started() -> bool:
            if not self.keeper.agent.running():
                tail = self.keeper.agent.log_tail()
                raise ClusterError("pg_autoctl has exited", node=self.state.name, log_tail=tail)
            return self.running()

        try:
            wait_until(has_server_started, _START_TIMEOUT_S, "pg_autoctl to start the server")
        except WaitTimeout as error:
            error.node, error.log_tail = self.state.name, self.keeper.agent.log_tail()
            raise

    def stop(self, mode: StopMode = "fast") -> None:
        """Stop pg_autoctl, which would otherwise restart the server, and then the server. Raises WaitTimeout."""
        self.keeper.agent.stop()
        super().stop(mode)

    def _build_config_arguments(self) -> list[str]:
        """Return arguments that select the data directory's postgresql.conf, which includes labkit's settings."""
        return ["-D", self.data_directory_path]

    def write_settings(self) -> None:
        """Write labkit's settings, pg_auto_failover's pg_hba.conf rules, and the server.conf that refers to both."""
        super().write_settings()
        folder = self.state.folder
        settings = {
            # Keep pg_autoctl from preloading pg_stat_statements, which is not loaded under the other HA managers.
            "shared_preload_libraries": "",
            "include": folder / "postgresql.conf",
            "hba_file": folder / "pg_hba.conf",
            "cluster_name": self.state.name,
            # After a crash pg_autoctl starts the server without TCP, and connects through this socket.
            "unix_socket_directories": folder,
            # Use the logging collector, because pg_autoctl truncates the server's output file at every start.
            "logging_collector": "on",
            "log_directory": folder,
            "log_filename": self.state.log_file.name,
            "log_rotation_age": 0,
            "log_rotation_size": 0,
        }
        server_account_files.replace_file(folder / "server.conf", conf_files.render_settings(settings), self.account)
        self.state.log_file.touch()
        self._restrict_to_server_account(self.state.log_file)

    def prepare_adoption(self, passwords: Mapping[str, str]) -> None:
        """Prepare a stopped embedded server for pg_autoctl. `passwords` are those of the roles that pg_autoctl uses."""
        self.prepare_to_start()
        self.write_file("postgresql.conf", _POSTGRESQL_CONF)
        lines = "\n".join(f"*:*:*:{name}:{password}" for name, password in passwords.items())
        server_account_files.write_secret(self.keeper.passfile, lines, self.account)
        run = self.state.folder / "run"  # pg_autoctl falls back to /tmp if this folder is missing
        if not run.exists():
            run.mkdir(mode=0o700)
            self.account.chown(run)

    def remove_keeper_files(self) -> None:
        """Remove pg_autoctl's state folders and replication slots from a stopped server."""
        slots = (self.state.data_directory / "pg_replslot").glob(f"{SLOT_PREFIX}*")
        for path in [*(self.state.folder / name for name in (".config", ".local", "run", "backup")), *slots]:
            if path.exists():
                shutil.rmtree(path)
