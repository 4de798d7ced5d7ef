"""The fixtures are in fixtures/. Within unit/ and cluster/, the tests are grouped like the packages that they test."""

import gc
import os
import signal
import sys
from collections.abc import Generator, Iterator, Sequence
from pathlib import Path

import hypothesis
import pytest
from fixtures import cheap_logins, kernel_sockets, optional_programs

kernel_sockets.skip_iri_grammar()
kernel_sockets.use_unix_sockets()

pytest_plugins = [
    "fixtures.attached_servers",
    "fixtures.lab_4_cells",
    "fixtures.browser",
    "fixtures.calibration",
    "fixtures.cluster_repair",
    "fixtures.clusters",
    "fixtures.loads",  # before the modules that import it, so that pytest can rewrite its assertions
    "fixtures.consistency_runs",
    "fixtures.direct_path",
    "fixtures.each_provider",
    "fixtures.failed_readings",
    "fixtures.hand_ins",  # for its assertions
    "fixtures.papermill_jobs",
    "fixtures.homework",
    "fixtures.http_servers",
    "fixtures.http_service",
    "fixtures.lab_container",
    "fixtures.managed_failover_runs",
    "fixtures.manager_contract",
    "fixtures.notebook_cells",
    "fixtures.os_users",
    "fixtures.run_command",
    "fixtures.slowed_generator",
    "fixtures.synthetic_runs",
]

# A shell starts background jobs with SIGINT ignored, and their child processes inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# No deadline per example, because timing depends on machine load; the test timeouts still apply. Every run generates
# the same examples; `--hypothesis-profile=default` generates more, and different ones.
hypothesis.settings.register_profile(
    "labkit", deadline=None, max_examples=25, derandomize=True, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("labkit")


@pytest.fixture(scope="session", autouse=True)
def use_cheap_logins() -> Iterator[None]:
    """Give cheap logins to every cluster that this process creates, except in `from_scratch`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("labkit.clusters.sql.ensure_login_role", cheap_logins.ensure_cheap_login_role)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Disable garbage collection during imports: their objects stay alive, and scanning takes a third of the time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000, 10, 10)
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # before xdist reads the groups
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the fast unit tests as `quick`, and order all tests for several workers (--dist loadgroup).

    The tests of a file share one worker, and with it their clusters, unless they name a group of their own. The longest
    begin first: notebooks, then those on Docker.
    """
    for item in items:
        if _get_folder(item) == "unit" and not any(map(item.get_closest_marker, ("slow", "long"))):
            item.add_marker(pytest.mark.quick)
    if "PYTEST_XDIST_WORKER" not in os.environ:
        return
    for item in items:
        if not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))
    folders = ("notebooks", "cluster", "unit")
    items.sort(key=lambda item: (folders.index(_get_folder(item)), not _on_docker(item)))


def _get_folder(item: pytest.Item) -> str:
    return item.path.relative_to(Path(__file__).parent).parts[0]


def _on_docker(item: pytest.Item) -> bool:
    return any("docker" in marker.args for marker in item.iter_markers("needs"))


@pytest.hookimpl(tryfirst=True)  # run before any fixture needs the external program
def pytest_runtest_setup(item: pytest.Item) -> None:
    optional_programs.check(item)


def pytest_sessionfinish() -> None:
    """Save the data of `make coverage` now. xdist kills a worker that is slow to exit, and its data would be lost."""
    if (coverage := sys.modules.get("coverage")) and (measurement := coverage.Coverage.current()):
        measurement.save()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped: Sequence[pytest.TestReport] = terminalreporter.stats.get("skipped", [])
    for line in optional_programs.in_one_line_each(skipped):
        terminalreporter.write_line(line)
