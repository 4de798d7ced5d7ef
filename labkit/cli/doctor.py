"""The checks of `labkit doctor`: whether this machine can run labkit, and how to fix what is missing."""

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

from labkit import managers
from labkit._internal import distribution, paths
from labkit._internal.number_formatting import GIB, format_gib, format_quantity
from labkit._internal.optional_readings import OptionalReading
from labkit._internal.remedies import Remedy, make_env_variable_remedy, make_text_remedy
from labkit.clusters.providers import startup_checks
from labkit.clusters.system import binaries, local_ports, machine, private_folders, resource_limits, server_account
from labkit.clusters.system.fallback_folders import FALLBACK_ROOT
from labkit.errors import LabkitError, ProviderUnavailable
from labkit.loadgen.routing.balancers import balancer
from labkit.loadgen.routing.balancers.supported import BALANCERS
from labkit.managers.manager_metadata import MANAGER_DECLARATIONS

MIN_OPEN_FILES = 4096
"""Recommended file descriptor limit: a few hundred connections to each of several nodes, plus headroom."""
MIN_DISK_BYTES = 8 * GIB
"""Recommended free disk space.

A million rows in `users` take 3 GB on three nodes, including WAL. The rest is for recorded runs and retained WAL.
"""
MIN_MEMORY_BYTES = 2 * GIB
"""Recommended free memory: three times 256 MB of shared_buffers, a few hundred backends, and labkit itself."""


@dataclass(frozen=True)
class DoctorCheckResult:
    """The result of one check. `fail` means that labkit cannot run, `warn` that it runs with a limitation."""

    name: str
    status: Literal["ok", "warn", "fail"]
    found: str
    remedies: Sequence[Remedy] = ()


def run_checks() -> list[DoctorCheckResult]:
    """Run all checks; nothing is changed, and no cluster is needed."""
    check_functions: list[Callable[[], DoctorCheckResult]] = [
        _check_python,
        _check_packages,
        _check_psycopg,
        _check_kernel,
        _check_binaries,
        _check_account,
        _check_ports,
        _check_disk,
        _check_permissions,
        _check_memory,
        _check_open_files,
        _check_cores,
        _check_docker,
    ]
    return [*map(_run_check, check_functions), *_check_optional_programs()]


def _check_optional_programs() -> list[DoctorCheckResult]:
    """Check the optional third-party programs (HA managers and load balancers) and their dependencies."""
    programs: list[tuple[str, str, str | ProviderUnavailable]] = [
        (name, MANAGER_DECLARATIONS[name].title, result)
        for name, result in managers.report_installed_managers().items()
        if name != "labkit"
    ]
    for name, declared in BALANCERS.items():
        try:
            programs.append((name, declared.title, balancer(name).check_installed_version()))
        except ProviderUnavailable as error:
            programs.append((name, declared.title, error))
    return [
        DoctorCheckResult(name, "warn", f"{title} is unavailable: {result.reason}", result.remedies)
        if isinstance(result, ProviderUnavailable)
        else DoctorCheckResult(name, "ok", result)
        for name, title, result in programs
    ]


def _check_docker() -> DoctorCheckResult:
    # Imported late, because the Docker SDK is slow to load.
    from labkit.clusters.providers.docker import compose_cli
    from labkit.clusters.providers.docker.engine import Engine

    try:
        engine = Engine()
        capacity = engine.read_capacity()
        compose = compose_cli.read_compose_version(compose_cli.find_compose_command())
    except ProviderUnavailable as error:
        return DoctorCheckResult("docker", "warn", f"provider docker is unavailable: {error.reason}", error.remedies)
    resources = f"{format_quantity(capacity.cpus, 'CPU')}, {format_gib(capacity.memory_bytes)}"
    return DoctorCheckResult("docker", "ok", f"{engine.description}, Compose {compose}, {resources}")


def _run_check(check: Callable[[], DoctorCheckResult]) -> DoctorCheckResult:
    """Run a check. If it raises LabkitError, return a failure that is named after the check's function."""
    try:
        return check()
    except LabkitError as error:
        name = check.__name__.removeprefix("_check_").replace("_", " ")
        return DoctorCheckResult(name, "fail", error.reason, error.remedies)


def _check_python() -> DoctorCheckResult:
    description = f"{platform.python_version()} ({sys.executable})"
    if machine.explain_unreadable_process_cpu():
        description += " is an Intel build on Apple Silicon, with which the CPU use of processes is not measured"
        remedy = make_text_remedy("install labkit in a new virtual environment of a native (arm64) Python")
        return DoctorCheckResult("python", "warn", description, [remedy])
    return DoctorCheckResult("python", "ok", description)


def _check_packages() -> DoctorCheckResult:
    missing, installed = [], distribution.find_installed_distribution()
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
        return DoctorCheckResult("packages", "fail", f"missing: {', '.join(missing)}", [remedy])
    return DoctorCheckResult("packages", "ok", "all required packages are installed")


def _check_psycopg() -> DoctorCheckResult:
    description = f"{psycopg.__version__}, implementation {psycopg.pq.__impl__}, libpq {psycopg.pq.version()}"
    if psycopg.pq.__impl__ in ("c", "binary"):
        return DoctorCheckResult("psycopg", "ok", description)
    description += ": the load generator would be the bottleneck"
    return DoctorCheckResult("psycopg", "warn", description, [INSTALL_BINARY_PSYCOPG_REMEDY])


INSTALL_BINARY_PSYCOPG_REMEDY = Remedy("install", packages="psycopg[binary]")


