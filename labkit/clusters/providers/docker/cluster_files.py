"""The files of a Docker cluster in data/docker/<cluster>/: its passwords and its `node_memory`.

Cluster names are global to the engine, so the password file also shows which data folder a cluster belongs to.
"""

import subprocess
from collections.abc import Iterable
from pathlib import Path

from labkit._internal import files, paths
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters.node import ROLE_NAMES
from labkit.clusters.providers.docker.engine import Container, Engine
from labkit.clusters.providers.provider_metadata import DOCKER
from labkit.errors import ClusterError, Declined

_SECRET_TARGET = "/run/secrets/passwords"
_DESKTOP_LABEL_PREFIX = "desktop.docker.io/"
_DESKTOP_MAC_PREFIX = "/host_mnt"


def password_file_path(name: str) -> Path:
    """Return the path of a cluster's libpq password file, which docker-compose.yaml uses as its secret."""
    return DOCKER.root() / name / "passwords"


def ensure_passwords(engine: Engine, name: str, is_new: bool) -> None:
    """Generate passwords for a new cluster. Raises ClusterError if an existing cluster's passwords are not here."""
    file = password_file_path(name)
    if not is_new and not file.exists():
        raise _make_missing_passwords_error(engine, name)
    script = paths.configs_folder() / "postgresql" / "passwords.sh"
    subprocess.run(["sh", str(script), str(file)], stdin=subprocess.DEVNULL, check=True)


def read_passwords(engine: Engine, name: str) -> dict[str, str]:
    """Return a cluster's passwords by role name. Raises ClusterError if the file is missing or damaged."""
    file = password_file_path(name)
    try:
        lines = [line.split(":") for line in file.read_text(encoding="utf-8").splitlines()]
        passwords = {line[3]: line[4] for line in lines}
    except FileNotFoundError:
        raise _make_missing_passwords_error(engine, name) from None
    except (OSError, IndexError) as error:
        raise ClusterError(
            f"the passwords of cluster {name} cannot be read from {file} ({error})",
            remedy=[
                make_text_remedy("restore the file"),
                Remedy("recreate", "starts over without its rows", name=name, provider="docker"),
            ],
        ) from error
    if missing := [user for user in ROLE_NAMES.values() if user not in passwords]:
        raise ClusterError(
            f"{file} has no password of {', '.join(missing)}", remedy=make_text_remedy("restore the missing line")
        )
    return passwords


def check_ownership(engine: Engine, name: str) -> None:
    """Raise Declined if a cluster exists and may belong to another data folder. Call this before deleting its data."""
    containers = engine.containers(name)
    if (containers or engine.list_volumes(name)) and not password_file_path(name).exists():
        raise _make_missing_passwords_error(engine, name)
    if other := find_foreign_password_file(name, containers.values()):
        raise Declined(
            f"the Docker cluster {name} belongs to another data folder: its containers mount {other}",
            remedy=_suggest_remedies(engine, name),
        )


def find_foreign_password_file(name: str, containers: Iterable[Container]) -> Path | None:
    """Return the password file that the containers mount, if it exists and is not the one in this data folder."""
    for container in containers:
        if (mounted := _find_mounted_password_file(container)) is None:
            continue
        try:
            if mounted.is_file() and not mounted.samefile(password_file_path(name)):
                return mounted
        except OSError:  # The file is in another user's folder, or this data folder has none.
            return mounted
    return None


def read_node_memory(name: str) -> str | None:
    """Return the `node_memory` of a cluster's last `up`; None if that was a release that did not record it."""
    try:
        return _node_memory_path(name).read_text(encoding="utf-8")
    except FileNotFoundError:
        return None


def record_node_memory(name: str, node_memory: str) -> None:
    """Record the `node_memory` that later calls of `up` keep."""
    if read_node_memory(name) != node_memory:
        files.write_atomically(_node_memory_path(name), node_memory)


def _node_memory_path(name: str) -> Path:
    return password_file_path(name).with_name("node_memory")


def _find_mounted_password_file(container: Container) -> Path | None:
    """Return the path on this machine of a container's secret; None if the container has a copy on a volume."""
    # Docker Desktop may report a path in its virtual machine, and then labels the container with the original:
    # desktop.docker.io/mounts/0/Source and desktop.docker.io/mounts/0/Target.
    for label, value in container.labels.items():
        is_secret = label.startswith(_DESKTOP_LABEL_PREFIX) and value == _SECRET_TARGET
        if is_secret and (source := container.labels.get(label.removesuffix("Target") + "Source")):
            return Path(source)
    for mount in container.attrs["Mounts"]:
        if mount["Type"] == "bind" and mount["Destination"] == _SECRET_TARGET:
            return Path(mount["Source"].removeprefix(_DESKTOP_MAC_PREFIX))
    return None


def _make_missing_passwords_error(engine: Engine, name: str) -> Declined:
    return Declined(
        f"the Docker cluster {name} belongs to another data folder, or has lost its passwords: "
        f"{password_file_path(name)} does not exist",
        remedy=_suggest_remedies(engine, name),
    )


def _suggest_remedies(engine: Engine, name: str) -> list[Remedy]:
    # Not `docker compose down --volumes`, which would also delete the volume of the service `lab`.
    commands = []
    if containers := engine.containers(name):
        commands.append(f"docker rm -f {' '.join(str(container.name) for container in containers.values())}")
    if volumes := engine.list_volumes(name):
        commands.append(f"docker volume rm {' '.join(volumes)}")
    return [
        make_text_remedy("choose another `--name` (in a lab, `cluster_name`)"),
        make_text_remedy(f"delete that cluster and its rows with `{' && '.join(commands)}` in a shell"),
    ]
