"""The checks of `labkit doctor`: whether this machine can run the lab, and how to fix what is missing."""

from __future__ import annotations

import contextlib
import importlib.metadata
import os
import platform
import re
import resource
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

import psutil
import psycopg

from labkit._internal import distribution, paths
from labkit._internal.remedies import Remedy, advice, setting
from labkit._internal.units import GIB, count, gib
from labkit.clusters import resource_limits
from labkit.clusters.providers import checks
from labkit.clusters.system import account, binaries, local_ports
from labkit.errors import LabkitError, ProviderUnavailable
from labkit.ha import managers
from labkit.ha.managers.declared import DECLARED
from labkit.loadgen.routing.balancers import balancer
from labkit.loadgen.routing.balancers.known import BALANCERS

OPEN_FILES = 4096
"""Recommended file descriptor limit: a few hundred connections to each of several nodes, plus headroom."""
DISK_BYTES = 8 * GIB
"""Recommended free disk space: 3 GB for a million users on three nodes with WAL, the rest for runs and retained WAL."""
MEMORY_BYTES = 2 * GIB
"""Recommended free memory: three times 256 MB of shared_buffers, a few hundred backends, and labkit itself."""


@dataclass(frozen=True)
class Check:
    """The result of one check. `fail` means that the lab cannot run, `warn` that it runs with a limitation."""

    name: str
    status: Literal["ok", "warn", "fail"]
    found: str
    remedies: Sequence[Remedy] = ()


def examine() -> list[Check]:
    """Run all checks; nothing is changed, and no cluster is needed."""
    check_functions: list[Callable[[], Check]] = [
        _check_python,
        _check_packages,
        _check_psycopg,
        _check_kernel,
        _check_binaries,
        _check_account,
        _check_ports,
        _check_disk,
        _check_memory,
        _check_open_files,
        _check_cores,
        _check_docker,
    ]
    return [*map(_run_check, check_functions), *_check_optional_programs()]


def _check_optional_programs() -> list[Check]:
    """Check the optional third-party programs, HA managers and load balancers, and their dependencies."""
    programs: list[tuple[str, str, str | ProviderUnavailable]] = [
        (name, DECLARED[name].title, result) for name, result in managers.installed().items() if name != "labkit"
    ]
    for name, declared in BALANCERS.items():
        try:
            programs.append((name, declared.title, balancer(name).check()))
        except ProviderUnavailable as error:
            programs.append((name, declared.title, error))
    return [
        Check(name, "warn", f"{title} is unavailable: {result.reason}", result.remedies)
        if isinstance(result, ProviderUnavailable)
        else Check(name, "ok", result)
        for name, title, result in programs
    ]


def _check_docker() -> Check:
    # Imported late: slow to load, and only needed here.
    from labkit.clusters.providers.docker import compose_cli
    from labkit.clusters.providers.docker.engine import Engine

    try:
        engine = Engine()
        capacity = engine.capacity()
        compose = compose_cli.version(compose_cli.command())
    except ProviderUnavailable as error:
        return Check("docker", "warn", f"provider docker is unavailable: {error.reason}", error.remedies)
    resources = f"{count(capacity.cpus, 'CPU')}, {gib(capacity.memory_bytes)}"
    return Check("docker", "ok", f"{engine.described}, Compose {compose}, {resources}")


def _run_check(check: Callable[[], Check]) -> Check:
    """Run a check. If it raises LabkitError, return a failure that is named after the check's function."""
    try:
        return check()
    except LabkitError as error:
        return Check(check.__name__.removeprefix("_check_").replace("_", " "), "fail", error.reason, error.remedies)


def _check_python() -> Check:
    return Check("python", "ok", f"{platform.python_version()} ({sys.executable})")


def _check_packages() -> Check:
    missing, installed = [], distribution.installed()
    for requirement in (installed and installed.requires) or []:
        specifier, _, marker = requirement.partition(";")
        name = re.split(r"[\s\[<>=!~]", specifier.strip(), maxsplit=1)[0]
        if "extra ==" in marker:
            continue
        try:
            importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            missing.append(specifier.strip())
    if missing:
        remedy = Remedy("install", packages=" ".join(name.replace(" ", "") for name in missing))
        return Check("packages", "fail", f"missing: {', '.join(missing)}", [remedy])
    return Check("packages", "ok", "all those that labkit needs are installed")


