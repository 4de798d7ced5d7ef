"""Server processes: starting them, finding them again by their data directory, and signalling them.

A process counts as a server only if its command line names the data directory, because pids are reused. A zombie counts
as dead, because it serves no client, even if its parent never reaps it.
"""

import contextlib
import fcntl
import os
import pickle
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import repeat
from pathlib import Path
from typing import IO, Any

import psutil

from labkit._internal import interrupts, notebook_context, open_files
from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.capabilities import SignalTiming
from labkit.clusters.system import procfs, shared_memory
from labkit.clusters.system.external_commands import FIXED_LOCALE, run_without_terminal
from labkit.clusters.system.owner_access import retry_as_owner
from labkit.clusters.system.server_account import ServerAccount
from labkit.errors import WaitTimeout

_PROGRAMS = {"postgres", "initdb", "pg_basebackup", "pg_rewind", "pg_ctl", "patroni", "etcd", "pg_autoctl", "repmgrd"}
# `make generated` writes the load balancers' process names below. Do not edit them.
_PROGRAMS |= {
    # generated: balancers' processes
    "haproxy",
    "envoy",
    "pgbouncer",
    "pgpool",
    # end of generated
}
COPY_COMMAND = ("cp", "-R", "-p", "-P", "--")
"""The command that copies a new cluster's data. `find_processes_in_folder` recognizes it by these exact arguments."""
UNREADABLE_PROCESS_ERRORS = (psutil.Error, OSError, SystemError)
"""The errors for which a search of all processes skips one: it has exited, or access to it is denied.

On macOS, psutil 7.2.2 can raise SystemError instead of AccessDenied from `cmdline`, `environ` and, for a long name,
`name`.
"""
_LAUNCHED: dict[int, subprocess.Popen[bytes]] = {}
"""Servers that are children of this Python process, to be reaped when they exit."""
_ORPHANS: list[psutil.Process] = []
"""The programs that this process has started through `_ORPHAN_LAUNCHER`."""
_ORPHAN_LAUNCHER = Path(__file__).with_name("orphan_launcher.py")
_PAUSE_BEFORE_SIGNAL_S = 0.005
"""A pause just before a server is killed or frozen.

Preparing the signals takes CPU time away from the server. The pause lets the server return to its normal pace first.
"""


