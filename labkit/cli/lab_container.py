"""The entrypoint of the Compose service `lab`. It runs JupyterLab or a given command, and then stops the servers.

The clone is a bind mount, and holds the notebooks and runs. Embedded clusters and the home folder are on a volume.
"""

import contextlib
import os
import pwd
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import FrameType

import click
import psutil

from labkit._internal import files, paths
from labkit._internal.optional_readings import OptionalReading
from labkit.cli import error_text
from labkit.clusters.providers.docker import own_container
from labkit.clusters.providers.docker.engine import Engine
from labkit.errors import BadInput, LabkitError
from labkit.results import layout

_VOLUME = Path("/var/lib/labkit")
_IMAGE_FILES = Path("/opt/lab")
_ENGINE_SOCKET = Path("/var/run/docker.sock")
_JUPYTER_PORT = 61888
"""JupyterLab's port in the container. It is uncommon, because `labkit.http` cannot reach a backend on this port."""
_DEFAULT_HOST_PORT = 8888
_POLL_INTERVAL_S = 0.2
_MAX_CONTAINERS = 100
_LOCK_DEADLINE_S = 3600.0
_STOP_DEADLINE_S = 30.0
"""The time that the runs get to end, and then the command. The rest of `stop_grace_period` is for the servers."""


class _FolderInUse(LabkitError):
    """Another container holds the lock of a folder of clusters."""


def main(arguments: Sequence[str]) -> int:
    """Run a command as the clone's owner, by default JupyterLab, and return its exit code. Raises LabkitError.

    With `--exec` first, the command joins a container that is already set up, and leaves its servers running.
    """
    link = Path(os.environ[paths.CLUSTERS_VARIABLE])
    if arguments and arguments[0] == "--exec":
        if not link.is_symlink():
            raise LabkitError("the container is still starting; `docker compose logs lab` shows what it waits for")
        creator = link.lstat()  # the user of the running servers, whoever owns the clone by now
        _switch_user(creator.st_uid, creator.st_gid)
        os.execvp(arguments[1], list(arguments[1:]))
    link.unlink(missing_ok=True)  # as root, because the last start may have had another user
    storage = _switch_user(*_find_clone_owner())
    if arguments and not shutil.which(arguments[0]):
        raise BadInput(f"the container has no command {arguments[0]!r}; begin with labkit, papermill, python or bash")
    is_jupyter = list(arguments) in ([], ["labkit", "lab"])
    command, address = _prepare_jupyter() if is_jupyter else (arguments, "")
    _warn_if_image_is_outdated()
    _leave_joined_networks()
    with _claim_clusters_folder(storage, wait=is_jupyter) as clusters:
        link.symlink_to(clusters)
        try:
            return _supervise(command, address)
        finally:
            _leave_joined_networks()
            if any(clusters.glob("*/cluster.json")):
                subprocess.run(
                    ["labkit", "down", "--all"],
                    stdin=subprocess.DEVNULL,
                    stdout=sys.stderr,
                    check=False,
                    start_new_session=True,
                )


def _find_clone_owner() -> tuple[int, int]:
    """Return the user and group ID of the clone's owner.

    With Docker Desktop or rootless Docker, that user may be root: they map root's files to the host's user.
    """
    clone = paths.project_folder()
    # Docker Desktop's file system reports the last user who accessed a folder as its owner. Each user has separate
    # clusters on the volume, so following that owner would hide the clusters of the last start.
    with OptionalReading():
        file_systems = {mount.mountpoint: mount.fstype for mount in psutil.disk_partitions(all=True)}
        if file_systems.get(str(clone)) == "fakeowner":
            return os.geteuid(), os.getegid()
    status = clone.stat()
    return status.st_uid, status.st_gid


def _switch_user(uid: int, gid: int) -> Path:
    """Become a user, with access to the engine, and return that user's folder on the volume. Raises BadInput."""
    storage = _VOLUME / str(uid)
    home = storage / "home"
    if os.geteuid() == 0:
        for folder, mode in ((storage, 0o711), (home, 0o700)):
            folder.mkdir(mode, parents=True, exist_ok=True)
            os.chown(folder, uid, gid)
        if all(user.pw_uid != uid for user in pwd.getpwall()):  # initdb needs a user name
            with Path("/etc/passwd").open("a", encoding="utf-8") as users:
                users.write(f"lab:x:{uid}:{gid}::{home}:/bin/bash\n")
        os.setgroups([_ENGINE_SOCKET.stat().st_gid] if _ENGINE_SOCKET.exists() else [])
        os.setgid(gid)
        os.setuid(uid)
    elif os.geteuid() != uid or not home.is_dir():
        raise BadInput("leave out --user: the container starts as root, and then becomes the clone's owner")
    os.environ["HOME"] = str(home)
    os.environ["PATH"] = os.environ["PATH"].replace(f"{_IMAGE_FILES}/bin:", "")
    return storage


def _warn_if_image_is_outdated() -> None:
    built, current = (folder / "constraints.txt" for folder in (_IMAGE_FILES, paths.project_folder()))
    if built.read_bytes().split() != current.read_bytes().split():
        click.echo("Warning: labkit's dependencies have changed. Run `docker compose up --build lab`.", err=True)


