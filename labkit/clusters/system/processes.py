"""Server processes: find one again by its data directory, start it, signal its tree.

A process is taken for a server only if its command line names that data directory: pid numbers get reused. A zombie
counts as dead, because it serves no client, even where its parent never collects it.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

from labkit.clusters.powers import Signalled
from labkit.clusters.system import procfs, shared_memory
from labkit.clusters.system.account import Account
from labkit.clusters.system.one_moment import signal_together
from labkit.clusters.system.programs import FIXED
from labkit.errors import WaitTimeout

_PROGRAMS = {"postgres", "initdb", "pg_basebackup", "pg_rewind", "pg_ctl", "patroni", "etcd", "pg_autoctl", "repmgrd"}
_PROGRAMS |= {
    # generated: balancers' processes
    "haproxy",
    "envoy",
    "pgbouncer",
    "pgpool",
    # end of generated
}
COPY = ("cp", "-R", "-p", "-P", "--")
"""How the data of a new cluster is copied, in words by which `within` knows it."""
_LAUNCHED: dict[int, subprocess.Popen[bytes]] = {}
"""Servers that are children of this Python process, to be collected when they end."""


def launch(
    argv: Sequence[str], account: Account, log: Path, folder: Path, extra: Mapping[str, str] | None = None
) -> int:
    """Start a program that outlives this process; its output is appended to `log`. Returns its pid.

    `extra`: variables of its environment, on top of `environment`.
    """
    with log.open("ab") as output:
        process = subprocess.Popen(
            **account.starting(argv),
            cwd=folder,
            env=environment(extra),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    _LAUNCHED[process.pid] = process
    return process.pid


def run(
    argv: Sequence[str],
    account: Account,
    folder: Path,
    extra: Mapping[str, str] | None = None,
    deadline_s: float | None = None,
) -> subprocess.CompletedProcess[str]:
    """As `launch`, but wait for its end, whatever its exit status is. Raises OSError, TimeoutExpired."""
    return subprocess.run(
        **account.starting(argv),
        cwd=folder,
        env=environment(extra),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=deadline_s,
    )


def environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """What PostgreSQL's programs get to see: none of the lab's own environment, which may hold secrets, or PG* names
    that would change what they do."""
    kept = ("PATH", "LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH", "DYLD_FALLBACK_LIBRARY_PATH", "TMPDIR")
    # Without LC_ALL a macOS postmaster becomes multithreaded while it reads the locale, and gives up.
    own = {name: os.environ[name] for name in kept if name in os.environ} | FIXED
    # Replicas and tools give no password to whoever has taken a dead server's port. A libpq before 16 ignores this.
    return own | {"PGREQUIREAUTH": "scram-sha-256"} | dict(extra or {})


def is_unguarded(data: Path) -> bool:
    """Whether a server runs that was started without PGREQUIREAUTH, as far as the system tells."""
    with contextlib.suppress(psutil.Error, OSError):
        process = postmaster(data)
        return process is not None and "PGREQUIREAUTH" not in process.environ()
    return False


def postmaster(data: Path) -> psutil.Process | None:
    """The live server of a data directory; None if there is none, whatever postmaster.pid says."""
    pid = recorded_pid(data)
    if pid is None:
        return None
    process = _alive(pid)
    with contextlib.suppress(psutil.Error):
        if process is not None and str(data) in process.cmdline():
            return process
    return None


def recorded_pid(data: Path) -> int | None:
    """The pid in postmaster.pid, which may be stale; None without a readable one."""
    try:
        return int((data / "postmaster.pid").read_text(encoding="utf-8").split("\n", 1)[0])
    except (OSError, ValueError):
        return None


def tree(process: psutil.Process) -> list[psutil.Process]:
    """The postmaster and its children as they are now, the postmaster first."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return [process, *process.children(recursive=True)]
    return []


