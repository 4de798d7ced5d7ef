"""labkit's pytest plugin: the fixtures `postgres_cluster` and `postgres_session_cluster` (docs/pytest.md).

pytest loads the plugin for every project in the environment. It is therefore outside the `labkit` package, and imports
`labkit` only when a fixture is used.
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
_USED_SINCE_RESET = pytest.StashKey[bool]()
"""Whether a test has used `postgres_cluster` since the last reset."""
_STARTED_CLEAN = pytest.StashKey[bool]()
"""Whether the current test started with a freshly reset cluster, or before any cluster existed."""
_SNAPSHOT_SCOPE = pytest.StashKey[object]()
"""The session, module, class or test whose code is running. A snapshot lives as long as its scope."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("labkit_replicas", "how many replicas postgres_cluster has (default: 2)", default="2")
    parser.addini("labkit_settings", "PostgreSQL settings for postgres_cluster, NAME = VALUE", type="linelist")


@pytest.fixture(scope="session")
def postgres_session_cluster(pytestconfig: pytest.Config) -> Iterator[TemporaryCluster]:
    """Provide the cluster of `postgres_cluster` to fixtures of a wider scope. Call `snapshot()` to keep their setup."""
    import labkit
    from pytest_labkit.redaction import redact_logs

    replicas, settings = _read_options(pytestconfig)
    # fsync matters only if the machine crashes, which ends the tests anyway.
    with labkit.cluster(replicas, settings={"fsync": "off"} | settings) as cluster:
        cluster.snapshot()
        pytestconfig.stash[_CLUSTER] = cluster
        redact_logs(pytestconfig, _get_cluster_passwords())
        yield cluster
        del pytestconfig.stash[_CLUSTER]


@pytest.fixture
def postgres_cluster(postgres_session_cluster: TemporaryCluster, pytestconfig: pytest.Config) -> TemporaryCluster:
    """Provide a PostgreSQL primary and its replicas, reset for this test, to kill, partition or fail over."""
    if not pytestconfig.stash[_STARTED_CLEAN]:  # requested late, through `getfixturevalue`
        postgres_session_cluster.reset()
    pytestconfig.stash[_USED_SINCE_RESET] = True
    return postgres_session_cluster


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Reset the cluster before the test's fixtures run: a later reset would close their connections.

    The reset also keeps faults that earlier tests injected from affecting those fixtures.
    """
    stash = item.config.stash
    stash[_STARTED_CLEAN] = _CLUSTER not in stash
    _set_snapshot_scope(item.config, item)
    uses_cluster = _uses_cluster(item)
    if _CLUSTER in stash:
        dropped_snapshots = stash[_CLUSTER]._snapshots.delete_except_scopes([None, *item.listchain()[:-1]])
        if dropped_snapshots or uses_cluster or stash.get(_USED_SINCE_RESET, False):
            stash[_CLUSTER].reset()
            stash[_STARTED_CLEAN] = True
    stash[_USED_SINCE_RESET] = uses_cluster


def _uses_cluster(item: pytest.Item) -> bool:
    """Return whether the test uses a cluster.

    Use by a fixture of a wider scope alone does not count: with `autouse`, every test would wait for a reset.
    """
    names = getattr(item, "fixturenames", ())
    if "postgres_session_cluster" in names and isinstance(item, pytest.Function):
        return "postgres_cluster" in names or "postgres_session_cluster" in inspect.signature(item.function).parameters
    return "postgres_cluster" in names


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Generator[None, object]:
    """Assign snapshots that a fixture takes to the fixture's scope."""
    before = request.config.stash.get(_SNAPSHOT_SCOPE, None)
    _set_snapshot_scope(request.config, None if request.scope == "session" else request.node)
    yield
    _set_snapshot_scope(request.config, before)


def _set_snapshot_scope(config: pytest.Config, scope: object) -> None:
    config.stash[_SNAPSHOT_SCOPE] = scope
    if _CLUSTER in config.stash:
        config.stash[_CLUSTER]._snapshots.scope = scope


def _read_options(config: pytest.Config) -> tuple[int, dict[str, str]]:
    """Return the replica count and settings from pytest's configuration. Fails the test, listing all format errors."""
    replicas, settings = str(_read_raw_option(config, "labkit_replicas")), _read_raw_option(config, "labkit_settings")
    if isinstance(settings, dict):
        settings = [f"{name} = {value}" for name, value in settings.items()]
    raw_lines = map(str, settings) if isinstance(settings, list) else str(settings).splitlines()
    lines = [line for line in raw_lines if line.strip()]
    problems = [f"labkit_settings: {line!r} is not NAME = VALUE" for line in lines if "=" not in line]
    if not replicas.isdecimal():
        problems.append(f"labkit_replicas: {replicas!r} is not a whole number")
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)
    pairs = (line.split("=", 1) for line in lines)
    return int(replicas), {name.strip(): value.strip().strip("'") for name, value in pairs}


def _read_raw_option(config: pytest.Config, name: str) -> object:
    """Return an option of any TOML type. In its native TOML tables, pytest 9 accepts only the one declared type."""
    try:
        return config.getini(name)
    except TypeError, pytest.UsageError:  # the latter since pytest 9.2
        assert config.inipath is not None
        document = tomllib.loads(config.inipath.read_text(encoding="utf-8"))
        is_own_file = config.inipath.name in ("pytest.toml", ".pytest.toml")
        return (document if is_own_file else document["tool"])["pytest"][name]


@pytest.hookimpl(hookwrapper=True)  # old-style wrapper, which pytest 7 supports too
def pytest_runtest_makereport() -> Generator[None, pluggy.Result[pytest.TestReport]]:
    """Redact the passwords of temporary clusters from a report: tracebacks show the arguments of driver calls."""
    outcome = yield
    if passwords := _get_cluster_passwords():
        from pytest_labkit.redaction import redact_report

        redact_report(outcome.get_result(), passwords)


@pytest.hookimpl(tryfirst=True)
def pytest_warning_recorded(warning_message: warnings.WarningMessage) -> None:
    """Redact the passwords of temporary clusters from the warnings summary."""
    if passwords := _get_cluster_passwords():
        from pytest_labkit.redaction import redact

        if (redacted := redact(message := str(warning_message.message), passwords)) != message:
            warning_message.message = redacted


def _get_cluster_passwords() -> Collection[str]:
    return getattr(sys.modules.get("labkit.kit.temporary.factory"), "passwords", ())
