"""What is asked before anything starts: whether programs are there, and their versions."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Literal

from labkit._internal.remedies import Remedy
from labkit.clusters.system import programs
from labkit.errors import ProviderUnavailable


def everything(looks: Sequence[Callable[[], str]]) -> str:
    """What each check found, with commas. Raises ProviderUnavailable with all that is missing."""
    found, missing = [], []
    for look in looks:
        try:
            found.append(look())
        except ProviderUnavailable as error:
            missing.append(error)
    if missing:
        helps = [remedy for error in missing for remedy in error.remedies]
        raise ProviderUnavailable("; ".join(error.reason for error in missing), remedy=helps)
    return ", ".join(found)


def version(
    program: str | Path | None,
    name: str,
    least: tuple[int, int],
    package: str,
    option: str = "--version",
    *,
    kind: Literal["system", "packages"] = "system",
) -> str:
    """What a program says of its version, such as `3.4.23`. `program`: None if it was looked for and is not there.

    Raises ProviderUnavailable if there is none, it does not run, or it is older than `least`; `package`, one of
    Debian's or of Python's, brings it.
    """
    install = Remedy("install", **{kind: package})
    if program is None:
        raise ProviderUnavailable(f"{name} is not installed", remedy=install)
    try:
        asked = programs.ask(program, option)
        told = asked.stdout or asked.stderr
    except (OSError, subprocess.SubprocessError) as error:
        raise ProviderUnavailable(f"{program} does not run: {error}", remedy=install) from error
    # Envoy's begins with its own path, and has the version between slashes.
    found = re.search(r"(\d+)\.(\d+)[^\s/]*", told.replace(str(program), ""))
    if found is None or (int(found[1]), int(found[2])) < least:
        wanted = ".".join(map(str, least))
        said = told.strip().partition("\n")[0] or f"{program} says no version;"
        raise ProviderUnavailable(f"{said} is too old, {wanted} or later is needed", remedy=install)
    return found[0]
