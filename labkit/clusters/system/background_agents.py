"""Background programs that run next to embedded servers: an HA manager's agents, its DCS, and relays.

This module calls each of them an agent. An agent's pid and command line are stored in a record file in its working
folder, so that another process can find and stop it, even after labkit was killed.

Killing or pausing an agent also affects its child processes. The exception is a PostgreSQL server that the agent
started, which is stopped separately, through its postmaster.pid. If the agent is itself a server, as pg_auto_failover's
monitor is, its backends are affected too.

labkit may be killed before it records a pid, and a killed agent may leave children. To find such processes, labkit
starts each agent with the environment variable LABKIT_AGENT, which names its record file and is inherited by its
children.
"""

import contextlib
import json
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import psutil

from labkit._internal import files, interrupts
from labkit.clusters.operation_events import mark_effect
from labkit.clusters.system import processes, procfs, shared_memory
from labkit.clusters.system.owner_access import retry_as_owner
from labkit.clusters.system.server_account import ServerAccount
from labkit.errors import ClusterError

_RECORD_SUFFIX = ".agent"
_SERVER_PROGRAM = "postgres"
_EXIT_TIMEOUT_S = 10.0
_OWNER_VARIABLE = "LABKIT_AGENT"


@dataclass(frozen=True)
class BackgroundAgent:
    """One background program, identified by its working `folder` and its `name` in that folder."""

    name: str
    folder: Path

    @property
    def log_file(self) -> Path:
        return self.folder / f"{self.name}.log"

    @property
    def launch_record_file(self) -> Path:
        return self.folder / f"{self.name}{_RECORD_SUFFIX}"

    def start(
        self, command: Sequence[str], account: ServerAccount, environment: Mapping[str, str] | None = None
    ) -> None:
        """Start the program as `account`, detached from this process, with its output appended to its log.

        Do nothing if it is already running. Raises ClusterError if the program cannot be run.
        """
        if self.running():
            return
        record: dict[str, Any] = {
            "folder": str(self.folder),
            "command": list(command),
            "account": asdict(account),
            "environment": dict(environment or {}),  # may contain a password, hence the file mode 0600
        }
        files.write_atomically(self.launch_record_file, json.dumps(record), mode=0o600)
        variables = {**(environment or {}), _OWNER_VARIABLE: str(self.launch_record_file)}
        with interrupts.defer_interrupts():  # without its recorded pid, the agent would count as stopped
            try:
                pid = processes.launch_detached(command, account, self.log_file, self.folder, variables)
            except (OSError, subprocess.SubprocessError) as error:
                raise ClusterError(f"{command[0]} cannot be run: {error}", node=self.name) from error
            with contextlib.suppress(psutil.NoSuchProcess):  # the program has already exited; its log says why
                record |= {"pid": pid, "created": _read_start_time(psutil.Process(pid))}
                files.write_atomically(self.launch_record_file, json.dumps(record), mode=0o600)

    def relaunch(self, command: Sequence[str] = ()) -> None:
        """Start the program as it was last started, unless it is running. `command` replaces its command line.

        Raises ClusterError if it never ran.
        """
        try:
            record = json.loads(self.launch_record_file.read_text(encoding="utf-8"))
        except FileNotFoundError:
            raise ClusterError("the agent was never started", node=self.name) from None
        self.start(command or record["command"], ServerAccount(**record["account"]), record["environment"])

    def process(self) -> psutil.Process | None:
        """Return the agent's process, paused or not; None if it is not running."""
        processes.reap_children()
        with contextlib.suppress(OSError, ValueError, KeyError, psutil.Error):
            record = json.loads(self.launch_record_file.read_text(encoding="utf-8"))
            process = psutil.Process(record["pid"])
            if _read_start_time(process) == record["created"] and process.status() != psutil.STATUS_ZOMBIE:
                # A copy of the folder has the record too. Only a folder that was moved takes the process along.
                return process if record.get("folder") == str(self.folder) or self._works_here(process) else None
        return None

    def _works_here(self, process: psutil.Process) -> bool:
        return Path(retry_as_owner(process.pid, process.cwd)).is_relative_to(self.folder.resolve())

    def running(self) -> bool:
        return self.process() is not None

    def process_tree(self) -> list[psutil.Process]:
        """Return the agent's process and its children, except PostgreSQL servers; empty if it is not running."""
        process = self.process()
        if process is None:
            return []
        with contextlib.suppress(psutil.NoSuchProcess):
            is_server = process.name() == _SERVER_PROGRAM
            return processes.list_process_tree(process) if is_server else _list_tree_without_servers(process)
        return []

    def kill(self, deadline_s: float = 10.0) -> None:
        """Send SIGKILL to the agent and its children, if it is running. Servers that it started keep running."""
        if parent := self.process_tree()[:1]:
            mark_effect()
        processes.signal_all(parent, signal.SIGSTOP)  # keep the agent from forking more children
        members = self.process_tree()
        processes.signal_all(members, signal.SIGKILL)
        processes.wait_for_exit(members, deadline_s, self.name)
        if members:
            # pg_auto_failover's monitor runs PostgreSQL in this folder, and SIGKILL leaves its shared memory behind.
            shared_memory.release_server_segments(self.folder / "data")
            shared_memory.release_pg_autoctl_semaphore(self.folder, members[0].pid)
            shared_memory.remove_ipc_private_segments({member.pid for member in members})

    def stop(self, deadline_s: float = 60.0, stop_signal: signal.Signals = signal.SIGTERM) -> None:
        """Send `stop_signal` to the agent, and kill it if it still runs after `deadline_s`.

        Whether its PostgreSQL server stops too is up to the agent.
        """
        members = self.process_tree()
        processes.signal_all(members[:1], stop_signal)
        processes.signal_all(members, signal.SIGCONT)  # a paused process would not handle the stop signal
        with contextlib.suppress(ClusterError):
            processes.wait_for_exit(members, deadline_s, self.name)
            return
        self.kill()

    def pause(self) -> None:
        """Send SIGSTOP to the agent and its children, except PostgreSQL servers."""
        members = self.process_tree()
        mark_effect()
        processes.signal_all(members, signal.SIGSTOP)

    def resume(self) -> None:
        processes.signal_all(self.process_tree()[::-1], signal.SIGCONT)

    def log_tail(self, lines: int = 20) -> str:
        """Return the last lines of the agent's log; empty if there are none."""
        return files.read_tail(self.log_file, lines)


