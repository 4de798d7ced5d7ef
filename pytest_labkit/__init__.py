"""labkit's pytest plugin: the fixtures `postgres_cluster` and `postgres_session_cluster` (docs/testing.md).

pytest loads it in every project of an environment. So it lies outside the package `labkit`, and imports that only when
a fixture is used.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    import pluggy

    from labkit import TemporaryCluster


_CLUSTER: pytest.StashKey[TemporaryCluster] = pytest.StashKey()
_USED = pytest.StashKey[bool]()
"""Whether a test has had `postgres_cluster` since the last reset."""
_CLEAN = pytest.StashKey[bool]()
"""Whether the test that runs now began with a clean cluster, or with none."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("labkit_replicas", "how many replicas postgres_cluster has (default: 2)", default="2")
    parser.addini("labkit_settings", "PostgreSQL's settings for postgres_cluster, NAME = VALUE", type="linelist")


@pytest.fixture(scope="session")
def postgres_session_cluster(pytestconfig: pytest.Config) -> Iterator[TemporaryCluster]:
    """The cluster of `postgres_cluster`, for fixtures of a wider scope. Its `snapshot()` keeps what they have made."""
    import labkit

    replicas, settings = _asked(pytestconfig)
    with labkit.cluster(replicas, settings=settings) as cluster:
        cluster.snapshot()
        pytestconfig.stash[_CLUSTER] = cluster
        yield cluster
        del pytestconfig.stash[_CLUSTER]


@pytest.fixture
def postgres_cluster(postgres_session_cluster: TemporaryCluster, pytestconfig: pytest.Config) -> TemporaryCluster:
    """A PostgreSQL primary and its replicas, clean for this test: kill them, cut their links, fail over."""
    if not pytestconfig.stash[_CLEAN]:  # it is asked for by `getfixturevalue`
        postgres_session_cluster.reset()
    pytestconfig.stash[_USED] = True
    return postgres_session_cluster


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Reset before any fixture of the test: a reset ends their connections, and they must not meet old faults."""
    stash = item.config.stash
    stash[_CLEAN] = _CLUSTER not in stash
    if _CLUSTER in stash and (stash.get(_USED, False) or "postgres_cluster" in getattr(item, "fixturenames", ())):
        stash[_CLUSTER].reset()
        stash[_USED], stash[_CLEAN] = False, True


def _asked(config: pytest.Config) -> tuple[int, dict[str, str]]:
    """The replicas and settings of pytest's configuration. Fails the test with all that is wrong with their form."""
    replicas, lines = str(config.getini("labkit_replicas")), config.getini("labkit_settings")
    problems = [f"labkit_settings: {line!r} is not NAME = VALUE" for line in lines if "=" not in line]
    if not replicas.isdecimal():
        problems.append(f"labkit_replicas: {replicas!r} is not a whole number")
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)
    pairs = (line.split("=", 1) for line in lines)
    return int(replicas), {name.strip(): value.strip().strip("'") for name, value in pairs}


@pytest.hookimpl(hookwrapper=True)  # the form that pytest 7 knows too
def pytest_runtest_makereport() -> Generator[None, pluggy.Result[pytest.TestReport], None]:
    """Take the passwords of temporary clusters out of a report: pytest shows the arguments of a driver's functions."""
    outcome = yield
    if passwords := getattr(sys.modules.get("labkit.lab.temporary.making"), "passwords", None):
        from pytest_labkit.reports import hide

        hide(outcome.get_result(), passwords)
