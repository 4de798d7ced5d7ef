"""A node: its server, which pg_autoctl starts and stops, and the files that both read.

pg_autoctl runs `postgres -D DATA -p PORT -h ADDRESS`, so the server finds its settings from its data directory. That is
copied from node to node, by pg_rewind as well: what differs between nodes lies in server.conf, beside it.
"""

from __future__ import annotations

import configparser
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from labkit.clusters.node import DATABASE, USERS
from labkit.clusters.powers import StopMode
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.providers.embedded.state import NodeState
from labkit.clusters.system import conf_files, owned_files, processes
from labkit.clusters.system.account import Account
from labkit.clusters.system.agents import Agent
from labkit.clusters.system.local_ports import HOST, check_port
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout
from labkit.ha.managers.pg_auto_failover import monitor

PROGRAM = "pg_autoctl"
REPLICATION_USER, HEALTH_USER = "pgautofailover_replicator", "pgautofailover_monitor"
SLOT = "pgautofailover_standby_"
"""The prefix of its slots' names; the number of each slot's node follows."""
SOCKET_BYTES = 103
"""The longest path of a socket that every system takes (sun_path: 108 bytes on Linux, 104 on macOS)."""
_STARTED_S = 60.0
_RULES = f"""\
# What pg_auto_failover needs. Its health checks break off when they are asked for a password: that is an answer.
host    all          {REPLICATION_USER}  samehost   scram-sha-256
host    replication  {REPLICATION_USER}  samehost   scram-sha-256
host    postgres     {HEALTH_USER}     samehost   scram-sha-256
"""
_MAIN = """\
# pg_auto_failover puts its own settings above this line, so those below win.
include '../server.conf'
"""


@dataclass(frozen=True)
class Keeper:
    """pg_autoctl at one node. `program` is its path."""

    program: str
    state: NodeState
    binaries: Path
    user: Account

    @property
    def agent(self) -> Agent:
        return Agent(PROGRAM, self.state.folder)

    @property
    def passfile(self) -> Path:
        """The passwords that pg_autoctl needs, and the server that it starts: both find them by PGPASSFILE."""
        return self.state.folder / "pg_autoctl.pgpass"

    @property
    def environment(self) -> Mapping[str, str]:
        folder = self.state.folder
        # It keeps its state below HOME. As its own user, with no other named, it creates roles that are there already.
        own = {"HOME": str(folder), "XDG_RUNTIME_DIR": str(folder / "run"), "PGUSER": REPLICATION_USER}
        return own | {"PGPASSFILE": str(self.passfile)}

    def register(self, monitor_at: tuple[str, int], reached_at: str) -> None:
        """Tell the monitor of a node whose server is stopped, and watch it from now on. The first one is the primary.

        Its data stays: of a replica, pg_autoctl changes only whom it follows.
        """
        options = {
            "pgctl": self.binaries / "pg_ctl",
            "pgdata": self.state.data,
            "pghost": self.state.folder,
            "pgport": self.state.port,
            "listen": HOST,
            "username": USERS["admin"],
            "dbname": DATABASE,
            "name": self.state.name,
            "hostname": reached_at,
            "monitor": f"postgres://{monitor.NODE_USER}@{monitor_at[0]}:{monitor_at[1]}/{monitor.DATABASE}",
            "replication-quorum": "false",
        }
        arguments = [word for name, value in options.items() for word in (f"--{name}", str(value))]
        command = [self.program, "create", "postgres", *arguments, "--skip-pg-hba", "--no-ssl", "--run"]
        self.agent.start(command, self.user, self.environment)

    def run(self) -> None:
        """Watch a node that is registered. No error if that is done already."""
        self.agent.start([self.program, "run", "--pgdata", str(self.state.data)], self.user, self.environment)

    def configure(self, timings: Mapping[str, int]) -> None:
        """Set pg_autoctl's own timeouts, in seconds; one that runs acts on them. Raises ClusterError."""
        told = configparser.ConfigParser(interpolation=None)
        told.read(self.state.folder / ".config" / PROGRAM / str(self.state.data)[1:] / f"{PROGRAM}.cfg")
        for name, value in timings.items():
            if told.get("timeout", name, fallback="") != str(value):
                self._tell("config", "set", f"timeout.{name}", str(value))

    @property
    def slot(self) -> str | None:
        """The node's slot, which is its application_name as a replica too; None before it was noted."""
        try:
            return self._noted_slot.read_text(encoding="ascii")
        except FileNotFoundError:
            return None

    def note_slot(self, name: str) -> None:
        """The monitor numbers its nodes, and may be gone when somebody asks."""
        self._noted_slot.write_text(name, encoding="ascii")

    @property
    def _noted_slot(self) -> Path:
        return self.state.folder / "slot"

    def _tell(self, *words: str) -> None:
        command = [self.program, *words, "--pgdata", str(self.state.data)]
        ran = processes.run(command, self.user, self.state.folder, self.environment, 60)
        if ran.returncode:
            said = ran.stderr or ran.stdout
            raise ClusterError(f"pg_autoctl {' '.join(words)} failed", node=self.state.name, log_tail=said)