def _read_start_time(process: psutil.Process) -> float:
    """Return a process's start time. Use the time since boot if /proc exists, because the wall clock can jump."""
    starttime_index = 19  # field 22 of proc_pid_stat(5)
    with contextlib.suppress(FileNotFoundError):
        return float(procfs.read_stat(process.pid)[1][starttime_index]) if procfs.HAS_PROCFS else process.create_time()
    raise psutil.NoSuchProcess(process.pid)


def find_agents(folder: Path) -> list[BackgroundAgent]:
    """Return the agents, running or not, that were started in a cluster's folder or in one of its nodes' folders."""
    records = [*folder.glob(f"*{_RECORD_SUFFIX}"), *folder.glob(f"*/*{_RECORD_SUFFIX}")]
    return [BackgroundAgent(record.stem, record.parent) for record in sorted(records)]


def kill_all_agents(folder: Path, spare: str = "") -> None:
    """Kill all agents of a cluster, pausing them first so that none reacts to another's death. Servers keep running.

    `spare` names an agent that keeps running too.
    """
    agents = [agent for agent in find_agents(folder) if agent.name != spare]
    for agent in agents:
        agent.pause()
    for agent in agents:
        agent.kill()
    deadline = time.monotonic() + _EXIT_TIMEOUT_S
    # Repeat: a process may have forked between being listed and being killed.
    while agents and (orphans := _find_orphans(agents)):
        processes.signal_all(orphans, signal.SIGKILL)
        processes.wait_for_exit(orphans, deadline - time.monotonic(), f"the agents' processes in {folder}")


def _find_orphans(agents: Sequence[BackgroundAgent]) -> list[psutil.Process]:
    """Return the leftover processes of killed `agents`, found by LABKIT_AGENT. PostgreSQL servers are omitted."""
    records, orphans = {str(agent.launch_record_file) for agent in agents}, []
    for process in psutil.process_iter():
        with contextlib.suppress(*processes.UNREADABLE_PROCESS_ERRORS):
            environment = retry_as_owner(process.pid, process.environ)
            if environment.get(_OWNER_VARIABLE) in records and process.name() != _SERVER_PROGRAM:
                orphans.append(process)
    return orphans


def _list_tree_without_servers(process: psutil.Process) -> list[psutil.Process]:
    """Return a process and its descendants, except PostgreSQL servers and their descendants."""
    members, excluded = [], set()
    for member in processes.list_process_tree(process):  # parents come before their children
        with contextlib.suppress(psutil.NoSuchProcess):
            if member.name() == _SERVER_PROGRAM or member.ppid() in excluded:
                excluded.add(member.pid)
            else:
                members.append(member)
    return members
