"""The search for a Python interpreter that can run Patroni as the OS user that runs the PostgreSQL servers.

Patroni must run as that user, because it refuses to run as root and starts PostgreSQL itself. To start a server,
Patroni launches a second Python process. If the user cannot execute the interpreter, for example because a parent
folder has mode 0700, Patroni fails with exit code 255 and no message. So each candidate is tested first, in this order:

1. `LABKIT_PYTHON`: if it is set, it is either used or reported as an error, never skipped
2. the interpreter that runs labkit
3. a system interpreter of the same minor version, or the real path of labkit's interpreter, with a copy of Patroni's
   packages in labkit's folder below /var/tmp
"""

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

from labkit._internal.remedies import Remedy, make_env_variable_remedy
from labkit.clusters.system import processes, server_account
from labkit.clusters.system.program_versions import parse_major_minor_version
from labkit.clusters.system.server_account import ServerAccount
from labkit.errors import ProviderUnavailable

PYTHON_VARIABLE = "LABKIT_PYTHON"
MIN_VERSION = (4, 1)
EXTRAS = ("etcd3", "psycopg3")
PACKAGES = f"patroni[{','.join(EXTRAS)}]>={MIN_VERSION[0]}.{MIN_VERSION[1]}"
# setpriv resolves symbolic links as root, so the probe may run even if its user cannot execute sys.executable.
# Patroni must execute it, to start its second process.
_PROBE_SCRIPT = """
import os, sys
from importlib.util import find_spec
if not os.access(sys.executable, os.X_OK):
    sys.exit("Permission denied")
print(*sys.version_info[:2])
from patroni.version import __version__
import psutil, psycopg
assert find_spec("etcd"), "it has no python-etcd"
print(__version__)
"""
# Start Patroni with a patched REST API, which uses one thread per request and a timeout. The original has a pool of
# five threads, so five idle connections would make the node unresponsive to load balancers, and to the other members
# during an election.
_START_SCRIPT = """
from socketserver import ThreadingMixIn
from patroni import __main__, api
api.RestApiServer.process_request = ThreadingMixIn.process_request
api.RestApiHandler.timeout = 5
__main__.main()
"""


@dataclass(frozen=True)
class PatroniInterpreter:
    """A Python interpreter that can run Patroni. `packages` is the folder for PYTHONPATH, if it needs one."""

    program: str
    version: str
    packages: Path | None = None

    @property
    def command(self) -> list[str]:
        return [self.program, "-P", "-c", _START_SCRIPT]

    @property
    def environment(self) -> Mapping[str, str]:
        return {"PYTHONPATH": str(self.packages)} if self.packages else {}


def read_installed_patroni_version() -> str:
    """Return the version of Patroni in labkit's environment. Raises ProviderUnavailable if it is missing or too old."""
    install = Remedy("install", packages=PACKAGES)
    try:
        version = metadata.version("patroni")
    except metadata.PackageNotFoundError:
        raise ProviderUnavailable("Patroni is not installed", remedy=install) from None
    if parse_major_minor_version(version) < MIN_VERSION:
        minimum = ".".join(map(str, MIN_VERSION))
        raise ProviderUnavailable(f"Patroni {version} is too old, {minimum} or later is needed", remedy=install)
    return version


def _find_installation_error() -> ProviderUnavailable | None:
    """Return an error if Patroni is missing or too old in labkit's environment; otherwise return None."""
    try:
        read_installed_patroni_version()
    except ProviderUnavailable as error:
        return error
    return None


def find_interpreter(user: ServerAccount) -> PatroniInterpreter:
    """Return an interpreter that runs Patroni as `user`. Raises ProviderUnavailable, listing the candidates tried."""
    return _find_interpreter_cached(user, os.environ.get(PYTHON_VARIABLE, ""))


@functools.cache
def _find_interpreter_cached(user: ServerAccount, requested: str) -> PatroniInterpreter:
    failures, installation_error = [], _find_installation_error()
    for program in _iter_candidate_interpreters(requested):
        probe = _probe_interpreter(program, user)
        if probe.version:
            return PatroniInterpreter(program, probe.version)
        if probe.python == sys.version_info[:2] and installation_error is None:
            packages = _copy_patroni_packages()
            probe = _probe_interpreter(program, user, packages)
            if probe.version:
                return PatroniInterpreter(program, probe.version, packages)
        failures.append(f"{program}: {probe.problem}")
    if installation_error is not None and not requested:
        raise installation_error
    minor = ".".join(map(str, sys.version_info[:2]))
    raise ProviderUnavailable(
        f"Patroni runs as user {user.name}, who has no Python {minor} for it ({'; '.join(failures)})",
        remedy=[
            Remedy("install", system=f"python{minor}"),
            make_env_variable_remedy(PYTHON_VARIABLE, f"a Python {minor} that {user.name} may run"),
            make_env_variable_remedy("LABKIT_PG_USER", "a user who may run labkit's own Python"),
        ],
    )