def _leave_joined_networks() -> None:
    """Leave the networks that labkit joined: Docker cannot start a container if one of its networks was removed."""
    with contextlib.suppress(LabkitError):  # embedded servers need no engine
        if own := own_container.find_network_container(Engine()):
            own_container.leave_networks(own, force=True)


@contextlib.contextmanager
def _claim_clusters_folder(storage: Path, *, wait: bool) -> Iterator[Path]:
    """Lock and yield the persistent folder of clusters. If it is in use, wait for it or yield a temporary one.

    Containers cannot share a folder. They do not see each other's processes or shared memory, so PostgreSQL would
    take a live server's postmaster.pid for stale, and start a second server on its data directory.
    """
    in_use = "another container of the service lab is using the clusters"
    if wait and files.is_locked(storage / "clusters.lock"):
        click.echo(f"Waiting: {in_use}. `docker ps` lists it.", err=True)
    temporary = [] if wait else [f"temporary-{number}" for number in range(1, _MAX_CONTAINERS)]
    deadline_s = _LOCK_DEADLINE_S if wait else 0.0
    for name in ("clusters", *temporary):
        folder = storage / name
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(files.hold_lock(storage / f"{name}.lock", _FolderInUse, deadline_s))
            except _FolderInUse:
                continue
            if name in temporary:
                click.echo(
                    f"Note: {in_use}, so this one has temporary clusters of its own. "
                    "To work on JupyterLab's clusters, use `docker compose exec lab labkit ...`.",
                    err=True,
                )
                shutil.rmtree(folder, ignore_errors=True)  # left by a container that was killed
                stack.callback(shutil.rmtree, folder, ignore_errors=True)
            folder.mkdir(0o711, exist_ok=True)
            (storage / "locks").mkdir(0o700, exist_ok=True)
            with contextlib.suppress(FileExistsError):  # all containers share the clone, and therefore its locks
                (folder / files.MIRRORED_LOCKS).symlink_to(storage / "locks")
            yield folder
            return
    raise LabkitError(f"{in_use}, after {deadline_s:g} s of waiting; `docker ps` lists it")


def _prepare_jupyter() -> tuple[list[str], str]:
    """Generate a token, and return JupyterLab's command line and its address on the host. Raises BadInput."""
    # Pass the token in the environment, because the host's other users can read command lines.
    token = os.environ["JUPYTER_TOKEN"] = secrets.token_hex(24)
    # Jupyter would log addresses that work only inside the container.
    options = [f"--port={_JUPYTER_PORT}", "--ip=0.0.0.0", "--log-level=WARN", "-y"]
    # Accept only a local Host header, as Jupyter does when it listens on loopback.
    options.append("--ServerApp.allow_remote_access=False")
    options.append("--FileContentsManager.delete_to_trash=False")  # the trash would be a folder in the clone
    return ["labkit", "lab", *options], f"http://127.0.0.1:{_find_published_port()}/?token={token}"


def _find_published_port() -> str:
    """Return JupyterLab's port on the host. Raises BadInput if it has none, as with `docker compose run`."""
    own = None
    with contextlib.suppress(LabkitError):
        own = own_container.find_network_container(Engine())
    if own is None:
        return os.environ.get("LABKIT_LAB_PORT") or str(_DEFAULT_HOST_PORT)
    if not (bindings := own.ports.get(f"{_JUPYTER_PORT}/tcp")):
        raise BadInput("this container publishes no port; start JupyterLab with `docker compose up lab`")
    return str(bindings[0]["HostPort"])


def _supervise(command: Sequence[str], address: str) -> int:
    """Run a command until it exits or the container is stopped. Print `address`, if any, once JupyterLab listens."""
    received: list[int] = []

    def record_signal(number: int, _frame: FrameType | None) -> None:
        if number != signal.SIGINT or not os.isatty(0):  # a terminal sends Ctrl-C to the command itself
            received.append(number)

    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, record_signal)
    process = subprocess.Popen(command)
    while process.poll() is None and not received:
        if address and _is_jupyter_listening():
            click.echo(f"\nOpen JupyterLab at {address}\nCtrl-C or `docker compose stop lab` stops it and its servers.")
            address = ""
        time.sleep(_POLL_INTERVAL_S)
    _end_runs()
    process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(_STOP_DEADLINE_S)
    process.kill()
    code = process.wait()
    return code if code >= 0 else 128 - code


def _is_jupyter_listening() -> bool:
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex(("127.0.0.1", _JUPYTER_PORT)) == 0


def _end_runs() -> None:
    """Send SIGTERM to the container's processes that execute a run, and wait until they have stored their results.

    JupyterLab's own shutdown would kill a kernel's load generators first, and the kernel a few seconds later.
    """
    runners = [process for process in psutil.process_iter() if _holds_run_lock(process)]
    for process in runners:
        with contextlib.suppress(psutil.Error):
            process.terminate()
    deadline = time.monotonic() + _STOP_DEADLINE_S
    while any(map(_holds_run_lock, runners)) and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)


def _holds_run_lock(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.Error):
        return any(Path(file.path).name == layout.LOCK_FILE for file in process.open_files())
    return False


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except LabkitError as error:
        click.echo(f"Error: {error_text.format_error(error)}", err=True)
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