def _check_psycopg() -> Check:
    found = f"{psycopg.__version__}, implementation {psycopg.pq.__impl__}, libpq {psycopg.pq.version()}"
    if psycopg.pq.__impl__ in ("c", "binary"):
        return Check("psycopg", "ok", found)
    return Check("psycopg", "warn", f"{found}: the load generator would be its own bottleneck", [BINARY_PSYCOPG])


BINARY_PSYCOPG = Remedy("install", packages="psycopg[binary]")


def _check_kernel() -> Check:
    # Imported late: slow to load, and only needed here.
    from jupyter_client.kernelspec import KernelSpecManager

    kernels = KernelSpecManager().find_kernel_specs()
    if "python3" in kernels:
        return Check("jupyter kernel", "ok", kernels["python3"])
    return Check("jupyter kernel", "fail", "there is no kernel named python3", [Remedy("install", kernel="python3")])


def _check_binaries() -> Check:
    found = binaries.find()
    supported = f"{binaries.MAJORS[0]} to {binaries.MAJORS[-1]} are supported"
    description = f"PostgreSQL {found.version} in {found.folder} ({found.source}); {supported}"
    if not found.lacks:
        return Check("binaries", "ok", description)
    consequences = "; ".join(dict.fromkeys(binaries.WITHOUT[name] for name in found.lacks))
    remedy = setting("LABKIT_PG_BIN", "a folder that holds them too")
    return Check("binaries", "warn", f"{description}. It lacks {', '.join(found.lacks)}: {consequences}", [remedy])


def _check_account() -> Check:
    user = account.choose()
    if not user.switch:
        with user.named() as wrapper_environment:
            remark = "; nss_wrapper provides a user name for initdb" if wrapper_environment else ""
        return Check("account", "ok", f"servers run as {user.name}, as the lab does{remark}")
    found = f"the lab is root, servers run as {user.name}"
    nearest = paths.clusters()
    while not nearest.exists():
        nearest = nearest.parent
    if not user.reaches(nearest):
        found += f", who cannot reach {nearest}: their files go below {account.ASIDE}"
    return Check("account", "ok", found)


def _check_ports() -> Check:
    free = local_ports.free_ports(3, 0, ["pg1", "pg2", "pg3"])
    return Check("ports", "ok", f"free on {local_ports.HOST}, {free} for example")


def _check_disk() -> Check:
    folder = paths.data()
    while not folder.exists():
        folder = folder.parent
    free = psutil.disk_usage(str(folder)).free
    found = f"{gib(free)} free for {paths.data()}"
    if not os.access(folder, os.W_OK):
        return Check("disk", "fail", f"{folder} is not writable", [setting("LABKIT_DATA", "a folder that is")])
    if free < 3 * checks.NODE_BYTES:
        return Check("disk", "fail", found, checks.FREE_DISK)
    if free < DISK_BYTES:
        found += f"; a million users on three nodes take {DISK_BYTES // GIB} GiB"
        return Check("disk", "warn", found, checks.FREE_DISK)
    return Check("disk", "ok", found)


def _check_memory() -> Check:
    free = psutil.virtual_memory().available
    free = min(free, resource_limits.given().memory_bytes or free)
    found = f"{gib(free)} available"
    if free < MEMORY_BYTES:
        found += f"; with {MEMORY_BYTES // GIB} GiB three servers cache their data"
        return Check("memory", "warn", found, [advice("end other programs")])
    return Check("memory", "ok", found)


def _check_open_files() -> Check:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    unlimited = resource.RLIM_INFINITY
    shown = f"{'unlimited' if soft == unlimited else soft} (hard: {'unlimited' if hard == unlimited else hard})"
    if soft != unlimited and soft < OPEN_FILES:
        return Check("open files", "warn", shown, [Remedy("open_files", number=OPEN_FILES)])
    return Check("open files", "ok", shown)


def _check_cores() -> Check:
    count = psutil.cpu_count() or 1
    with contextlib.suppress(AttributeError):  # not on macOS
        count = len(os.sched_getaffinity(0))
    if (given := resource_limits.given().cores) and given < count:
        found = f"{given:g} of {count} cores are available to you, shared by the load generator and the servers"
        return Check("cores", "warn" if given < 2 else "ok", found)
    if count < 2:
        found = "1, shared by the load generator and the servers"
        return Check("cores", "warn", found, [advice("use a machine with 2 or more: its figures are more meaningful")])
    return Check("cores", "ok", f"{count}, shared by the load generator and the servers")
