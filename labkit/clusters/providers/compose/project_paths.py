"""Matching of a folder or Compose file to the projects' labels, which hold the paths of the host, in its notation."""

import hashlib
import os
import posixpath
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path, PurePosixPath

PROJECT_LABEL = "com.docker.compose.project"
_DRIVE = re.compile(r"(?i)(?:([a-z]):|(?:/mnt|/run/desktop/mnt/host)?/([a-z]))(/.*|$)")
"""A path on a Windows drive, as Windows, WSL, Docker Desktop and Git Bash write it."""
_SHARED_ROOT = re.compile(r"(?i)^(?:/host_mnt|//wsl(?:\$|\.localhost)/[^/]+)(?=/)")
"""The prefix under which Docker Desktop sees the host's files, or Windows sees those of WSL."""
_HOME = re.compile(r"^(?:/home/[^/]+|/Users/[^/]+|[a-z]:/users/[^/]+|/root)(?=/|$)")


def match_projects(
    path: str, labels: Iterable[Mapping[str, str]], locate_on_host: Callable[[str], str] | None = None
) -> list[str]:
    """Return the sorted names of the projects that have `path` as their folder or Compose file. It need not exist.

    In a container, `locate_on_host` returns the host's path of a mounted file, and "" for any other.
    """
    known = {(label_set[PROJECT_LABEL], each) for label_set in labels for each in _list_paths(label_set)}
    local = os.path.realpath(Path(path).expanduser() if path.startswith("~") and "\\" not in path else path)
    if matches := {name for name, each in known if Path(each).is_absolute() and os.path.realpath(each) == local}:
        return sorted(matches)
    spellings = [path, local]
    if locate_on_host:
        spellings.append(locate_on_host(local))
        if path.startswith("..") and (folder := locate_on_host(str(Path.cwd()))):  # The path may leave the mount.
            spellings.append(f"{folder}/{path}")
    wanted = {_normalize(spelling) for spelling in spellings if spelling}
    for name, each in known:
        normalized = _normalize(each)
        is_in_home = locate_on_host and _HOME.sub("~", normalized).lower() == _normalize(path).lower()
        if normalized in wanted or (is_in_home and path.startswith("~")):
            matches.add(name)
    return sorted(matches)


def translate_mount_source(source: str, destination: str, labels: Mapping[str, str]) -> str:
    """Return the user's path for a bind mount's source, which may be a path in Docker Desktop's virtual machine.

    A path in WSL2 appears only as its SHA-256 hash. If the labels do not reveal that path, return a placeholder.
    """
    for name, value in labels.items():
        if name.startswith("desktop.docker.io/") and name.endswith("/Target") and value == destination:
            source = labels.get(f"{name.removesuffix('Target')}Source", source)
    if "/docker-desktop-bind-mounts/" in source:
        project = PurePosixPath(labels.get(f"{PROJECT_LABEL}.working_dir", ""))
        for path in map(str, (project, project / posixpath.basename(destination), *project.parents)):
            if source.endswith(hashlib.sha256(path.encode()).hexdigest()):
                return path
        is_clone = destination == "/lab" and project.is_absolute()  # as labkit's docker-compose.yaml mounts it
        return str(project) if is_clone else f"<the source of the mount {destination}>"
    if drive := re.fullmatch(r"(?:/run/desktop/mnt/host|/host_mnt)/([a-z])(/.*|)", source):
        return f"{drive[1].upper()}:{drive[2]}"
    return re.sub("^/host_mnt/", "/", source)


def _list_paths(labels: Mapping[str, str]) -> list[str]:
    """Return the working directory of a container's project, its Compose files and their folders."""
    files = labels.get(f"{PROJECT_LABEL}.config_files", "").split(",")
    folders = [re.sub(r"[/\\][^/\\]*$", "", file) for file in files]
    paths = [labels.get(f"{PROJECT_LABEL}.working_dir", ""), *files, *folders]
    return [path for path in paths if re.match(r"([A-Za-z]:)?[/\\]", path)]


def _normalize(path: str) -> str:
    """Return one spelling for all notations of a host's path. A path on a Windows drive is put in lower case."""
    path = _SHARED_ROOT.sub("", path.replace("\\", "/"))
    if drive := _DRIVE.fullmatch(path):
        path = f"{drive[1] or drive[2]}:{drive[3]}".lower()
    return posixpath.normpath(path)
