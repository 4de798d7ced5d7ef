"""The fixtures are in fixtures/. Within unit/ and cluster/, the tests are grouped like the packages that they test."""

import gc
import os
import re
import signal
import sys
from collections.abc import Generator, Sequence
from pathlib import Path

import hypothesis
import pytest
from fixtures import optional_programs

from labkit.cli import nbformat_import_speedup

# Call this before any test imports nbformat; it makes that import 10x faster.
nbformat_import_speedup.import_jsonschema_without_rfc3987()

pytest_plugins = [
    "fixtures.attached_servers",
    "fixtures.browser",
    "fixtures.calibration",
    "fixtures.cluster_repair",
    "fixtures.clusters",
    "fixtures.loads",  # before the modules that import it, so that pytest can rewrite its assertions
    "fixtures.consistency_runs",
    "fixtures.direct_path",
    "fixtures.each_provider",
    "fixtures.http_servers",
    "fixtures.http_service",
    "fixtures.managed_failover_runs",
    "fixtures.manager_contract",
    "fixtures.notebook_cells",
    "fixtures.os_users",
    "fixtures.run_command",
    "fixtures.synthetic_runs",
]

# A shell starts background jobs with SIGINT ignored, and their child processes inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# No deadline per example, because timing depends on machine load; the test timeouts still apply. Every run generates
# the same examples; `--hypothesis-profile=default` generates more, and different ones.
hypothesis.settings.register_profile("labkit", deadline=None, max_examples=25, derandomize=True)
hypothesis.settings.load_profile("labkit")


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
    """Mark the tests of `make test`, and order all for several workers (--dist loadgroup).

    The tests of a file share one worker, and with it their clusters, unless they name a group of their own. The longest
    begin first: notebooks, then those on Docker.
    """
    _mark_quick(items)
    _mark_before_release(items)
    if "PYTEST_XDIST_WORKER" not in os.environ:
        return
    for item in items:
        if not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))
    folders = ("notebooks", "cluster", "unit")
    items.sort(
        key=lambda item: (folders.index(item.path.relative_to(Path(__file__).parent).parts[0]), not _on_docker(item))
    )


def _mark_quick(items: Sequence[pytest.Item]) -> None:
    """Mark the tests that quick.txt selects."""
    lines = set(Path(__file__).with_name("quick.txt").read_text(encoding="utf-8").splitlines())
    for item in items:
        file, function = item.nodeid.partition("::")[0], item.nodeid.partition("[")[0]
        is_fast_unit = file.startswith("tests/unit/") and f"not {file}" not in lines
        is_selected = (is_fast_unit or {file, function, item.nodeid} & lines) and f"not {item.nodeid}" not in lines
        if is_selected and not item.get_closest_marker("long") and not item.get_closest_marker("needs"):
            item.add_marker(pytest.mark.quick)


def _mark_before_release(items: Sequence[pytest.Item]) -> None:
    """Mark the tests that before_release.txt lists."""
    lines = Path(__file__).with_name("before_release.txt").read_text(encoding="utf-8").splitlines()
    listed = re.compile("|".join(re.escape(line).replace(r"\*", ".*") for line in lines if line.startswith("tests/")))
    for item in items:
        if listed.fullmatch(item.nodeid):
            item.add_marker(pytest.mark.before_release)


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
