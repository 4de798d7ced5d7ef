"""Checks that external programs are installed and recent enough, made before anything is started."""

import re
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Literal

from labkit._internal.remedies import Remedy
from labkit.clusters.system import external_commands
from labkit.errors import ProviderUnavailable


def check_all_programs(checks: Sequence[Callable[[], str]]) -> str:
    """Run each program's version check, and return the versions, separated by commas.

    Raises one ProviderUnavailable that combines the errors of all failed checks.
    """
    versions, missing = [], []
    for check in checks:
        try:
            versions.append(check())
        except ProviderUnavailable as error:
            missing.append(error)
    if missing:
        remedies = [remedy for error in missing for remedy in error.remedies]
        raise ProviderUnavailable("; ".join(error.reason for error in missing), remedy=remedies)
    return ", ".join(versions)


def check_version(
    program: str | Path | None,
    name: str,
    minimum: tuple[int, int],
    package: str,
    option: str = "--version",
    *,
    kind: Literal["system", "packages"] = "system",
) -> str:
    """Return the version that a program prints, such as `3.4.23`. `program` is None if it was not found.

    Raises ProviderUnavailable if the program is missing, does not run, or is older than `minimum`. The error suggests
    installing `package`, which is a Debian or a Python package according to `kind`.
    """
    install = Remedy("install", **{kind: package})
    if program is None:
        raise ProviderUnavailable(f"{name} is not installed", remedy=install)
    try:
        completed = external_commands.run_and_capture(program, option)
        output = completed.stdout or completed.stderr
    except (OSError, subprocess.SubprocessError) as error:
        raise ProviderUnavailable(f"{program} does not run: {error}", remedy=install) from error
    # Envoy's output begins with its own path, and has the version between slashes.
    match = re.search(r"(\d+)\.(\d+)[^\s/]*", output.replace(str(program), ""))
    if match is None or (int(match[1]), int(match[2])) < minimum:
        wanted = ".".join(map(str, minimum))
        reported = output.strip().partition("\n")[0]
        problem = f"{reported} is too old" if reported else f"{program} reports no version"
        raise ProviderUnavailable(f"{problem}, {wanted} or later is needed", remedy=install)
    return match[0]


def parse_major_minor_version(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])
