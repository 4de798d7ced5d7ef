"""The software versions, git commit and machine of a run, which are recorded once in run.json."""

import importlib.metadata
import platform
import subprocess
from pathlib import Path

import psycopg

from labkit._internal import distribution, paths
from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.system import external_commands, machine, resource_limits
from labkit.results.sanitize import anonymize_paths as anonymize_paths
from labkit.results.schema import GitCheckout, Host, UpdatableRunFields


def collect_software_versions() -> dict[str, str]:
    """Return the versions of the software that affects measurements. libpq's version is its integer form."""
    return {
        "labkit": distribution.__version__,
        **{name: importlib.metadata.version(name) for name in ("psycopg", "numpy", "pandas", "pyarrow")},
        "python": platform.python_version(),
        "libpq": str(psycopg.pq.version()),
        "libpq_impl": psycopg.pq.__impl__,
    }


def read_git_commit() -> GitCheckout | None:
    """Return the checkout's commit and whether it has uncommitted changes; None outside a git checkout."""

    def run_git(*arguments: str) -> str:
        result = external_commands.run_and_capture("git", "-C", paths.project_folder(), *arguments, deadline_s=10)
        return result.stdout.strip()

    try:
        return GitCheckout(commit=run_git("rev-parse", "HEAD"), dirty=bool(run_git("status", "--porcelain")))
    except OSError, subprocess.SubprocessError:
        return None


def describe_host() -> Host:
    """Describe the machine, without anything that identifies it."""
    return Host(
        cores=machine.count_cores(),
        cores_given=resource_limits.read_current_limits().cores,
        memory_bytes=machine.read_total_memory_bytes(),
        cpu=_read_cpu_model(),
        os=f"{platform.system()} {platform.release()} {platform.machine()}",
    )


def collect_run_environment() -> UpdatableRunFields:
    """Return the versions, commit and host for run.json."""
    return {"versions": collect_software_versions(), "git": read_git_commit(), "host": describe_host()}


def _read_cpu_model() -> str:
    names: list[str] = []
    with OptionalReading(), Path("/proc/cpuinfo").open(encoding="utf-8") as file:
        names = [line.split(":", 1)[1].strip() for line in file if line.startswith("model name")]
    return names[0] if names else platform.processor() or platform.machine()
