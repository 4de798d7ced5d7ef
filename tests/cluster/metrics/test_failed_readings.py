"""A failed reading of the machine, a process or a container costs its figure, and never the load."""

import asyncio
import builtins
import contextlib
import dataclasses
import errno
import io
import os
import platform
import re
import sys
import threading
import time

import docker
import psutil
import pytest
from fixtures.compose_stacks import AWKWARD, running
from fixtures.failed_readings import fail
from fixtures.optional_programs import needs

import labkit
from labkit.analysis.frames.containers import list_idle_containers
from labkit.clusters.providers.docker import stats_reader
from labkit.clusters.providers.docker.container import ContainerControl
from labkit.clusters.system import procfs
from labkit.clusters.waiting import wait_until
from labkit.metrics.backend_process_probe import BackendProcessProbe
from labkit.metrics.container_probe import ContainerProbe
from labkit.results.schema.events import ProbeLate, ReadingFailed

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the test makes the files of /proc fail")

LOAD = {"connections": 2, "rate": 100, "warmup_s": 0, "sample_interval_s": 0.1}
SELDOM_SAMPLED = LOAD | {"duration_s": 2, "rate": 20, "sample_interval_s": 0.5}
TEXT = "the system call failed"
PROCESS = psutil._psplatform.Process
# Each reading, with a series of samples that comes from it. The others have a substitute, or are not sampled.
READINGS = {
    (psutil, "virtual_memory"): ("host", "memory_used_bytes"),
    (psutil, "cpu_times"): ("host", "cpu_busy_seconds_total"),
    (psutil, "getloadavg"): ("host", "load1"),
    (psutil, "net_io_counters"): ("host", "sent_bytes_total"),
    (PROCESS, "cpu_times"): ("generator", "cpu_seconds_total"),
    (PROCESS, "memory_info"): ("generator", "memory_bytes"),
    (PROCESS, "status"): ("pg1", "cpu_seconds_total"),
    "/proc/loadavg": ("host", "runnable"),
    "/proc/N/io": ("pg1", "read_bytes_total"),
    "/proc/N/statm": ("pg1", "memory_bytes"),
    "/proc/N/task/N/schedstat": ("pg1", "load_seconds_total"),
    **{(psutil, name): None for name in ("cpu_count", "disk_usage", "net_if_addrs", "process_iter")},
    (PROCESS, "cmdline"): None,
}
# These also show whether a server runs, which labkit must know before it asks for the node's role.
IDENTIFYING = ("/proc/N/stat", (PROCESS, "status"))