@dataclass(frozen=True)
class _ProbeResult:
    """The result of probing an interpreter: its Python version if it runs, and Patroni's version if it imports."""

    python: tuple[int, ...] = ()
    version: str = ""
    problem: str = ""


def _probe_interpreter(program: str, user: ServerAccount, packages: Path | None = None) -> _ProbeResult:
    extra = {"PYTHONPATH": str(packages)} if packages else None
    try:
        completed = processes.run_as_server_account([program, "-P", "-c", _PROBE_SCRIPT], user, Path("/"), extra, 60)
    except (OSError, subprocess.SubprocessError) as error:
        return _ProbeResult(problem=getattr(error, "strerror", "") or str(error))
    output_lines = str(completed.stdout).splitlines()
    python, version = [*output_lines, "", ""][:2]
    problem = (completed.stderr.strip().splitlines() or [f"exit {completed.returncode}"])[-1]
    if version and parse_major_minor_version(version) < MIN_VERSION:
        version, problem = "", f"its Patroni {version} is too old"
    return _ProbeResult(tuple(int(number) for number in python.split()), version, problem)


def _iter_candidate_interpreters(requested: str) -> Iterator[str]:
    if requested:
        yield str(Path(requested).expanduser())
        return
    yield sys.executable
    minor = f"python3.{sys.version_info.minor}"
    search_path = os.pathsep.join(["/usr/bin", "/usr/local/bin", "/opt/homebrew/bin", os.environ.get("PATH", "")])
    folders = dict.fromkeys(search_path.split(os.pathsep))
    programs = [program for folder in folders if (program := shutil.which(minor, path=folder))]
    yield from dict.fromkeys([*programs, os.path.realpath(sys.executable)])


def _copy_patroni_packages() -> Path:
    """Copy Patroni and its dependencies to a world-readable folder, and return it. Raises ProviderUnavailable."""
    needed = _list_required_distributions()
    key = hashlib.sha256(repr((sorted((d.name, d.version) for d in needed), sys.version_info[:2])).encode())
    copy = server_account.ensure_var_tmp_folder() / f"patroni-{metadata.version('patroni')}-{key.hexdigest()[:10]}"
    if copy.exists():
        return copy
    staging = copy.with_name(f"{copy.name}.{os.getpid()}")
    for distribution in needed:
        for file in distribution.files or []:
            # Skip console scripts, and bytecode that contains the original paths.
            if ".." in file.parts or "__pycache__" in file.parts:
                continue
            target = staging / file
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(str(file.locate()), target)
    # Compile now: the servers' user cannot write bytecode into the copy, and would recompile everything at each start.
    compileall.compile_dir(staging, quiet=2)
    for path in [staging, *staging.rglob("*")]:
        path.chmod(0o755 if path.is_dir() else 0o644)
    server_account.rename_into_place(staging, copy)
    return copy


def _list_required_distributions() -> list[metadata.Distribution]:
    """Return Patroni and its installed direct and indirect dependencies. Raises ProviderUnavailable."""
    distributions: dict[str, metadata.Distribution] = {}
    todo: list[tuple[str, tuple[str, ...]]] = [("patroni", EXTRAS)]
    while todo:
        name, extras = todo.pop()
        try:
            distribution = metadata.distribution(name)
        except metadata.PackageNotFoundError:
            # A dependency that is not installed is one that only another platform or Python version requires.
            continue
        if distribution.files is None:
            remedy = make_env_variable_remedy(PYTHON_VARIABLE, "an interpreter that has Patroni")
            raise ProviderUnavailable(f"the package {name} cannot be copied: it does not list its files", remedy=remedy)
        if name in distributions and not extras:
            continue
        distributions[name] = distribution
        for requirement in distribution.requires or []:
            extra_markers = re.findall(r"extra\s*==\s*[\"']([\w-]+)", requirement)
            if extra_markers and not set(extra_markers) & set(extras):
                continue
            parsed = re.match(r"([\w.-]+)(?:\[([^\]]*)\])?", requirement)
            assert parsed is not None
            required_extras = tuple(parsed[2].split(",")) if parsed[2] else ()
            todo.append((re.sub(r"[-_.]+", "-", parsed[1]).lower(), required_extras))
    return list(distributions.values())
