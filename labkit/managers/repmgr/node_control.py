"""One node under repmgr: its configuration files, the repmgr command, the repmgrd daemon and the server."""

import re
import shlex
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from psycopg.conninfo import make_conninfo

from labkit.clusters.node import ROLE_NAMES
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.system import conf_files, processes
from labkit.clusters.system.background_agents import BackgroundAgent
from labkit.clusters.system.server_account_files import replace_file
from labkit.errors import ClusterError, WaitTimeout

DATABASE = "repmgr"
"""The separate database for repmgr's state, which keeps repmgr's tables apart from the experiments' data."""
EXIT_NODE_STATUS = 25
"""The exit status of `repmgr cluster show` if a node is in an unexpected state (errcode.h: ERR_NODE_STATUS)."""
SENDER_TIMEOUT = "wal_sender_timeout"
"""The one timing of the `-fenced` presets that goes into postgresql.conf instead of repmgr.conf. Its unit is ms."""
_ERROR = re.compile(r"^ERROR: (.*)", re.MULTILINE)
# During a switchover repmgr runs commands on other nodes through ssh. All nodes are on this machine, so this stand-in
# runs the command locally. Like ssh, it joins the arguments with spaces and passes them to a shell.
_SSH_STAND_IN = """\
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


class RepmgrServer(EmbeddedServer):
    """An embedded server that repmgr can also start, through a script, when the node rejoins or changes its role."""

    can_change_port = False

    def render_start_script(self) -> str:
        """Return a shell script that starts the server with labkit's settings, port and log file, and waits for it."""
        _, _, data, *options = self._command()
        command = [str(self.binaries / "pg_ctl"), "start", f"--pgdata={data}", f"--log={self.state.log_file}", "--wait"]
        command.append(f"--options={shlex.join(options)}")
        return f"#!/bin/sh\ncd {shlex.quote(str(self.state.folder))}\nexec {shlex.join(command)}\n"

    def make_log_writable(self) -> None:
        """Let the servers' user write to the log file, which the user who runs labkit created."""
        self._restrict_to_server_account(self.state.log_file)

    def prepare_to_start(self) -> None:
        """Remove leftovers of a crash that would keep the server from starting, and rewrite its settings."""
        self._remove_crash_leftovers()
        self.write_settings()


@dataclass(frozen=True)
class RepmgrNodeControl:
    """The repmgr command and the repmgrd daemon of one node.

    `number` is the node_id, and `peer_address` is the address at which other nodes reach the node's server.
    """

    number: int
    server: RepmgrServer
    peer_address: tuple[str, int]

    @property
    def name(self) -> str:
        return self.server.state.name

    @property
    def folder(self) -> Path:
        return self.server.state.folder

    @property
    def agent(self) -> BackgroundAgent:
        return BackgroundAgent("repmgrd", self.folder)

    @property
    def slot_name(self) -> str:
        """The name of the node's replication slot on its primary."""
        return format_slot_name(self.number)

    @property
    def conninfo(self) -> str:
        """The node's conninfo for repmgr. It is stored in repmgr.nodes, so the password is kept in a passfile."""
        host, port = self.peer_address
        return make_conninfo(
            host=host,
            port=port,
            dbname=DATABASE,
            user=ROLE_NAMES["admin"],
            connect_timeout=2,
            sslmode="disable",
            gssencmode="disable",
        )

    def configure(self, timings: Mapping[str, int], passwords: Mapping[str, str]) -> None:
        """Write repmgr.conf, the passfile and the helper scripts. Stop repmgrd if its configuration has changed."""
        self._write_file(
            "repmgr.pgpass", "".join(f"*:*:*:{name}:{password}\n" for name, password in passwords.items()), 0o600
        )
        self.server.make_log_writable()
        (self.folder / "bin").mkdir(mode=0o700, exist_ok=True)
        self.server.account.chown(self.folder / "bin")
        self._write_file("bin/ssh", _SSH_STAND_IN, 0o700)
        self._write_file("bin/start-server", self.server.render_start_script(), 0o700)
        text = self._render_config(timings)
        if not self._file_has_content("repmgr.conf", text):
            self.agent.stop()
            self._write_file("repmgr.conf", text, 0o600)

    def _render_config(self, timings: Mapping[str, int]) -> str:
        repmgr, file = str(self.server.binaries / "repmgr"), str(self.folder / "repmgr.conf")
        settings = {
            "node_id": self.number,
            "node_name": self.name,
            "conninfo": self.conninfo,
            "data_directory": self.server.state.data_directory,
            "replication_user": ROLE_NAMES["replication"],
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
            stop = [str(self.server.binaries / "pg_ctl"), "stop", f"--pgdata={self.server.state.data_directory}"]
            settings["child_nodes_disconnect_command"] = shlex.join([*stop, "--mode=immediate"])
        return conf_files.render_settings(settings)

    def start_repmgrd(self) -> None:
        """Start repmgrd unless it is running, and resume it if it is paused."""
        self.agent.resume()
        command = [str(self.server.binaries / "repmgrd"), "-f", str(self.folder / "repmgr.conf")]
        self.agent.start([*command, "--daemonize=false", "--no-pid-file"], self.server.account, self._environment)

    def run_repmgr(self, *arguments: str, deadline_s: float = 120.0, accepted: tuple[int, ...] = (0,)) -> str:
        """Run repmgr on this node and return its output.

        Raises ClusterError with its message if it fails, and WaitTimeout if it takes too long.
        """
        command = [str(self.server.binaries / "repmgr"), "-f", str(self.folder / "repmgr.conf"), *arguments]
        path = f"{self.folder / 'bin'}:{processes.build_server_environment().get('PATH', '/usr/bin:/bin')}"
        extra = {**self._environment, "PATH": path}
        label = f"repmgr {' '.join(arguments[:2])}"
        try:
            completed = processes.run_as_server_account(command, self.server.account, self.folder, extra, deadline_s)
        except subprocess.TimeoutExpired as error:
            raise WaitTimeout(f"timed out after {deadline_s:g} s waiting for {label}", node=self.name) from error
        if completed.returncode not in accepted:
            reason = "; ".join(_ERROR.findall(completed.stderr)) or f"exit {completed.returncode}"
            raise ClusterError(f"{label} failed: {reason}", node=self.name, log_tail=completed.stderr)
        return completed.stdout

    @property
    def _passfile(self) -> Path:
        return self.folder / "repmgr.pgpass"

    @property
    def _environment(self) -> Mapping[str, str]:
        return {"PGPASSFILE": str(self._passfile)}

    def _file_has_content(self, name: str, text: str) -> bool:
        file = self.folder / name
        return file.exists() and file.read_text(encoding="utf-8") == text

    def _write_file(self, name: str, text: str, mode: int) -> None:
        """Write a file owned by the servers' user, unless it already has this content."""
        if not self._file_has_content(name, text):
            replace_file(self.folder / name, text, self.server.account, mode)


def format_slot_name(number: int) -> str:
    """Return the name of the replication slot that repmgr creates for a node_id."""
    return f"repmgr_slot_{number}"
