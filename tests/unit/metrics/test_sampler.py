"""The sampler thread: its fixed schedule, probe failures as events, periodic flushes and error propagation."""

import asyncio
import os
import sys
import time

import psutil
import pytest

from labkit.errors import ClusterError
from labkit.metrics import Sampler, sampler
from labkit.metrics.host_probes import ProcessProbe
from labkit.metrics.probe import TimestampedReadings
from labkit.metrics.sampler import SampleSchedule
from labkit.results.store import RunStore

pytestmark = pytest.mark.slow


class Probe:
    """A fake probe whose value is supplied by the test."""

    name, not_measured = "fake", {}

    def __init__(self, answer, node="pg9"):
        self.node, self.answer, self.calls, self.closed = node, answer, 0, False

    async def read(self):
        self.calls += 1
        value = self.answer()
        return [(self.node, "value", await value if asyncio.iscoroutine(value) else value)]

    def close(self):
        self.closed = True


@pytest.fixture
def run(tmp_path):
    return RunStore(tmp_path).create("sampling", {})


def sampling(run, *probes, interval_s=0.05):
    made = Sampler([], run, interval_s)
    made._every_tick += probes
    return made


def wait_until(condition, deadline_s=30.0):
    give_up = time.monotonic() + deadline_s
    while not condition():
        assert time.monotonic() < give_up, f"not within {deadline_s} s"
        time.sleep(0.005)


def values(run, node="pg9"):
    samples = run.table("samples")
    return samples[samples.node == node]


def events(run, kind):
    found = run.events()
    return found[found.kind == kind]


def test_ticks_are_due_at_multiples_of_the_interval_regardless_of_duration():
    schedule, due = SampleSchedule(1.0, start=100.0), []
    for took_s in (0.3, 0.9, 2.5, 0.1):
        due.append(schedule.next_due)
        schedule.advance(due[-1], due[-1] + took_s)
    assert due == [101.0, 102.0, 103.0, 106.0]
    assert schedule.missed == 2


def test_sample_now_samples_immediately_without_affecting_the_schedule(run, monkeypatch):
    monkeypatch.setattr(sampler, "PROBE_TIMEOUT_S", 15.0)  # sample_now() returns after twice this at the latest
    with sampling(run, Probe(lambda: 1.0), interval_s=3600.0) as made:
        made.sample_now()
        made.sample_now()
        assert made.ticks == 3
    assert len(values(run)) == made.summarize_overhead().ticks == 4  # the first and the last are taken anyway
    assert made.summarize_overhead().missed == 0
    made.sample_now()  # must not block after the sampler has stopped


def test_timestamped_reading_is_recorded_at_its_own_time(run):
    at_ns = run.epoch_ns + 123

    class Earlier(Probe):
        async def read(self):
            return TimestampedReadings(await super().read(), at_ns)

    with sampling(run, Earlier(lambda: 1.0)) as made:
        wait_until(lambda: made.ticks >= 3)
    assert set(values(run).t_ns) == {123}


def test_missed_ticks_are_counted_and_not_caught_up(run):
    stalls = iter([0.0, 0.4])

    def stall():
        time.sleep(next(stalls, 0.0))  # a probe that blocks the whole thread
        return 1.0

    began = time.monotonic()
    with sampling(run, Probe(stall)) as made:
        wait_until(lambda: made.ticks >= 5)
    assert (
        7 <= made.summarize_overhead().missed <= (time.monotonic() - began) / 0.05 + 3 - made.summarize_overhead().ticks
    )


def test_failing_probe_records_one_event_and_does_not_affect_other_probes(run):
    failing, failed_ns = [False], []

    def sometimes():
        if failing[0]:
            failed_ns.append(run.now_ns())
            raise ClusterError("the server is not running", node="pg9", log_tail="not for the event")
        return 1.0

    broken, healthy = Probe(sometimes), Probe(lambda: 2.0, node="pg8")
    with sampling(run, broken, healthy) as made:
        for failing[0] in (False, True, False):
            wait_until(lambda until=made.ticks + 5: made.ticks >= until)
    failed, recovered = events(run, "probe_failed"), events(run, "probe_recovered")
    assert failed[["node", "probe", "reason"]].values.tolist() == [["pg9", "fake", "the server is not running"]]
    assert len(recovered) == 1
    between = values(run).t_ns.between(failed_ns[0], failed_ns[-1])
    assert not between.any()
    assert len(values(run)) <= len(values(run, "pg8")) - 4
    assert set(values(run).value) == {1.0}


