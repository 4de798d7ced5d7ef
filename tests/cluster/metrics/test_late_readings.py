"""A late reading of a live server is no failure, and a frozen server is one, also after a late reading."""

import asyncio
import contextlib
import time

import psutil
import psycopg
import pytest
from fixtures.clusters import paused

from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.waiting import wait_until
from labkit.metrics import Sampler
from labkit.metrics.backend_process_probe import BackendProcessProbe
from labkit.metrics.probe import Probe
from labkit.metrics.server_probe import APPLICATION_NAME, ServerStatisticsProbe
from labkit.results.schema.events import ProbeFailed, ProbeLate, ProbeRecovered
from labkit.results.store import RunStore

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(lab_data):
    assert lab_data
    yield EmbeddedProvider().up(ClusterSpec("late", replicas=0, settings={"max_connections": "30"}))
    EmbeddedProvider().down("late", purge=True)


@pytest.fixture
def run(tmp_path):
    return RunStore(tmp_path).create("sampling", {})


class BlockingProbe(Probe):
    """A probe that makes the sampler late, by blocking its event loop in the first `count` readings."""

    node, name = "host", "blocking"

    def __init__(self, count, duration_s):
        self.count, self.duration_s = count, duration_s

    async def read(self):
        self.count -= 1
        if self.count >= 0:
            time.sleep(self.duration_s)
        return []


def list_events(run, kind):
    return [event for event in run._events_of(kind) if event.probe == "server"]


def wait_for_event(run, kind):
    wait_until(lambda: list_events(run, kind), 60, kind.__name__, interval_s=0.1)


def wait_for_ticks(sampler, count):
    until = sampler.ticks + count
    wait_until(lambda: sampler.ticks >= until, 60, f"tick {until}")


@contextlib.contextmanager
def lock_sampled_view(node):
    """Make the sampler's query run into its statement_timeout."""
    with node.connect() as connection, connection.transaction():
        connection.execute("LOCK pg_stat_wal_receiver")
        yield


@contextlib.contextmanager
def suspend_sampler_session(node):
    pids = node.sql("SELECT pid FROM pg_stat_activity WHERE application_name = %s", [APPLICATION_NAME])["pid"]
    with contextlib.ExitStack() as resumptions:
        for backend in map(psutil.Process, pids.tolist()):
            backend.suspend()
            resumptions.callback(backend.resume)
        yield


@pytest.mark.parametrize("delay_readings", [suspend_sampler_session, lock_sampled_view])
def test_late_reading_is_excused_until_the_node_freezes(cluster, run, delay_readings):
    node = cluster.primary()
    with Sampler([node], run, 0.25) as sampler, delay_readings(node):
        wait_for_event(run, ProbeLate)
        wait_for_ticks(sampler, 8)
        assert not list_events(run, ProbeFailed)
        with paused(node):
            wait_for_event(run, ProbeFailed)
            assert not list_events(run, ProbeRecovered)
        wait_for_event(run, ProbeRecovered)
    (failure,) = list_events(run, ProbeFailed)
    # The probe reconnects after a cancelled query, so the freeze can also hit its login. Both count as timeouts.
    assert failure.reason in ("no answer within 2 s", "connection timeout expired")


def test_late_sampler_blames_no_node(cluster, run):
    with Sampler(cluster.nodes, run, 0.25, probes=[BlockingProbe(1, 2.5)]) as sampler:
        wait_for_ticks(sampler, 4)
    assert not list_events(run, ProbeFailed)


def test_sampler_that_is_always_late_still_finds_a_frozen_node(cluster, run):
    node = cluster.primary()
    with paused(node), Sampler([node], run, 0.25, probes=[BlockingProbe(1000, 0.7)]):
        wait_for_event(run, ProbeFailed)


def test_late_reading_of_a_backends_process_is_no_outage_and_no_other_program(run):
    class LateProbe(BackendProcessProbe):
        async def read(self):
            await asyncio.sleep(600)

    with Sampler([], run, 0.25, probes=[LateProbe("backend", [psutil.Process()], list)]) as sampler:
        wait_until(lambda: run._events_of(ProbeLate), 60, "the late reading", interval_s=0.1)
        wait_for_ticks(sampler, 8)
        usage = sampler.cpu_counters().usage_between(0, run.now_ns())
    assert not run._events_of(ProbeFailed)
    assert usage is None or usage.others is None


def test_server_without_a_free_connection_slot_responds_to_a_ping(cluster, run):
    node = cluster.primary()
    (probe,) = (each for each in Sampler([node], run, 0.25)._every_tick if isinstance(each, ServerStatisticsProbe))
    slots = int(node.settings("max_connections")["max_connections"])
    with contextlib.ExitStack() as connections:
        with pytest.raises(psycopg.OperationalError, match="too many clients"):
            [connections.enter_context(psycopg.connect(node._own_conninfo())) for _ in range(slots + 1)]
        assert asyncio.run(probe.ping())
