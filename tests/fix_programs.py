"""Optional external programs. A test that needs one is marked with it: `@needs("patroni")`.

Where the program is missing the test is skipped; in CI, which has all of them, it fails.
"""

from __future__ import annotations

import functools
import os
import shutil
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from labkit._internal.remedies import make_text_remedy
from labkit.analysis.report import pdf
from labkit.clusters.providers.docker.provider import DEFAULT_IMAGE, IMAGE_VARIABLE
from labkit.errors import LabkitError, ProviderUnavailable
from labkit.ha import managers
from labkit.loadgen.generator import k6_executable
from labkit.loadgen.routing.balancers import balancer
from labkit.loadgen.routing.balancers.supported import BALANCERS

needs = pytest.mark.needs


def on_path(program: str, package: str) -> Callable[[], object]:
    def look() -> None:
        if shutil.which(program) is None:
            raise ProviderUnavailable(f"there is no {program} on PATH", remedy=make_text_remedy(f"install {package}"))

    return look


def docker() -> str:
    """Return the PostgreSQL Docker image to run."""
    # Imported here because the import is slow and nothing else needs it.
    from labkit.clusters.providers.docker import compose_cli
    from labkit.clusters.providers.docker.engine import Engine

    compose_cli.find_compose_command()
    image = os.environ.get(IMAGE_VARIABLE) or DEFAULT_IMAGE
    Engine().ensure_image(image)
    return image


def k6() -> None:
    if k6_executable.find_k6_executable() is None:
        raise ProviderUnavailable("there is no k6 on PATH", remedy=k6_executable.INSTALL_ADVICE)


def network_namespaces() -> None:
    on_path("ip", "Debian's package iproute2")()
    if os.geteuid():
        raise ProviderUnavailable("network namespaces need root")


def postgres_19() -> Path:
    """Return the binary folder of PostgreSQL 19, from .ci/postgres-19 or from Debian's package."""
    for folder in map(Path, ("/opt/labkit-postgres-19.0/bin", "/usr/lib/postgresql/19/bin")):
        if (folder / "postgres").is_file():
            return folder
    raise ProviderUnavailable("there is no PostgreSQL 19", remedy=make_text_remedy("run .ci/postgres-19"))


PROGRAMS: dict[str, Callable[[], object]] = {
    **{
        name: lambda name=name: managers.get_manager(name).check_installed()
        for name in ("patroni", "pg_auto_failover", "repmgr")
    },
    **{name: lambda name=name: balancer(name).check_installed_version() for name in BALANCERS},
    "docker": docker,
    "ip": network_namespaces,
    "k6": k6,
    "postgres-19": postgres_19,
    "prometheus": on_path("prometheus", "Debian's package prometheus, or https://prometheus.io/download"),
    "chromium": pdf.find_browser,
}


@functools.cache
def missing(program: str) -> str:
    """Return one line on why a program is unavailable and how to install it, or an empty string."""
    try:
        PROGRAMS[program]()
    except LabkitError as error:
        return f"{program}: {' '.join(str(error).split())}"
    return ""


def check(item: pytest.Item) -> None:
    """Skip a test whose required programs are not installed, or fail it in CI."""
    for marker in item.iter_markers("needs"):
        for program in marker.args:
            if reason := missing(program):
                if os.environ.get("CI"):
                    pytest.fail(f"in CI the tests that need {reason}", pytrace=False)
                pytest.skip(reason)


def in_one_line_each(skipped: Sequence[pytest.TestReport]) -> list[str]:
    """Summarize the skipped tests: one line per reason, with a count."""
    reasons = Counter(str(report.longrepr[2] if isinstance(report.longrepr, tuple) else "") for report in skipped)
    return [f"{count} skipped, {reason.removeprefix('Skipped: ')}" for reason, count in reasons.most_common()]
