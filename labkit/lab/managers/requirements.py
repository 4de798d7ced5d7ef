"""What managers ask before anything starts: programs and their versions, and whether a cluster is what is asked for."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Literal

from labkit import paths
from labkit.errors import ClusterError, ProviderUnavailable
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.managers import record
from labkit.lab.managers.declared import DECLARED, DeclaredManager
from labkit.lab.managers.managed_cluster import ManagedSpec
from labkit.lab.managers.record import ManagerRecord
from labkit.lab.providers.embedded import state
from labkit.lab.system import binaries, programs
from labkit.remedies import Remedy, advice
from labkit.units import count

_KNOWS_REQUIRE_AUTH = 16


def guarded(spec: ManagedSpec, extension: str = "") -> ManagedSpec:
    """The same, with relays if PostgreSQL is too old for `require_auth`: they lead to no other user's program.

    Its libpq sends the password in clear text to whoever asks for that. A cluster that its manager runs without relays
    stays as it is.
    """
    known, recorded = record.read(spec.name), state.read(paths.clusters(), spec.name)
    major = int((recorded or binaries.find(extension)).version.split(".")[0])
    needed = sys.platform == "linux" and major < _KNOWS_REQUIRE_AUTH and (known is None or known.links)
    return replace(spec, links=True) if needed else spec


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


def same(manager: DeclaredManager, spec: ManagedSpec, known: ManagerRecord, there: Cluster) -> None:
    """Raises ClusterError if the existing cluster cannot become what is asked for."""
    recorded = state.read(paths.clusters(), there.name)
    assert recorded is not None
    has, wants = len(there.nodes) - 1, spec.replicas
    settings: Mapping[str, str] = {name: str(value) for name, value in spec.settings.items()}
    differences = {
        f"it is run by {DECLARED[known.manager].title}, not by {manager.title}": known.manager != manager.name,
        f"it has {count(has, 'replica')}, but the request is for {wants}": has != wants,
        f"its store has {count(known.stores, 'member')}, but the request is for {spec.stores}": known.stores
        != spec.stores,
        f"it has {'' if known.links else 'no '}relays between its nodes": known.links != spec.links,
        "its servers have other settings": recorded.settings != settings,
    }
    if wrong := [words for words, differs in differences.items() if differs]:
        raise ClusterError(
            f"cluster {there.name} cannot become what is asked for: {'; '.join(wrong)}",
            remedy=[advice("take another name"), Remedy("recreate", "starts over without its rows", name=there.name)],
        )
