"""labkit's pytest plugin: the fixtures `postgres_cluster` and `postgres_session_cluster` (docs/testing.md).

pytest loads it in every project of an environment. So it lies outside the package `labkit`, and imports that only when
a fixture is used.
"""

from __future__ import annotations

import inspect
import sys
import tomllib
import warnings
from collections.abc import Collection, Generator, Iterator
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
_TAKER = pytest.StashKey[object]()
"""The session, module, class or test for which code runs now: a snapshot lasts as long as that does."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("labkit_replicas", "how many replicas postgres_cluster has (default: 2)", default="2")
    parser.addini("labkit_settings", "PostgreSQL's settings for postgres_cluster, NAME = VALUE", type="linelist")


@pytest.fixture(scope="session")
def postgres_session_cluster(pytestconfig: pytest.Config) -> Iterator[TemporaryCluster]:
    """The cluster of `postgres_cluster`, for fixtures of a wider scope. Its `snapshot()` keeps what they have made."""
    import labkit
    from pytest_labkit.reports import hide_in_logs

    replicas, settings = _asked(pytestconfig)
    with labkit.cluster(replicas, settings=settings) as cluster:
        cluster.snapshot()
        pytestconfig.stash[_CLUSTER] = cluster
        hide_in_logs(pytestconfig, _passwords())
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
    _take_for(item.config, item)
    asks = _asks(item)
    if _CLUSTER in stash:
        outlived = stash[_CLUSTER]._snapshots.keep_only([None, *item.listchain()[:-1]])
        if outlived or asks or stash.get(_USED, False):
            stash[_CLUSTER].reset()
            stash[_CLEAN] = True
    stash[_USED] = asks


def _asks(item: pytest.Item) -> bool:
    """Whether the test gets a cluster. One that only a fixture of a wider scope has does not count: with `autouse`,
    every test of the project would wait for a reset."""
    names = getattr(item, "fixturenames", ())
    if "postgres_session_cluster" in names and isinstance(item, pytest.Function):
        return "postgres_cluster" in names or "postgres_session_cluster" in inspect.signature(item.function).parameters
    return "postgres_cluster" in names


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Generator[None, object, None]:
    """A fixture's snapshot belongs to its scope."""
    before = request.config.stash.get(_TAKER, None)
    _take_for(request.config, None if request.scope == "session" else request.node)
    yield
    _take_for(request.config, before)


def _take_for(config: pytest.Config, taker: object) -> None:
    config.stash[_TAKER] = taker
    if _CLUSTER in config.stash:
        config.stash[_CLUSTER]._snapshots.taker = taker


def _asked(config: pytest.Config) -> tuple[int, dict[str, str]]:
    """The replicas and settings of pytest's configuration. Fails the test with all that is wrong with their form."""
    replicas, settings = str(_option(config, "labkit_replicas")), _option(config, "labkit_settings")
    if isinstance(settings, dict):
        settings = [f"{name} = {value}" for name, value in settings.items()]
    listed = map(str, settings) if isinstance(settings, list) else str(settings).splitlines()
    lines = [line for line in listed if line.strip()]
    problems = [f"labkit_settings: {line!r} is not NAME = VALUE" for line in lines if "=" not in line]
    if not replicas.isdecimal():
        problems.append(f"labkit_replicas: {replicas!r} is not a whole number")
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)
    pairs = (line.split("=", 1) for line in lines)
    return int(replicas), {name.strip(): value.strip().strip("'") for name, value in pairs}


def _option(config: pytest.Config, name: str) -> object:
    """Return an option of any TOML type. In its native TOML tables, pytest 9 accepts only the one declared type."""
    try:
        return config.getini(name)
    except TypeError:
        assert config.inipath is not None
        document = tomllib.loads(config.inipath.read_text(encoding="utf-8"))
        is_own_file = config.inipath.name in ("pytest.toml", ".pytest.toml")
        return (document if is_own_file else document["tool"])["pytest"][name]


@pytest.hookimpl(hookwrapper=True)  # the form that pytest 7 knows too
def pytest_runtest_makereport() -> Generator[None, pluggy.Result[pytest.TestReport], None]:
    """Take the passwords of temporary clusters out of a report: pytest shows the arguments of a driver's functions."""
    outcome = yield
    if passwords := _passwords():
        from pytest_labkit.reports import hide

        hide(outcome.get_result(), passwords)


@pytest.hookimpl(tryfirst=True)
def pytest_warning_recorded(warning_message: warnings.WarningMessage) -> None:
    """Take them out of the summary of warnings."""
    if passwords := _passwords():
        from pytest_labkit.reports import without

        if (hidden := without(said := str(warning_message.message), passwords)) != said:
            warning_message.message = hidden


def _passwords() -> Collection[str]:
    return getattr(sys.modules.get("labkit.ha.temporary.making"), "passwords", ())
