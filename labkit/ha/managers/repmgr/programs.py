"""repmgr and repmgrd at one node: their configuration, and running them as the servers' user."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from psycopg.conninfo import make_conninfo

from labkit._internal import files
from labkit.clusters.node import USERS
from labkit.clusters.system import conf_files, processes
from labkit.clusters.system.agents import Agent
from labkit.errors import ClusterError, WaitTimeout
from labkit.ha.managers.repmgr.server import SharedServer

DATABASE = "repmgr"
"""repmgr keeps its state in a database of its own, so that the lab's rows and its tables stay apart."""
SAYS_TROUBLE = 25
"""The exit status of `repmgr cluster show` if a node is not what it should be (errcode.h: ERR_NODE_STATUS)."""
SENDER_TIMEOUT = "wal_sender_timeout"
"""The one timing of a fence that is PostgreSQL's, in ms."""
_ERROR = re.compile(r"^ERROR: (.*)", re.MULTILINE)
# repmgr asks a node for its part in a switchover by ssh. All nodes are on this machine, so what ssh would run there is
# run here: by a shell, from its words joined by blanks, as ssh does it.
_SSH = """\
#!/bin/sh
while :; do
  case "$1" in
    -o | -l) shift 2 ;;
    -*) shift ;;
    *) break ;;
  esac
done
shift
exec /bin/sh -c "$*"
"""


@dataclass(frozen=True)
class Programs:
    """The two programs at a node. `number` is the node's in repmgr, `reached_at` where the others reach its server."""

    number: int
    server: SharedServer
    reached_at: tuple[str, int]

    @property
    def name(self) -> str:
        return self.server.state.name

    @property
    def folder(self) -> Path:
        return self.server.state.folder

    @property
    def agent(self) -> Agent:
        return Agent("repmgrd", self.folder)

    @property
    def slot(self) -> str:
        """The node's replication slot on whatever primary it follows."""
        return slot(self.number)

    @property
    def conninfo(self) -> str:
        """How repmgr reaches this node from any other; it goes into repmgr's table, so the password is elsewhere."""
        host, port = self.reached_at
        return make_conninfo(
            host=host,
            port=port,
            dbname=DATABASE,
            user=USERS["admin"],
            connect_timeout=2,
            sslmode="disable",
            gssencmode="disable",
        )

    def configure(self, timings: Mapping[str, int], passwords: Mapping[str, str]) -> None:
        """Write everything that the programs read. repmgrd is ended if it runs with another configuration."""
        self._put("repmgr.pgpass", "".join(f"*:*:*:{name}:{word}\n" for name, word in passwords.items()), 0o600)
        self.server.share_log()
        (self.folder / "bin").mkdir(mode=0o700, exist_ok=True)
        self.server.account.give(self.folder / "bin")
        self._put("bin/ssh", _SSH, 0o700)
        self._put("bin/start-server", self.server.script(), 0o700)
        told = self._configuration(timings)
        if not self._has("repmgr.conf", told):
            self.agent.stop()
            self._put("repmgr.conf", told, 0o600)

    def _configuration(self, timings: Mapping[str, int]) -> str:
        repmgr, file = str(self.server.binaries / "repmgr"), str(self.folder / "repmgr.conf")
        told = {
            "node_id": self.number,
            "node_name": self.name,
            "conninfo": self.conninfo,
            "data_directory": self.server.state.data,
            "replication_user": USERS["replication"],
            "passfile": self._passfile,
            "use_replication_slots": "yes",
            "pg_bindir": self.server.binaries,
            "failover": "automatic",
            "promote_command": shlex.join([repmgr, "standby", "promote", "-f", file, "--log-to-file"]),
            "follow_command": shlex.join([repmgr, "standby", "follow", "-f", file, "--log-to-file"])
            + " --upstream-node-id=%n",
            "service_start_command": shlex.quote(str(self.folder / "bin" / "start-server")),
            **{name: value for name, value in timings.items() if name != SENDER_TIMEOUT},
        }
        if "child_nodes_disconnect_timeout" in timings:
            stop = [str(self.server.binaries / "pg_ctl"), "stop", f"--pgdata={self.server.state.data}"]
            told["child_nodes_disconnect_command"] = shlex.join([*stop, "--mode=immediate"])
        return conf_files.text(told)

    def watch(self) -> None:
        """Start repmgrd. One that runs is left alone, and resumed if it is paused."""
        self.agent.resume()
        command = [str(self.server.binaries / "repmgrd"), "-f", str(self.folder / "repmgr.conf")]
        self.agent.start([*command, "--daemonize=false", "--no-pid-file"], self.server.account, self._environment)

    def tell(self, *words: str, deadline_s: float = 120.0, accepted: tuple[int, ...] = (0,)) -> str:
        """Run repmgr here; returns its output. Raises ClusterError with its message if it fails, WaitTimeout."""
        command = [str(self.server.binaries / "repmgr"), "-f", str(self.folder / "repmgr.conf"), *words]
        path = f"{self.folder / 'bin'}:{processes.environment().get('PATH', '/usr/bin:/bin')}"
        extra = {**self._environment, "PATH": path}
        try:
            ran = processes.run(command, self.server.account, self.folder, extra, deadline_s)
        except subprocess.TimeoutExpired as error:
            what = " ".join(words[:2])
            raise WaitTimeout(f"timed out after {deadline_s:g} s waiting for repmgr {what}", node=self.name) from error
        if ran.returncode not in accepted:
            why = "; ".join(_ERROR.findall(ran.stderr)) or f"exit {ran.returncode}"
            raise ClusterError(f"repmgr {' '.join(words[:2])} failed: {why}", node=self.name, log_tail=ran.stderr)
        return ran.stdout

    @property
    def _passfile(self) -> Path:
        return self.folder / "repmgr.pgpass"

    @property
    def _environment(self) -> Mapping[str, str]:
        return {"PGPASSFILE": str(self._passfile)}

    def _has(self, name: str, text: str) -> bool:
        file = self.folder / name
        return file.exists() and file.read_text(encoding="utf-8") == text

    def _put(self, name: str, text: str, mode: int) -> None:
        """Write a file of the servers' user."""
        if not self._has(name, text):
            files.replace(self.folder / name, text, mode=mode)
            self.server.account.give(self.folder / name)


def slot(number: int) -> str:
    """The replication slot that repmgr gives the node of that number."""
    return f"repmgr_slot_{number}"