def signal_all(processes: Sequence[psutil.Process], number: signal.Signals) -> None:
    """Send a signal to each that still exists."""
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def signal_tree(process: psutil.Process, number: signal.Signals) -> tuple[list[psutil.Process], Signalled]:
    """Signal a postmaster and all its children at one moment; who they are, and when it was.

    The postmaster is stopped before, and makes no more children; until the signal the others work on.
    """
    signal_all([process], signal.SIGSTOP)
    give_up = time.monotonic() + 1.0
    while not _stands(process) and time.monotonic() < give_up:  # it may be making a child just now
        time.sleep(0.0005)
    members = tree(process)
    return members, signal_together(members, number)


def _stands(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() in (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE)
    return True


def within(folder: Path) -> list[psutil.Process]:
    """PostgreSQL's programs that work inside `folder`: servers, backends left by a dead postmaster, and whatever a
    killed lab had started there."""
    found = []
    for pid in psutil.pids():
        with contextlib.suppress(psutil.Error, OSError):
            if procfs.HERE and not procfs.cwd(pid).startswith(str(folder)):  # most, at a tenth of psutil's cost
                continue
            process = psutil.Process(pid)
            if not _is_ours(process) or process.status() == psutil.STATUS_ZOMBIE:
                continue
            if Path(process.cwd().removesuffix(" (deleted)")).is_relative_to(folder):
                found.append(process)
    return found


def _is_ours(process: psutil.Process) -> bool:
    """Of `cp` only the one that makes a new replica: a user may be copying a server's files."""
    if (name := process.name()) == COPY[0]:
        return process.cmdline()[: len(COPY)] == list(COPY)
    return name in _PROGRAMS


def end_within(folder: Path, deadline_s: float = 10.0) -> bool:
    """SIGKILL everything of PostgreSQL that works inside `folder`, until nothing does; whether anything did.

    Free the shared memory of the dead servers there: `folder` is a data directory, a node's folder or a cluster's.
    Raises WaitTimeout.
    """
    give_up, found = time.monotonic() + deadline_s, False
    # Again and again: one that is killed may have started another since the list was made.
    while left := within(folder):
        found = True
        left += _freeze_children_of_initdb(left)
        with shared_memory.released_after({process.pid for process in left}):
            signal_all(left, signal.SIGKILL)
            wait_gone(left, give_up - time.monotonic(), f"what works in {folder}")
    for data in (folder, folder / "data", *folder.glob("*/data")):
        shared_memory.release(data)
    return found


def _freeze_children_of_initdb(processes: Sequence[psutil.Process]) -> list[psutil.Process]:
    """Stop and return initdb's children: it starts its servers through a shell, which `within` does not recognize."""
    children = []
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.name() == "initdb":
                children += signal_tree(process, signal.SIGSTOP)[0][1:]
    return children


def wait_gone(processes: Sequence[psutil.Process], deadline_s: float, what: str) -> None:
    """Until none of them is alive. Raises WaitTimeout."""
    began = time.monotonic()
    for awaited in processes:
        while not _gone(awaited):
            if (waited_s := time.monotonic() - began) > deadline_s:
                left = [process.pid for process in processes if not _gone(process)]
                raise WaitTimeout(f"timed out after {deadline_s:g} s waiting for {what} to end; still there: {left}")
            time.sleep(0.001 if waited_s < 0.05 else 0.005)  # the end of a killed server is part of an outage


def _gone(process: psutil.Process) -> bool:
    collect()
    with contextlib.suppress(psutil.NoSuchProcess, psutil.AccessDenied):
        if not process.is_running():
            return True
        if process.status() != psutil.STATUS_ZOMBIE:
            return False
        # Linux calls a process a zombie when its first thread has ended; the others hold its ports until they have too.
        return process.num_threads() <= 1
    return True


def collect() -> None:
    """Collect servers of this process that have ended."""
    for pid, process in list(_LAUNCHED.items()):
        if process.poll() is not None:
            _LAUNCHED.pop(pid, None)


def _alive(pid: int) -> psutil.Process | None:
    collect()
    with contextlib.suppress(psutil.Error, ValueError):
        process = psutil.Process(pid)
        if process.status() != psutil.STATUS_ZOMBIE:
            return process
    return None