@contextlib.contextmanager
def watch_kernel_files(on_access):
    """Call `on_access` with each path below /proc and /sys that this process opens, with N in place of its numbers."""

    def wrap(original):
        def call(*arguments, **options):
            if arguments and str(arguments[0]).startswith(("/proc/", "/sys/")):
                on_access(re.sub(r"\d+", "N", re.sub(r"^/sys/fs/cgroup/.*/", "/sys/fs/cgroup/", str(arguments[0]))))
            return original(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in ((os, "open"), (os, "listdir"), (io, "open"), (builtins, "open")):
            patch.setattr(owner, name, wrap(getattr(owner, name)))
        yield


@contextlib.contextmanager
def failing(reading, raise_error=fail):
    if isinstance(reading, str):
        with watch_kernel_files(lambda path: path == reading and raise_error()):
            yield
    else:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(*reading, raise_error)
            yield


@pytest.fixture(scope="module")
def lab(lab_data):
    assert lab_data
    with labkit.cluster(replicas=0) as cluster:
        labkit.seed(cluster, labkit.DatasetSpec(1000))
        yield cluster


@pytest.fixture(scope="module")
def undisturbed(lab):
    """A run without failures, and all readings: those above, and every kernel file that this run opened."""
    files = set()
    with watch_kernel_files(files.add):
        run = labkit.load_test(lab, "get-user", **SELDOM_SAMPLED)
    assert not run._events_of(ReadingFailed)
    assert {reading for reading in READINGS if isinstance(reading, str)} < files
    return run, dict.fromkeys(sorted(files)) | READINGS


def list_series(run):
    return set(run.table("samples")[["node", "metric"]].itertuples(index=False, name=None))


def list_failed_series(run):
    return {(failure.node, metric) for failure in run._events_of(ReadingFailed) for metric in failure.metrics}


def check_load_is_intact(run):
    assert run.status == "complete"
    assert set(run.requests()["outcome"]) == {"ok"}
    assert "down" not in set(run.resources()["role"])


def check_failure_is_named_once(run, kind="InjectedFailure"):
    (warning,) = (each.phrase for each in run.answer.doubts if TEXT in each.phrase)
    assert kind in warning


@pytest.mark.before_release
@pytest.mark.timeout(600)
def test_each_reading_fails_from_the_start(lab, undisturbed):
    for reading, series in undisturbed[1].items():
        print(reading)
        if reading in IDENTIFYING:
            with failing(reading), pytest.raises(RuntimeError, match=TEXT):
                labkit.load_test(lab, "get-user", duration_s=0.5, **LOAD)
            continue
        with failing(reading):
            run = labkit.load_test(lab, "get-user", duration_s=0.5, **LOAD)
        check_load_is_intact(run)
        assert run.record.host.memory_bytes == pytest.approx(psutil.virtual_memory().total, rel=0.01)
        assert list_series(undisturbed[0]) - list_series(run) <= list_failed_series(run)
        if series:
            assert series not in list_series(run)
            check_failure_is_named_once(run)


def test_each_reading_fails_in_the_middle_of_a_load(lab, undisturbed, monkeypatch):
    samplers, start = [], labkit.metrics.Sampler.__enter__
    monkeypatch.setattr(labkit.metrics.Sampler, "__enter__", lambda self: samplers.append(self) or start(self))
    with labkit.background_load(lab, "get-user", **LOAD) as load:
        for reading in undisturbed[1]:
            with failing(reading):
                samplers[0].sample_now()
        recovered_ns = load.run.now_ns()
    check_load_is_intact(load.run)
    check_failure_is_named_once(load.run)
    last_ns = load.run.table("samples").groupby(["node", "metric"], observed=True)["t_ns"].max()
    for series in filter(None, READINGS.values()):
        assert series in list_failed_series(load.run)
        assert last_ns[series] > recovered_ns


def raise_io_error(*_):
    raise OSError(errno.EIO, TEXT)


@pytest.mark.parametrize(
    "reading",
    [(psutil, "cpu_times"), (PROCESS, "cpu_times"), "/proc/N/schedstat"],
    ids=["machine", "generator", "server"],
)
def test_missing_cpu_time_is_neither_zero_nor_other_programs(lab, undisturbed, reading):
    with failing(reading, raise_io_error):
        run = labkit.load_test(lab, "get-user", **SELDOM_SAMPLED)
    check_failure_is_named_once(run, "OSError")
    assert [block.disturbed for block in run.blocks] == [None]
    assert labkit.frames.host_cpu(run)["others"].isna().tolist() == [True]
    assert labkit.frames.not_measured(run).query("metric == 'cpu_percent'")["reason"].str.contains(TEXT).any()
    for tabulate in (labkit.frames.host_cpu, labkit.frames.utilisation, labkit.frames.blocks, labkit.Run.resources):
        assert set(tabulate(run).columns) == set(tabulate(undisturbed[0]).columns)
    if reading == "/proc/N/schedstat":  # The report shows the warning, whichever reading has failed.
        assert TEXT in run.report().read_text()


@pytest.mark.before_release
def test_cpu_of_processes_is_not_measured_under_an_intel_python_on_apple_silicon(lab, monkeypatch):
    monkeypatch.setattr(procfs, "HAS_PROCFS", False)
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(platform, "version", lambda: "Darwin Kernel Version 20.4.0: RELEASE_ARM64_T8101")
    monkeypatch.setattr(psutil, "version_info", (7, 2, 2))
    run = labkit.load_test(lab, "get-user", **SELDOM_SAMPLED)
    check_load_is_intact(run)
    assert not {node for node, metric in list_series(run) if metric == "cpu_seconds_total"}
    assert {("pg1", "memory_bytes"), ("generator", "memory_bytes"), ("host", "cpu_percent")} <= list_series(run)
    missing = labkit.frames.not_measured(run).query("metric == 'cpu_percent'")
    assert set(missing.loc[missing["reason"].str.contains("Apple Silicon"), "node"]) == {"pg1", "generator"}
    assert "Apple Silicon" in labkit.tables.side_by_side(run).to_markdown()

    backend = BackendProcessProbe("backend", [psutil.Process()], list)
    assert [metric for _, metric, _ in asyncio.run(backend.read())] == ["memory_bytes"]


def test_a_server_that_cannot_be_identified_is_not_signalled(lab):
    primary = lab.primary()
    with failing((PROCESS, "cmdline")), pytest.raises(RuntimeError, match=TEXT):
        primary.kill()
    assert primary.control.running()


@pytest.fixture(scope="module")
def stack(lab_data, tmp_path_factory):
    assert lab_data
    layout = dataclasses.replace(AWKWARD, replicas=())
    with running(layout, tmp_path_factory.mktemp("readings")) as project:
        yield project


def raise_engine_error(*_, **__):
    raise docker.errors.APIError(TEXT, explanation=TEXT)


@pytest.mark.before_release
@needs("docker")
@pytest.mark.parametrize("is_from_start", [True, False], ids=["start", "middle"])
@pytest.mark.parametrize(
    ("request_name", "raise_error"), [("stats", fail), ("stats", raise_engine_error), ("events", fail)]
)
def test_dockers_statistics_and_events_fail(stack, monkeypatch, request_name, raise_error, is_from_start):
    is_broken, original = is_from_start, getattr(docker.APIClient, request_name)

    opened, broken = threading.Event(), threading.Event()

    class Stream:
        def __init__(self, items):
            self.items, self.close = items, items.close

        def __iter__(self):
            return self

        def __next__(self):
            item = next(self.items)
            raise_if_broken()
            return item

    def raise_if_broken():
        if is_broken:
            broken.set()
            raise_error()

    def request(*arguments, **options):
        raise_if_broken()
        response = original(*arguments, **options)
        opened.set()
        return response if isinstance(response, dict) else Stream(response)

    monkeypatch.setattr(docker.APIClient, request_name, request)
    monkeypatch.setattr(stats_reader, "find_cgroup_stats", lambda *_: None)  # as with an engine in a virtual machine
    with labkit.background_load(labkit.compose(stack.name, service="db-master"), "SELECT 1", **LOAD) as load:
        assert is_from_start or opened.wait(60)
        is_broken = True
        if request_name == "events":  # This signal causes an event, and has no effect.
            stack.compose("kill", "--signal=CONT", "db-master")
        else:
            wanted = {(name, "memory_bytes") for name in ("db-master", "postgres-exporter")}
            wait_until(lambda: wanted <= list_failed_series(load.run), 60, "the failures", interval_s=0.2)
        assert broken.wait(60)
        time.sleep(1)  # The load goes on after the failure.
    check_load_is_intact(load.run)
    check_failure_is_named_once(load.run, "InjectedFailure" if raise_error is fail else "ClusterError")
    assert load.run.passed, load.run.problem
    if request_name == "stats" and is_from_start:
        assert "postgres-exporter" not in list_idle_containers([load.run])


@pytest.mark.before_release
@needs("docker")
def test_a_container_whose_statistics_hang_was_not_down(stack, monkeypatch):
    async def hang(_):
        await asyncio.sleep(600)

    monkeypatch.setattr(ContainerProbe, "read", hang)
    run = labkit.load_test(labkit.compose(stack.name, service="db-master"), "SELECT 1", duration_s=1, **LOAD)
    check_load_is_intact(run)
    assert "postgres-exporter" in {event.node for event in run._events_of(ProbeLate)}
    assert "postgres-exporter" not in list_idle_containers([run])


@pytest.mark.before_release
@needs("docker")
@pytest.mark.parametrize("method", ["read_limits", "find_separate_kernel"])
def test_failed_reading_before_the_load_is_named(stack, monkeypatch, method):
    monkeypatch.setattr(ContainerControl, method, fail)
    run = labkit.load_test(labkit.compose(stack.name, service="db-master"), "SELECT 1", duration_s=1, **LOAD)
    check_load_is_intact(run)
    check_failure_is_named_once(run)