class WatchedServer(EmbeddedServer):
    """A server that pg_autoctl starts, keeps running, and stops."""

    def __init__(self, keeper: Keeper, settings: Mapping[str, str]) -> None:
        super().__init__(keeper.state, keeper.binaries, keeper.user, settings)
        self.keeper = keeper

    def start(self) -> None:
        """Have pg_autoctl watch the node, and wait until it has started the server, as whatever the monitor says.

        Raises ClusterError if the port is taken or pg_autoctl ends, WaitTimeout.
        """
        if self.running():
            super().start()  # a paused one goes on
            self.keeper.run()
            return
        self.prepare()
        self.keeper.run()
        self.wait_started()

    def prepare(self) -> None:
        """Put everything in place that a start needs."""
        self._clear_remains()
        check_port(self.state.name, self.state.port)
        # A killed postmaster that nobody has collected yet counts as alive there, and pg_autoctl waits for minutes.
        (self.state.folder / f".s.PGSQL.{self.state.port}.lock").unlink(missing_ok=True)
        self.write_settings()

    def wait_started(self) -> None:
        """Until there is a server. Raises ClusterError if pg_autoctl ends, WaitTimeout."""

        def started() -> bool:
            if not self.keeper.agent.running():
                tail = self.keeper.agent.log_tail()
                raise ClusterError("pg_autoctl has ended", node=self.state.name, log_tail=tail)
            return self.running()

        try:
            wait_until(started, _STARTED_S, "pg_autoctl to start the server")
        except WaitTimeout as error:
            error.node, error.log_tail = self.state.name, self.keeper.agent.log_tail()
            raise

    def stop(self, mode: StopMode = "fast") -> None:
        """End pg_autoctl, which stops the server; it would start it again. Raises WaitTimeout."""
        self.keeper.agent.stop()
        super().stop(mode)

    def _configuration(self) -> list[str]:
        """pg_autoctl starts the server on the postgresql.conf in the data, which includes labkit's."""
        return ["-D", self.data]

    def write_settings(self) -> None:
        """The lab's own settings, and how the server that pg_autoctl starts finds them."""
        super().write_settings()
        folder = self.state.folder
        rules = folder / "pg_hba.conf"
        rules.write_text(rules.read_text(encoding="utf-8") + _RULES, encoding="utf-8")
        told = {
            # pg_autoctl asks for pg_stat_statements; no other manager's servers have it here.
            "shared_preload_libraries": "",
            "include": folder / "postgresql.conf",
            "hba_file": rules,
            "cluster_name": self.state.name,
            # After a crash pg_autoctl starts the server for itself alone, without a port.
            "unix_socket_directories": folder,
            # pg_autoctl gives the server a file for its output, and empties that at every start.
            "logging_collector": "on",
            "log_directory": folder,
            "log_filename": self.state.log.name,
            "log_rotation_age": 0,
            "log_rotation_size": 0,
        }
        (folder / "server.conf").write_text(conf_files.text(told), encoding="utf-8")
        self._own(folder / "server.conf")
        self.state.log.touch()
        self._own(self.state.log)

    def adopt(self, passwords: Mapping[str, str]) -> None:
        """Prepare a stopped server of labkit's for pg_autoctl. `passwords`: of the roles that it logs in as."""
        self.prepare()
        self.put("postgresql.conf", _MAIN)
        self.keeper.passfile.unlink(missing_ok=True)
        lines = "\n".join(f"*:*:*:{name}:{password}" for name, password in passwords.items())
        owned_files.write_secret(self.keeper.passfile, lines, self.account)
        run = self.state.folder / "run"  # pg_autoctl uses /tmp if this is not there
        if not run.exists():
            run.mkdir(mode=0o700)
            self.account.give(run)

    def release(self) -> None:
        """Remove what pg_autoctl has left of itself beside a stopped server's data, and its slots."""
        slots = (self.state.data / "pg_replslot").glob(f"{SLOT}*")
        for made in [*(self.state.folder / name for name in (".config", ".local", "run", "backup")), *slots]:
            if made.exists():
                shutil.rmtree(made)
