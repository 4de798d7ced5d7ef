"""Volumes with copies of a Compose project's files, for a labkit that runs in a container.

Compose implements configs and secrets as bind mounts, and the engine resolves those on its host. labkit's files may not
exist there, and Docker Desktop rewrites paths depending on the client. A copy through the API needs no host path.
"""

import io
import json
import posixpath
import re
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from labkit.clusters.providers.docker import compose_cli
from labkit.clusters.providers.docker.engine import SIDECAR_LABEL, Container, Engine, translate_errors, write_file
from labkit.clusters.providers.docker.sidecar_image import find_sidecar_image
from labkit.errors import ClusterError

_COPY_LABEL = "labkit.files"
"""The Docker label of these volumes. Its value is the name of the Compose project."""
_PUBLIC_MODE = 0o755  # containers read and execute the files as various users


class _Entry(NamedTuple):
    mode: int
    content: bytes | None  # None for a folder


_Tree = dict[str, _Entry]
"""Files and folders by relative path."""


def copy_files_to_volumes(engine: Engine, compose: Sequence[str], environment: Mapping[str, str], image: str) -> str:
    """Copy a project's configs, secrets and read-only folders to volumes; return a Compose file that mounts those.

    `image` is any image with a shell. A config that is a single file hides the rest of its target folder. Raises
    ClusterError.
    """
    model = json.loads(compose_cli.run_compose([*compose, "--profile", "*", "config", "--format", "json"], environment))
    trees: dict[str, _Tree] = {}
    for service in model["services"].values():
        for folder, (name, tree) in _take_mounted_files(model, service).items():
            volume = f"{model['name']}_files" + re.sub(r"[^\w.]", "-", name, flags=re.ASCII)
            trees[volume] = tree
            model.setdefault("volumes", {})[volume] = {"external": True}
            mount = {"type": "volume", "source": volume, "target": folder, "read_only": True}
            service["volumes"].append(mount | {"volume": {"nocopy": True}})
    if trees:
        engine.ensure_image(image)
        with translate_errors():
            for volume in trees:
                engine.client.volumes.create(volume, labels={_COPY_LABEL: model["name"]})
        _fill_volumes(engine, image, trees)
    return json.dumps(model, indent=2)


def refresh_copy(engine: Engine, container: Container, target: str, source: Path) -> None:
    """Update a container's folder `target` from `source` if it is a copy on a volume. Raises ClusterError."""
    for mount in container.attrs["Mounts"]:
        is_copy = mount["Destination"] == target and "_files-" in (mount.get("Name") or "")
        if is_copy and (tree := _read_folder(source)) != _download_folder(container, target):
            _fill_volumes(engine, find_sidecar_image(container), {mount["Name"]: tree})


def remove_copies(engine: Engine, project: str) -> None:
    """Remove the project's volumes with copied files, unless a service still uses them. Raises ClusterError."""
    api = engine.client.api
    with translate_errors():
        for volume in engine.client.volumes.list(filters={"label": f"{_COPY_LABEL}={project}"}):
            users = api.containers(all=True, filters={"volume": volume.name})
            if all(SIDECAR_LABEL in user["Labels"] for user in users):
                for sidecar in users:  # left by a labkit process that was killed
                    api.remove_container(sidecar["Id"], v=True, force=True)
                volume.remove()


def _take_mounted_files(model: Mapping[str, Any], service: dict[str, Any]) -> dict[str, tuple[str, _Tree]]:
    """Remove a service's mounts that can be copied. Return, by target folder, a name for their files and the files."""
    folders: dict[str, tuple[str, _Tree]] = {}
    for mount in list(service.setdefault("volumes", [])):
        if mount["type"] == "bind" and mount.get("read_only") and Path(mount["source"]).is_dir():
            service["volumes"].remove(mount)
            folders[mount["target"]] = mount["source"], _read_folder(Path(mount["source"]))
    for kind, default_folder in (("configs", "/"), ("secrets", "/run/secrets")):
        for mount in [each for each in service.get(kind, ()) if "file" in model[kind][each["source"]]]:
            service[kind].remove(mount)
            source = Path(model[kind][mount["source"]]["file"])
            target = posixpath.join(default_folder, mount.get("target") or mount["source"])
            if source.is_dir():
                tree = _read_folder(source)
            else:
                target, file_name = posixpath.split(target)
                tree = {file_name: _read_entry(source, keep_mode=kind == "secrets")}
            name, other_files = folders.get(target, ("", {}))
            folders[target] = f"{name}-{mount['source']}", other_files | tree
    return folders


def _read_folder(folder: Path) -> _Tree:
    # exists() is false for a dangling link, such as an editor's lock.
    return {path.relative_to(folder).as_posix(): _read_entry(path) for path in folder.rglob("*") if path.exists()}


def _read_entry(path: Path, *, keep_mode: bool = False) -> _Entry:
    try:
        mode = path.stat().st_mode & 0o777 if keep_mode else _PUBLIC_MODE
        return _Entry(mode, None if path.is_dir() else path.read_bytes())
    except OSError as error:
        raise ClusterError(f"{path} cannot be copied to the containers: {error.strerror}") from error


def _download_folder(container: Container, folder: str) -> _Tree:
    with translate_errors():
        tar = io.BytesIO(b"".join(container.get_archive(folder)[0]))
    tree = {}
    with tarfile.open(fileobj=tar) as archive:
        for member in archive.getmembers()[1:]:  # the first is the folder itself
            file = archive.extractfile(member) if member.isfile() else None
            tree[member.name.partition("/")[2]] = _Entry(member.mode & 0o777, file.read() if file else None)
    return tree


def _fill_volumes(engine: Engine, image: str, trees: Mapping[str, _Tree]) -> None:
    """Make each volume hold exactly its tree. Leave unchanged files alone, because containers may be reading them."""
    # The engine refuses to copy into a read-only mount, so a sidecar mounts the volumes. It starts only to delete.
    with translate_errors():
        sidecar = engine.client.containers.create(
            image,
            ["-c", "xargs -0 rm -rf </obsolete"],
            entrypoint=["sh"],
            user="root",
            volumes=[f"{volume}:/{volume}" for volume in trees],
            labels={SIDECAR_LABEL: ""},
            network_mode="none",
        )
        try:
            obsolete = []
            for volume, tree in trees.items():
                present = _download_folder(sidecar, f"/{volume}")
                obsolete += [f"/{volume}/{path}" for path in present.keys() - tree.keys()]
                if changed := dict(tree.items() - present.items()):
                    sidecar.put_archive(f"/{volume}", _build_tar(changed))
            if obsolete:
                write_file(sidecar, "/", "obsolete", "\0".join(obsolete))
                sidecar.start()
                if sidecar.wait()["StatusCode"]:
                    raise ClusterError(f"outdated copies of files cannot be deleted: {sidecar.logs().decode().strip()}")
        finally:
            sidecar.remove(force=True, v=True)


def _build_tar(tree: _Tree) -> bytes:
    tar = io.BytesIO()
    with tarfile.open(fileobj=tar, mode="w") as archive:
        for path, (mode, content) in sorted(tree.items()):
            member = tarfile.TarInfo(path)
            member.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
            member.mode, member.size = mode, len(content or b"")
            archive.addfile(member, io.BytesIO(content or b""))
    return tar.getvalue()