def launch_detached(
    argv: Sequence[str], account: ServerAccount, log: Path, folder: Path, extra: Mapping[str, str] | None = None
) -> int:
    """Start a program that outlives this process, with its output appended to `log`, and return its pid.

    The program's environment is `build_server_environment()` plus the variables in `extra`. In a Jupyter kernel, the
    program is started as an orphan, because VS Code sends its Interrupt and Restart to all descendants of the kernel.
    """
    open_files.raise_open_file_limit()  # PgBouncer and Envoy keep the limit that they inherit
    options: dict[str, Any] = {
        **account.subprocess_arguments(argv),
        "cwd": os.fspath(folder.absolute()),
        "env": build_server_environment(extra),
        "start_new_session": True,
    }
    with log.open("ab") as output, interrupts.defer_interrupts():
        if notebook_context.get_kernel_shell() is not None:
            return _launch_orphan(options, output)
        process = subprocess.Popen(**options, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        _LAUNCHED[process.pid] = process
    return process.pid


def _launch_orphan(options: Mapping[str, Any], output: IO[bytes]) -> int:
    """Start a program with these Popen `options` outside this process's tree, and return its pid. Raises as Popen."""
    launcher = subprocess.run(
        [sys.executable, "-I", "-S", str(_ORPHAN_LAUNCHER)],
        input=pickle.dumps(options),
        stdout=subprocess.PIPE,
        stderr=output,
        cwd="/",
        start_new_session=True,
        check=True,
    )
    result: int | Exception = pickle.loads(launcher.stdout)
    if isinstance(result, Exception):
        raise result
    with contextlib.suppress(psutil.NoSuchProcess):  # the program has already exited; its log says why
        _ORPHANS.append(psutil.Process(result))
    return result


def list_launched_orphans() -> list[int]:
    """Return the pids of the running programs that `launch_detached` has started outside this process's tree."""
    for process in list(_ORPHANS):
        if not process.is_running():
            with contextlib.suppress(ValueError):  # another thread has removed it
                _ORPHANS.remove(process)
    return [process.pid for process in _ORPHANS]


def run_as_server_account(
    argv: Sequence[str],
    account: ServerAccount,
    folder: Path,
    extra: Mapping[str, str] | None = None,
    deadline_s: float | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run a program as `account` and return its result, whatever its exit status. Raises OSError, TimeoutExpired.

    Pass `deadline_s` for a program that may ask for a password, such as repmgr: it then runs without a terminal.
    """
    options: dict[str, Any] = {
        **account.subprocess_arguments(argv),
        "cwd": folder,
        "env": build_server_environment(extra),
    }
    if deadline_s is not None:
        return run_without_terminal(**options, deadline_s=deadline_s)
    return subprocess.run(**options, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def build_server_environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return a minimal environment for PostgreSQL's programs.

    labkit's own environment may contain secrets, or PG* variables that would change the programs' behaviour.
    """
    inherited = ("PATH", "LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH", "DYLD_FALLBACK_LIBRARY_PATH", "TMPDIR")
    # Without LC_ALL, a macOS postmaster becomes multithreaded while it reads the locale, and refuses to start.
    variables = {name: os.environ[name] for name in inherited if name in os.environ} | FIXED_LOCALE
    # Replicas and tools must not send a password to a process that has taken a dead server's port. libpq before version
    # 16 ignores PGREQUIREAUTH.
    return variables | {"PGREQUIREAUTH": "scram-sha-256"} | dict(extra or {})


def was_started_without_require_auth(data: Path) -> bool:
    """Return whether a running server was started without PGREQUIREAUTH; False if that cannot be determined."""
    with contextlib.suppress(psutil.Error, OSError):
        process = find_postmaster(data)
        return process is not None and "PGREQUIREAUTH" not in retry_as_owner(process.pid, process.environ)
    return False


def find_postmaster(data: Path) -> psutil.Process | None:
    """Return the live postmaster of a data directory; None if there is none, even if postmaster.pid exists."""
    pid = read_postmaster_pid(data)
    if pid is None:
        return None
    process = _find_live_process(pid)
    with contextlib.suppress(psutil.Error):
        if process is not None and str(data) in process.cmdline():
            return process
    return None


def find_postmaster_to_observe(data: Path) -> psutil.Process | None:
    """Return the postmaster as `find_postmaster` does, but only for reading its state. Never signal the result.

    If its command line cannot be read, recognise it by its working directory. Raise if that fails too, so that a failed
    reading never means that the server has stopped.
    """
    with OptionalReading():
        return find_postmaster(data)
    pid = read_postmaster_pid(data)
    if pid and (process := _find_live_process(pid)):
        with OptionalReading():
            if process.name() == "postgres" and data.samefile(retry_as_owner(pid, process.cwd)):
                return process
    return find_postmaster(data)


def read_postmaster_pid(data: Path) -> int | None:
    """Return the pid in postmaster.pid, which may be stale; None if the file cannot be read."""
    try:
        return int((data / "postmaster.pid").read_text(encoding="utf-8").split("\n", 1)[0])
    except OSError, ValueError:
        return None


def list_process_tree(process: psutil.Process) -> list[psutil.Process]:
    """Return a process followed by all its current descendants."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return [process, *process.children(recursive=True)]
    return []


def signal_all(processes: Sequence[psutil.Process], number: signal.Signals) -> None:
    """Send a signal to each of the processes that still exists."""
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def signal_tree(process: psutil.Process, number: signal.Signals) -> tuple[list[psutil.Process], SignalTiming]:
    """Signal a postmaster and all its children simultaneously; return the processes and the signals' timing.

    The postmaster gets SIGSTOP first, so that it forks no more children. Its children keep working until all processes
    get the signal `number`.
    """
    signal_all([process], signal.SIGSTOP)
    deadline = time.monotonic() + 1.0
    while not _is_stopped(process) and time.monotonic() < deadline:  # let a fork in progress finish first
        time.sleep(0.0005)
    members = list_process_tree(process)
    return members, signal_simultaneously(members, number)


def _is_stopped(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() in (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE)
    return True


def find_processes_in_folder(folder: Path) -> list[psutil.Process]:
    """Return the PostgreSQL-related processes whose working directory is inside `folder`.

    These are servers, backends of a dead postmaster, and programs that a killed labkit process had started there.
    """
    matches = []
    for pid in psutil.pids():
        with contextlib.suppress(*UNREADABLE_PROCESS_ERRORS):
            # Filter through /proc first, which is ten times faster than psutil.
            if procfs.HAS_PROCFS and not procfs.read_cwd(pid).startswith(str(folder)):
                continue
            process = psutil.Process(pid)
            if not _is_labkit_program(process) or process.status() == psutil.STATUS_ZOMBIE:
                continue
            if Path(retry_as_owner(pid, process.cwd).removesuffix(" (deleted)")).is_relative_to(folder):
                matches.append(process)
    return matches


def _is_labkit_program(process: psutil.Process) -> bool:
    """Return whether a process runs one of the programs that labkit starts.

    `cp` counts only if it has the arguments of COPY_COMMAND, because a user may be running `cp` too.
    """
    if (name := process.name()) == COPY_COMMAND[0]:
        return process.cmdline()[: len(COPY_COMMAND)] == list(COPY_COMMAND)
    return name in _PROGRAMS


def kill_processes_in_folder(folder: Path, deadline_s: float = 10.0) -> bool:
    """Send SIGKILL to all PostgreSQL-related processes in `folder` until none is left; return whether there were any.

    Also free the shared memory of the dead servers there. `folder` is a data directory, a node's folder or a cluster's.
    Raises WaitTimeout.
    """
    deadline, killed_any = time.monotonic() + deadline_s, False
    # Repeat: a process may have forked between being listed and being killed.
    while remaining := find_processes_in_folder(folder):
        killed_any = True
        remaining += _freeze_children_of_initdb(remaining)
        with shared_memory.release_after_kill({process.pid for process in remaining}):
            signal_all(remaining, signal.SIGKILL)
            wait_for_exit(remaining, deadline - time.monotonic(), f"the processes in {folder}")
    for data in (folder, folder / "data", *folder.glob("*/data")):
        shared_memory.release_server_segments(data)
    return killed_any


def _freeze_children_of_initdb(processes: Sequence[psutil.Process]) -> list[psutil.Process]:
    """Send SIGSTOP to every initdb among `processes` and to its descendants, and return the descendants.

    The descendants include shells, which `find_processes_in_folder` does not list.
    """
    children = []
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.name() == "initdb":
                children += signal_tree(process, signal.SIGSTOP)[0][1:]
    return children


def wait_for_exit(processes: Sequence[psutil.Process], deadline_s: float, what: str) -> None:
    """Wait until all `processes` have exited. Raises WaitTimeout, whose message refers to them as `what`."""
    began = time.monotonic()
    for awaited in processes:
        while not _has_exited(awaited):
            if (waited_s := time.monotonic() - began) > deadline_s:
                left = [process.pid for process in processes if not _has_exited(process)]
                raise WaitTimeout(f"timed out after {deadline_s:g} s waiting for {what} to exit; still running: {left}")
            # Poll fast at first, because during a failover this wait adds to the outage that is being measured.
            time.sleep(0.001 if waited_s < 0.05 else 0.005)
    reap_children()  # the last process may have become a zombie just after `_has_exited` had tried to reap it


def _has_exited(process: psutil.Process) -> bool:
    reap_children()
    try:
        if not process.is_running():
            return True
        if process.status() != psutil.STATUS_ZOMBIE:
            return False
    except psutil.NoSuchProcess:
        return True
    except psutil.AccessDenied:
        return False
    with contextlib.suppress(psutil.NoSuchProcess, psutil.AccessDenied):
        # Linux reports a zombie once the main thread has exited, but other threads hold its ports until they exit too.
        return process.num_threads() <= 1
    return True


def reap_children() -> None:
    """Reap the servers that this process launched and that have exited."""
    for pid, process in list(_LAUNCHED.items()):
        if process.poll() is not None:
            _LAUNCHED.pop(pid, None)


def _find_live_process(pid: int) -> psutil.Process | None:
    reap_children()
    with contextlib.suppress(psutil.Error, ValueError):
        process = psutil.Process(pid)
        if process.status() != psutil.STATUS_ZOMBIE:
            return process
    return None


def signal_simultaneously(processes: Sequence[psutil.Process], number: signal.Signals) -> SignalTiming:
    """Send SIGKILL or SIGSTOP to all `processes` as simultaneously as possible, and return the time of the signals.

    A real crash stops all processes at once. With signals, some keep working between the first signal and the last,
    which distorts the measured data loss: once the WAL senders are dead, backends acknowledge rows that no replica
    receives.

    Signalling one process at a time is too slow, because each process that wakes up preempts labkit. PostgreSQL's
    processes share no process group, and a cgroup would need privileges. So on Linux, `_prepare_signal_trigger` sends
    all signals in one unprivileged system call.
    """
    pids = [process.pid for process in order_with_wal_senders_in_middle(processes)]
    with _prepare_signal_trigger(pids, number) as send, _use_realtime_priority():
        time.sleep(_PAUSE_BEFORE_SIGNAL_S)
        first_ns = time.monotonic_ns()
        send()
        _signal_sequentially(pids, number)  # in case `send` did nothing, as on systems other than Linux
        return SignalTiming(first_ns, time.monotonic_ns())


@contextlib.contextmanager
def _prepare_signal_trigger(pids: Sequence[int], number: signal.Signals) -> Iterator[Callable[[], object]]:
    """Yield a function that signals all `pids` in one system call; it does nothing where that is unsupported.

    The read end of a single pipe is opened once for each pid. Each descriptor is set up to signal its process when the
    pipe becomes readable (O_ASYNC, F_SETOWN and F_SETSIG in fcntl(2)), so one write to the pipe signals them all. The
    kernel signals the processes in reverse order of registration.
    """
    if sys.platform != "linux":
        yield lambda: None
        return
    with contextlib.ExitStack() as opened:
        try:
            reading, writing = os.pipe()
            opened.callback(os.close, writing)  # closed last, or closing it would send the signals
            opened.callback(os.close, reading)
            for pid in reversed(pids):
                descriptor = os.open(f"/proc/self/fd/{reading}", os.O_RDONLY)
                opened.callback(os.close, descriptor)
                with contextlib.suppress(ProcessLookupError):
                    fcntl.fcntl(descriptor, fcntl.F_SETOWN, pid)
                    fcntl.fcntl(descriptor, fcntl.F_SETSIG, number)
                    fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_ASYNC)
        except AttributeError, OSError:  # a Python without F_SETSIG, or too many open files
            opened.close()
            yield lambda: None
        else:
            yield partial(os.write, writing, b"!")


def _signal_sequentially(pids: Sequence[int], number: signal.Signals) -> None:
    remaining = iter(pids)
    while True:
        # deque(map(…)) runs the loop in C, where neither a thread switch nor garbage collection can interrupt it.
        with contextlib.suppress(ProcessLookupError):  # this process has exited; continue with the rest
            deque(map(os.kill, remaining, repeat(number)), maxlen=0)
            return


def order_with_wal_senders_in_middle(processes: Sequence[psutil.Process]) -> list[psutil.Process]:
    """Order processes so that signalling them does not bias data loss: WAL senders go in the middle.

    Killing the WAL senders first would overstate the loss, because backends would keep acknowledging commits. Killing
    them last would understate it, because they would have extra time to send WAL. So half of the backends come before
    the WAL senders, and half after. The order does not matter for synchronous commits, which are acknowledged only once
    a replica has them.
    """
    senders = [process for process in processes if is_wal_sender(process)]
    others = [process for process in processes if process not in senders]
    return [*others[1::2], *senders, *others[::2]]


def is_wal_sender(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.Error):
        return "walsender" in " ".join(process.cmdline())
    return False


@contextlib.contextmanager
def _use_realtime_priority() -> Iterator[None]:
    """Run this thread under SCHED_FIFO in the with-block, if permitted, so that no other process preempts it."""
    if sys.platform != "linux":
        yield
        return
    try:
        policy, parameters = os.sched_getscheduler(0), os.sched_getparam(0)
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    except OSError:  # not root
        policy = None
    try:
        yield
    finally:
        if policy is not None:
            os.sched_setscheduler(0, policy, parameters)
