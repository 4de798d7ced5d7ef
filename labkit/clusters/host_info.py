"""What a run was made with and on: versions, the commit, the machine. Noted once in run.json."""

from __future__ import annotations

import importlib.metadata
import platform
import subprocess

import psutil
import psycopg

from labkit._internal import distribution, paths
from labkit.clusters import resource_limits
from labkit.clusters.system import programs
from labkit.results.places import place as place
from labkit.results.schema import Facts, Git, Host


def versions() -> dict[str, str]:
    """Versions of what takes part in measuring; libpq's as its number."""
    packages = ("psycopg", "numpy", "pandas", "pyarrow")
    found = {"labkit": distribution.__version__} | {name: importlib.metadata.version(name) for name in packages}
    return found | {
        "python": platform.python_version(),
        "libpq": str(psycopg.pq.version()),
        "libpq_impl": psycopg.pq.__impl__,
    }


def commit() -> Git | None:
    """The checkout's commit and whether it was changed since; None outside a git checkout."""

    def git(*words: str) -> str:
        return programs.ask("git", "-C", paths.home(), *words, deadline_s=10).stdout.strip()

    try:
        return Git(commit=git("rev-parse", "HEAD"), dirty=bool(git("status", "--porcelain")))
    except (OSError, subprocess.SubprocessError):
        return None


def host() -> Host:
    """A description of the machine, without anything that identifies it."""
    return Host(
        cores=psutil.cpu_count() or 1,
        cores_given=resource_limits.given().cores,
        memory_bytes=psutil.virtual_memory().total,
        cpu=_processor(),
        os=f"{platform.system()} {platform.release()} {platform.machine()}",
    )


def facts() -> Facts:
    """The whole environment, to be noted in run.json."""
    return {"versions": versions(), "git": commit(), "host": host()}


def _processor() -> str:
    try:
        with open("/proc/cpuinfo", encoding="utf-8") as file:  # noqa: PTH123  (a kernel file, not a path to compose)
            names = [line.split(":", 1)[1].strip() for line in file if line.startswith("model name")]
    except OSError:
        names = []
    return names[0] if names else platform.processor() or platform.machine()
