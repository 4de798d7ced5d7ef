"""Programs that work beside embedded servers: a manager's agents, its store, relays.

Each leaves a note in the folder that it works in, so that another process finds and ends it, also after the lab was
killed. A server that an agent has started is not the agent's: it is ended by its own postmaster.pid. Where an agent is
a server itself, as a monitor is, its backends are the agent's.

A lab that is killed may have started a program and not noted its process, and a program that is killed leaves children:
each has in its environment whose it is, and is found by that.
"""

from __future__ import annotations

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

from labkit._internal import files
from labkit.clusters.system import processes, procfs, shared_memory
from labkit.clusters.system.account import Account
from labkit.errors import ClusterError

_SUFFIX = ".agent"
_SERVER = "postgres"
_GONE_S = 10.0
_WHOSE = "LABKIT_AGENT"


@dataclass(frozen=True)
class Agent:
    """One program, known by the `folder` that it works in and its `name` there."""

    name: str
    folder: Path

    @property
    def log(self) -> Path:
        return self.folder / f"{self.name}.log"

    @property
    def note(self) -> Path:
        return self.folder / f"{self.name}{_SUFFIX}"

    def start(self, command: Sequence[str], account: Account, environment: Mapping[str, str] | None = None) -> None:
        """Start it as `account`, so that it outlives this process; its output is appended to its log. No error if it
        runs already. Raises ClusterError if the program cannot be run."""
        if self.running():
            return
        noted: dict[str, Any] = {
            "command": list(command),
            "account": asdict(account),
            "environment": dict(environment or {}),  # which may hold a password
        }
        files.replace(self.note, json.dumps(noted), mode=0o600)
        marked = {**(environment or {}), _WHOSE: str(self.note)}
        try:
            pid = processes.launch(command, account, self.log, self.folder, marked)
        except (OSError, subprocess.SubprocessError) as error:
            raise ClusterError(f"{command[0]} cannot be run: {error}", node=self.name) from error
        with contextlib.suppress(psutil.NoSuchProcess):  # it has ended already: its log says why
            noted |= {"pid": pid, "created": _created(psutil.Process(pid))}
            files.replace(self.note, json.dumps(noted), mode=0o600)

    def start_again(self) -> None:
        """Start it as it was started last; no error if it runs. Raises ClusterError if it never was."""
        try:
            noted = json.loads(self.note.read_text(encoding="utf-8"))
        except FileNotFoundError:
            raise ClusterError("it was never started", node=self.name) from None
        self.start(noted["command"], Account(**noted["account"]), noted["environment"])

    def process(self) -> psutil.Process | None:
        """The program as it runs, paused or not; None if it does not."""
        processes.collect()
        with contextlib.suppress(OSError, ValueError, KeyError, psutil.Error):
            noted = json.loads(self.note.read_text(encoding="utf-8"))
            found = psutil.Process(noted["pid"])
            if _created(found) == noted["created"] and found.status() != psutil.STATUS_ZOMBIE:
                return found
        return None

    def running(self) -> bool:
        return self.process() is not None

    def members(self) -> list[psutil.Process]:
        """The program and its children, without the servers among them; empty if it does not run."""
        found = self.process()
        if found is None:
            return []
        with contextlib.suppress(psutil.NoSuchProcess):
            return processes.tree(found) if found.name() == _SERVER else _without_servers(found)
        return []

    def kill(self, deadline_s: float = 10.0) -> None:
        """SIGKILL to the program and its children; servers that it started go on. No error if it does not run."""
        processes.signal_all(self.members()[:1], signal.SIGSTOP)  # so that it makes no more meanwhile
        members = self.members()
        processes.signal_all(members, signal.SIGKILL)
        processes.wait_gone(members, deadline_s, self.name)
        if members:
            shared_memory.release(self.folder / "data")  # pg_auto_failover's monitor is a server itself
            shared_memory.release_semaphore(self.folder, members[0].pid)
            shared_memory.release_private({member.pid for member in members})

    def stop(self, deadline_s: float = 60.0, asked: signal.Signals = signal.SIGTERM) -> None:
        """Ask it to end, and SIGKILL if it has not in time. What it does with its server then is its own rule."""
        members = self.members()
        processes.signal_all(members[:1], asked)
        processes.signal_all(members, signal.SIGCONT)  # a paused one gets its signal when it continues
        with contextlib.suppress(ClusterError):
            processes.wait_gone(members, deadline_s, self.name)
            return
        self.kill()

    def pause(self) -> None:
        """SIGSTOP to the program and its children, servers left out."""
        processes.signal_all(self.members(), signal.SIGSTOP)

    def resume(self) -> None:
        processes.signal_all(self.members()[::-1], signal.SIGCONT)

    def log_tail(self, lines: int = 20) -> str:
        """The last lines that it wrote; empty if it has written none."""
        return files.tail(self.log, lines)


def _created(process: psutil.Process) -> float:
    """When a process was made: since boot, where the kernel says it. A date changes whenever the clock is corrected."""
    started = 19  # field 22 of proc_pid_stat(5)
    with contextlib.suppress(FileNotFoundError):
        return float(procfs.stat(process.pid)[1][started]) if procfs.HERE else process.create_time()
    raise psutil.NoSuchProcess(process.pid)


def found_in(folder: Path) -> list[Agent]:
    """The agents that were started in a cluster's folder or in one of its nodes', running or not."""
    notes = [*folder.glob(f"*{_SUFFIX}"), *folder.glob(f"*/*{_SUFFIX}")]
    return [Agent(note.stem, note.parent) for note in sorted(notes)]


def end_all(folder: Path) -> None:
    """End every agent of a cluster at once, so that none reacts to the end of another. Its servers go on."""
    there = found_in(folder)
    for agent in there:
        agent.pause()
    for agent in there:
        agent.kill()
    give_up = time.monotonic() + _GONE_S
    # Again and again: one that is killed may have started another since the list was made.
    while there and (left := _strays(there)):
        processes.signal_all(left, signal.SIGKILL)
        processes.wait_gone(left, give_up - time.monotonic(), f"what agents have started in {folder}")


def _strays(agents: Sequence[Agent]) -> list[psutil.Process]:
    """What was started by agents that do not run any more, or are not noted; without their servers."""
    notes, found = {str(agent.note) for agent in agents}, []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if process.environ().get(_WHOSE) in notes and process.name() != _SERVER:
                found.append(process)
    return found


def _without_servers(process: psutil.Process) -> list[psutil.Process]:
    """A process and what it has started, down to the first server of each branch."""
    found, left_out = [], set()
    for member in processes.tree(process):  # each after its parent
        with contextlib.suppress(psutil.NoSuchProcess):
            if member.name() == _SERVER or member.ppid() in left_out:
                left_out.add(member.pid)
            else:
                found.append(member)
    return found