def _check_kernel() -> DoctorCheckResult:
    # Imported late, because jupyter_client is slow to load.
    from jupyter_client.kernelspec import KernelSpecManager

    kernels = KernelSpecManager().find_kernel_specs()
    if "python3" in kernels:
        return DoctorCheckResult("jupyter kernel", "ok", kernels["python3"])
    remedy = Remedy("install", kernel="python3")
    return DoctorCheckResult("jupyter kernel", "fail", "there is no kernel named python3", [remedy])


def _check_binaries() -> DoctorCheckResult:
    postgres = binaries.find_binaries()
    supported = f"{binaries.SUPPORTED_MAJORS[0]} to {binaries.SUPPORTED_MAJORS[-1]} are supported"
    description = f"PostgreSQL {postgres.version} in {postgres.folder} ({postgres.source}); {supported}"
    if not postgres.missing_programs:
        return DoctorCheckResult("binaries", "ok", description)
    consequences = "; ".join(dict.fromkeys(binaries.OPTIONAL_PROGRAMS[name] for name in postgres.missing_programs))
    remedy = make_env_variable_remedy("LABKIT_PG_BIN", "a folder that also contains these programs")
    description += f". It lacks {', '.join(postgres.missing_programs)}: {consequences}"
    return DoctorCheckResult("binaries", "warn", description, [remedy])


def _check_account() -> DoctorCheckResult:
    account = server_account.choose_server_account()
    if not account.switch:
        with account.nss_wrapper_environment() as wrapper_environment:
            remark = "; nss_wrapper provides a user name for initdb" if wrapper_environment else ""
        return DoctorCheckResult("account", "ok", f"servers run as {account.name}, the same user as labkit{remark}")
    description = f"labkit runs as root, servers run as {account.name}"
    existing_parent = paths.clusters_folder()
    while not existing_parent.exists():
        existing_parent = existing_parent.parent
    if not account.can_access(existing_parent):
        description += f", who cannot reach {existing_parent}: the servers' files are stored below {FALLBACK_ROOT}"
    return DoctorCheckResult("account", "ok", description)


def _check_ports() -> DoctorCheckResult:
    free = local_ports.find_free_ports(3, 0, ["pg1", "pg2", "pg3"])
    return DoctorCheckResult("ports", "ok", f"ports are free on {local_ports.HOST}, such as {free}")


def _check_disk() -> DoctorCheckResult:
    folder = paths.data_folder()
    while not folder.exists():
        folder = folder.parent
    if not os.access(folder, os.W_OK):
        remedy = make_env_variable_remedy("LABKIT_DATA", "a writable folder")
        return DoctorCheckResult("disk", "fail", f"{folder} is not writable", [remedy])
    with OptionalReading() as reading:
        free = psutil.disk_usage(str(folder)).free
    if reading.failure:
        return DoctorCheckResult("disk", "warn", f"the free space cannot be read ({reading.failure})")
    description = f"{format_gib(free)} free for {paths.data_folder()}"
    if free < 3 * startup_checks.DISK_BYTES_PER_NODE:
        return DoctorCheckResult("disk", "fail", description, startup_checks.DISK_FULL_REMEDIES)
    if free < MIN_DISK_BYTES:
        description += f"; a million users on three nodes take {MIN_DISK_BYTES // GIB} GiB"
        return DoctorCheckResult("disk", "warn", description, startup_checks.DISK_FULL_REMEDIES)
    return DoctorCheckResult("disk", "ok", description)


def _check_permissions() -> DoctorCheckResult:
    private_folders.check_permissions_can_be_set(paths.clusters_folder())
    return DoctorCheckResult("permissions", "ok", f"no problem with chmod found in {paths.clusters_folder()}")


def _check_memory() -> DoctorCheckResult:
    with OptionalReading() as reading:
        free = psutil.virtual_memory().available
    if reading.failure:
        return DoctorCheckResult("memory", "warn", f"the available memory cannot be read ({reading.failure})")
    free = min(free, resource_limits.read_current_limits().memory_bytes or free)
    description = f"{format_gib(free)} available"
    if free < MIN_MEMORY_BYTES:
        description += f"; with {MIN_MEMORY_BYTES // GIB} GiB, three servers can keep their data in memory"
        return DoctorCheckResult("memory", "warn", description, [make_text_remedy("close other programs")])
    return DoctorCheckResult("memory", "ok", description)


def _check_open_files() -> DoctorCheckResult:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    unlimited = resource.RLIM_INFINITY
    description = f"{'unlimited' if soft == unlimited else soft} (hard: {'unlimited' if hard == unlimited else hard})"
    if soft != unlimited and soft < MIN_OPEN_FILES:
        return DoctorCheckResult("open files", "warn", description, [Remedy("open_files", number=MIN_OPEN_FILES)])
    return DoctorCheckResult("open files", "ok", description)


def _check_cores() -> DoctorCheckResult:
    count = machine.count_usable_cores()
    if (limit := resource_limits.read_current_limits().cores) and limit < count:
        description = f"{limit:g} of {count} cores are available to you, shared by the load generator and the servers"
        return DoctorCheckResult("cores", "warn" if limit < 2 else "ok", description)
    description = f"{count}, shared by the load generator and the servers"
    if count < 2:
        remedy = make_text_remedy("use a machine with 2 or more cores for more meaningful results")
        return DoctorCheckResult("cores", "warn", description, [remedy])
    return DoctorCheckResult("cores", "ok", description)