def test_hanging_probe_times_out_without_delaying_other_probes(run, monkeypatch):
    monkeypatch.setattr(sampler, "PROBE_TIMEOUT_S", 0.3)
    hanging, healthy = Probe(lambda: asyncio.sleep(3600, 1.0)), Probe(lambda: 2.0, node="pg8")
    with sampling(run, hanging, healthy) as made:
        wait_until(lambda: made.ticks >= 15)
    assert hanging.calls == 1
    assert hanging.closed
    assert len(values(run, "pg8")) >= 15
    assert events(run, "probe_failed").reason.tolist() == ["no answer within 0.3 s"]


def test_probe_bug_is_raised_on_exit_and_earlier_samples_are_kept(run):
    def broken():
        if made.ticks > 3:
            raise ZeroDivisionError("a bug")
        return 1.0

    made = sampling(run, Probe(broken))
    with pytest.raises(ZeroDivisionError), made:
        wait_until(lambda: not made._thread.is_alive())
    assert len(values(run)) == 3
    assert len(events(run, "sampler_failed")) == 1


def test_exception_in_the_with_block_propagates(run):
    with pytest.raises(KeyboardInterrupt), sampling(run, Probe(lambda: 1.0)):
        raise KeyboardInterrupt
    assert len(values(run)) >= 1


def test_samples_are_flushed_periodically_and_a_second_sampler_appends(run, monkeypatch):
    monkeypatch.setattr(sampler, "FLUSH_INTERVAL_S", 0.2)
    rows = 0
    for _ in range(2):
        with sampling(run, Probe(lambda: 1.0)) as made:
            wait_until(lambda: made.ticks >= 10)
            wait_until(lambda: run.has_table("samples"))  # before the end
        rows += made.summarize_overhead().rows
    assert len(run.table("samples")) == rows
    assert len(list((run.path / "samples").glob("*.parquet"))) >= 4


def test_host_and_generator_metrics_match_psutil(run):
    me = psutil.Process(os.getpid())
    with Sampler([], run, 0.1, pids={"generator": [me.pid]}) as made:
        cpu_before = me.cpu_times()
        began = time.process_time()
        while time.process_time() - began < 0.3:
            sum(range(1000))  # use CPU time that the samples must show
        wait_until(lambda until=made.ticks + 2: made.ticks >= until)
        cpu_after = me.cpu_times()
    generator = values(run, "generator")
    cpu_s = generator[generator.metric == "cpu_seconds_total"].value
    burnt_s = cpu_after.user + cpu_after.system - cpu_before.user - cpu_before.system
    assert cpu_s.iloc[-1] - cpu_s.iloc[0] == pytest.approx(burnt_s, abs=0.1)
    memory = generator[generator.metric == "memory_bytes"].value
    # Other tests of this process may have left a child that ends later.
    rss = sum(process.memory_info().rss for process in (me, *me.children()))
    assert memory.iloc[-1] == pytest.approx(rss, rel=0.2)
    host = values(run, "host").groupby("metric", observed=True).value
    assert host.max()["cpu_percent"] > 0
    assert host.last()["load1"] == pytest.approx(os.getloadavg()[0], abs=1.0)
    available = psutil.virtual_memory().available
    assert host.last()["memory_available_bytes"] == pytest.approx(available, rel=0.2)
    assert set(host.groups) == {
        "load1", "load5", "load15", "cpu_percent", "memory_used_bytes", "memory_available_bytes",
        "received_bytes_total", "sent_bytes_total",
        "cpu_busy_seconds_total", "cpu_idle_seconds_total", "cpu_stolen_seconds_total",
        "speed_pieces_total", "speed_pieces_cpu_seconds_total",
    } | ({"cached_bytes", "runnable"} - set(made.not_measured.get("host", ())))  # fmt: skip


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has CPU accounting")
def test_failed_reading_of_an_exiting_process_does_not_cost_later_cpu_usage(run):
    errors = iter([psutil.AccessDenied()])

    class Exiting(ProcessProbe):
        async def read(self):
            raise next(errors, ProcessLookupError())

    with sampling(run, Exiting("pg9", [])) as sampled:
        wait_until(lambda: sampled.ticks >= 3)
        from_ns, ticks = run.now_ns(), sampled.ticks
        wait_until(lambda: sampled.ticks >= ticks + 5)
        to_ns = run.now_ns()
    assert len(events(run, "reading_failed")) == 1
    assert sampled.cpu_counters().usage_between(from_ns, to_ns) is not None
