"""The Python that runs Patroni, which must be the servers' user: it refuses to be root, and starts PostgreSQL itself.

Patroni starts that same interpreter again to start a server. Where the user cannot run it, which a folder of mode 0700
above it is enough for, there is exit code 255 and no message; so it is tried first.

1. `LABKIT_PYTHON`, a program; if set it is used or refused, never passed over in silence
2. the lab's own interpreter
3. the system's, of the same minor version, with a copy of Patroni's packages in the lab's folder below /var/tmp
"""

from __future__ import annotations

import compileall
import functools
import hashlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from labkit._internal.remedies import Remedy, setting
from labkit.clusters.system import account, processes
from labkit.clusters.system.account import Account
from labkit.errors import ProviderUnavailable

VARIABLE = "LABKIT_PYTHON"
LEAST = (4, 1)
EXTRAS = ("etcd3", "psycopg3")
PACKAGES = f"patroni[{','.join(EXTRAS)}]>={LEAST[0]}.{LEAST[1]}"
_ASK = """
import sys
from importlib.util import find_spec
print(*sys.version_info[:2])
from patroni.version import __version__
import psutil, psycopg
assert find_spec("etcd"), "it has no python-etcd"
print(__version__)
"""
# Patroni's API has a pool of five threads, each of which waits for its caller for ever, and no setting for a timeout.
# Five silent sockets would hide a node from balancers, and from the other members when they choose a primary.
_START = """
from socketserver import ThreadingMixIn
from patroni import __main__, api
api.RestApiServer.process_request = ThreadingMixIn.process_request
api.RestApiHandler.timeout = 5
__main__.main()
"""


@dataclass(frozen=True)
class Interpreter:
    """A program that runs Patroni; `packages` is the folder of them if they are not its own."""

    program: str
    version: str
    packages: Path | None = None

    @property
    def command(self) -> list[str]:
        return [self.program, "-P", "-c", _START]

    @property
    def environment(self) -> Mapping[str, str]:
        return {"PYTHONPATH": str(self.packages)} if self.packages else {}


def installed() -> str:
    """The version of Patroni beside labkit. Raises ProviderUnavailable if there is none, or one too old."""
    install = Remedy("install", packages=PACKAGES)
    try:
        found = metadata.version("patroni")
    except metadata.PackageNotFoundError:
        raise ProviderUnavailable("Patroni is not installed", remedy=install) from None
    if _numbers(found) < LEAST:
        least = ".".join(map(str, LEAST))
        raise ProviderUnavailable(f"Patroni {found} is too old, {least} or later is needed", remedy=install)
    return found


def _missing() -> ProviderUnavailable | None:
    """What is wrong with Patroni beside labkit, not raised: then there is nothing to copy."""
    try:
        installed()
    except ProviderUnavailable as error:
        return error
    return None


def find(user: Account) -> Interpreter:
    """What runs Patroni as `user`. Raises ProviderUnavailable if it is not installed, or saying what was tried."""
    return _find(user, os.environ.get(VARIABLE, ""))


@functools.cache
def _find(user: Account, asked: str) -> Interpreter:
    tried, missing = [], _missing()
    for program in _candidates(asked):
        said = _ask(program, user)
        if said.version:
            return Interpreter(program, said.version)
        if said.python == sys.version_info[:2] and missing is None:
            packages = _copied()
            said = _ask(program, user, packages)
            if said.version:
                return Interpreter(program, said.version, packages)
        tried.append(f"{program}: {said.problem}")
    if missing is not None and not asked:
        raise missing
    minor = ".".join(map(str, sys.version_info[:2]))
    raise ProviderUnavailable(
        f"Patroni runs as user {user.name}, who has no Python {minor} for it ({'; '.join(tried)})",
        remedy=[
            Remedy("install", system=f"python{minor}"),
            setting(VARIABLE, f"a Python {minor} that {user.name} may run"),
            setting("LABKIT_PG_USER", "a user who may run the lab's own"),
        ],
    )


@dataclass(frozen=True)
class _Versions:
    """What an interpreter reports: its minor version if it runs, Patroni's version if it has that."""

    python: tuple[int, ...] = ()
    version: str = ""
    problem: str = ""


def _ask(program: str, user: Account, packages: Path | None = None) -> _Versions:
    extra = {"PYTHONPATH": str(packages)} if packages else None
    try:
        ran = processes.run([program, "-P", "-c", _ASK], user, Path("/"), extra, 60)
    except (OSError, subprocess.SubprocessError) as error:
        return _Versions(problem=getattr(error, "strerror", "") or str(error))
    printed = str(ran.stdout).splitlines()
    python, version = [*printed, "", ""][:2]
    problem = (ran.stderr.strip().splitlines() or [f"exit {ran.returncode}"])[-1]
    if version and _numbers(version) < LEAST:
        version, problem = "", f"its Patroni {version} is too old"
    return _Versions(tuple(int(number) for number in python.split()), version, problem)


def _candidates(asked: str) -> Iterator[str]:
    if asked:
        yield str(Path(asked).expanduser())
        return
    yield sys.executable
    minor = f"python3.{sys.version_info.minor}"
    places = os.pathsep.join(["/usr/bin", "/usr/local/bin", "/opt/homebrew/bin", os.environ.get("PATH", "")])
    folders = dict.fromkeys(places.split(os.pathsep))
    yield from dict.fromkeys(found for folder in folders if (found := shutil.which(minor, path=folder)))


def _copied() -> Path:
    """Patroni and all that it imports, where every user can read it. Raises ProviderUnavailable."""
    needed = _closure()
    key = hashlib.sha256(repr((sorted((d.name, d.version) for d in needed), sys.version_info[:2])).encode())
    copy = account.aside() / f"patroni-{metadata.version('patroni')}-{key.hexdigest()[:10]}"
    if copy.exists():
        return copy
    fresh = copy.with_name(f"{copy.name}.{os.getpid()}")
    for distribution in needed:
        for file in distribution.files or []:
            if ".." in file.parts or "__pycache__" in file.parts:  # programs; bytecode that names another place
                continue
            target = fresh / file
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(str(file.locate()), target)
    # The user cannot write there: without bytecode each start would compile everything.
    compileall.compile_dir(fresh, quiet=2)
    for made in [fresh, *fresh.rglob("*")]:
        made.chmod(0o755 if made.is_dir() else 0o644)
    account.take_place(fresh, copy)
    return copy


def _closure() -> list[metadata.Distribution]:
    """Patroni and whatever of its requirements, and of theirs, is installed. Raises ProviderUnavailable."""
    found: dict[str, metadata.Distribution] = {}
    todo = [("patroni", EXTRAS)]
    while todo:
        name, extras = todo.pop()
        try:
            distribution = metadata.distribution(name)
        except metadata.PackageNotFoundError:  # for another system or version
            continue
        if distribution.files is None:
            helps = setting(VARIABLE, "an interpreter that has Patroni")
            raise ProviderUnavailable(f"the package {name} cannot be copied: it does not list its files", remedy=helps)
        if name in found and not extras:
            continue
        found[name] = distribution
        for requirement in distribution.requires or []:
            only_for = re.findall(r"extra\s*==\s*[\"']([\w-]+)", requirement)
            if only_for and not set(only_for) & set(extras):
                continue
            parsed = re.match(r"([\w.-]+)(?:\[([^\]]*)\])?", requirement)
            assert parsed is not None
            more = tuple(parsed[2].split(",")) if parsed[2] else ()
            todo.append((re.sub(r"[-_.]+", "-", parsed[1]).lower(), more))
    return list(found.values())


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])
