"""Attribution of the host's CPU time: the shares add up, and a threshold marks a block as disturbed."""

import asyncio
import os
import re
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import psutil
import pytest
from fixtures.run_records import a_host_cpu
from fixtures.synthetic_runs import SECOND, MakeRun
from hypothesis import given
from hypothesis import strategies as st

from labkit.analysis import frames
from labkit.analysis.report import tables
from labkit.analysis.summaries import caveats
from labkit.clusters.providers.embedded.resource_usage import UsageMeter
from labkit.clusters.system import procfs
from labkit.clusters.waiting import wait_until
from labkit.metrics.host_probes import (
    CpuSpeedProbe,
    HostProbe,
    KernelThreadProbe,
    LabkitCpuProbe,
    ProcessProbe,
    find_docker_proxies,
    is_local_host,
)
from labkit.results.checkers.host_cpu import (
    BUSY,
    IDLE,
    PROCESS_CPU_SECONDS,
    SPEED_CPU,
    SPEED_UNITS,
    STOLEN,
    CpuCounters,
    compute_average_usage,
)
from labkit.results.schema.answer import Caveat


def cpu_counter(cores: float, until_s: int = 10) -> tuple[list[int], list[float]]:
    """Return the CPU counter of a process that uses `cores` cores, sampled once a second."""
    return [second * SECOND for second in range(until_s + 1)], [cores * second for second in range(until_s + 1)]


def machine(busy: float, idle: float, stolen: float = 0.0, **processes: float) -> dict:
    counters = {
        ("host", BUSY): cpu_counter(busy),
        ("host", IDLE): cpu_counter(idle),
        ("host", STOLEN): cpu_counter(stolen),
    }
    return counters | {(name, PROCESS_CPU_SECONDS): cpu_counter(cores) for name, cores in processes.items()}


def test_cpu_not_attributed_to_labkit_counts_as_other_programs() -> None:
    account = CpuCounters(machine(1.8, 0.1, 0.1, pg1=0.4, pg2=0.01, generator=0.3, lab=0.04, kernel=0.1), cores=2)
    used = account.usage_between(2 * SECOND, 5 * SECOND)
    assert used is not None
    assert used.servers == pytest.approx({"pg1": 0.4, "pg2": 0.01})
    assert (used.generator, used.lab, used.idle, used.stolen) == pytest.approx((0.3, 0.04, 0.1, 0.1))
    assert used.kernel == pytest.approx(0.1), "kernel I/O threads are not other programs"
    assert used.others == pytest.approx(0.95)
    assert used.has_interference


def test_http_service_cpu_is_counted_apart_from_servers_and_other_programs() -> None:
    account = CpuCounters(machine(1.9, 0.1, pg1=0.3, service=0.9, generator=0.5, lab=0.1), cores=2)
    used = account.usage_between(0, 10 * SECOND)
    assert used is not None
    assert (used.servers, used.service) == (pytest.approx({"pg1": 0.3}), pytest.approx(0.9))
    assert used.others == pytest.approx(0.1)
    assert compute_average_usage([(used, 1.0), (used.with_changes(service=0.7), 1.0)]).service == pytest.approx(0.8)


def test_service_cpu_column_appears_only_in_runs_with_a_service(make_run: MakeRun) -> None:
    with_one = tables.utilisation(make_run(rounds=1, host_cpu=a_host_cpu(service=0.25, idle=0.25)))
    assert set(with_one["HTTP service, cores"]) == {"0.25"}
    assert "HTTP service, cores" not in tables.utilisation(make_run(rounds=1, host_cpu=a_host_cpu()))


@given(
    parts=st.lists(st.floats(0, 1), min_size=6, max_size=6).filter(lambda parts: sum(parts) > 0.1),
    begin=st.floats(0, 8),
    length=st.floats(0.5, 10),
)
def test_cpu_shares_sum_to_the_core_count_in_any_window(parts: list[float], begin: float, length: float) -> None:
    servers, generator, lab, others, idle, stolen = parts
    counters = machine(servers + generator + lab + others, idle, stolen, pg1=servers, generator=generator, lab=lab)
    used = CpuCounters(counters, cores=4).usage_between(int(begin * SECOND), int((begin + length) * SECOND))
    if begin + length / 2 > 10:
        assert used is None, "less than half of that time was sampled"
        return
    assert used is not None
    whole = sum((used.servers or {}).values()) + used.generator + used.idle
    assert whole + (used.lab or 0) + (used.others or 0) + (used.stolen or 0) == pytest.approx(4)


@pytest.mark.parametrize(
    ("others", "stolen", "disturbed"), [(0.19, 0.0, False), (0.21, 0.0, True), (0.15, 0.1, True), (0.0, 0.3, True)]
)
def test_cpu_interference_is_flagged_when_other_programs_and_steal_time_exceed_10_percent(
    others: float, stolen: float, disturbed: bool
) -> None:
    assert a_host_cpu(others=others, stolen=stolen).has_interference is disturbed


def test_server_cpu_is_still_counted_after_a_restart() -> None:
    counters = machine(1.0, 1.0, pg1=0.5)
    times, values = counters["pg1", PROCESS_CPU_SECONDS]
    counters["pg1", PROCESS_CPU_SECONDS] = times, [*values[:5], *(value - values[5] for value in values[5:])]
    used = CpuCounters(counters, cores=2).usage_between(0, 10 * SECOND)
    assert used is not None
    assert used.servers == pytest.approx({"pg1": 0.45})  # usage in the second of the restart is unknown


@pytest.mark.parametrize("metric", [BUSY, IDLE])
def test_tiny_decrease_of_a_host_counter_is_not_treated_as_a_reset(metric: str) -> None:
    counters = machine(0.3, 1.7, generator=0.2, lab=0.1)
    times, values = counters["host", metric]
    counters["host", metric] = times, [40_000 + value - 1e-6 * (second == 5) for second, value in enumerate(values)]
    used = CpuCounters(counters, cores=2).usage_between(0, 10 * SECOND)
    assert used is not None
    assert (used.others, used.idle) == pytest.approx((0.0, 1.7), abs=1e-3)


@given(
    busy=st.lists(st.integers(0, 10**8).map(lambda ticks: ticks / 100), min_size=5, max_size=5),
    idle=st.lists(st.integers(0, 10**8).map(lambda ticks: ticks / 100), min_size=2, max_size=9).map(sorted),
)
def test_host_busy_counter_is_constant_while_the_host_is_idle(busy: list[float], idle: list[float]) -> None:
    probe = HostProbe()
    probe.has_cpu_accounting = True
    fields = dict(zip(("user", "nice", "system", "irq", "softirq"), busy, strict=True))
    read = [
        probe._compute_cpu_metrics(SimpleNamespace(**fields, idle=idle_s, iowait=0.25, steal=0.5)) for idle_s in idle
    ]
    assert {values[BUSY] for values in read} == {read[0][BUSY]}
    assert all(0 <= values.get("cpu_percent", 0) < 1e-6 for values in read)


def test_cpu_of_other_programs_is_unknown_when_local_servers_are_unmeasured() -> None:
    used = CpuCounters(machine(1.5, 0.5, generator=0.4, lab=0.1), cores=2, blind=True).usage_between(0, 10 * SECOND)
    assert used is not None
    assert (used.servers, used.others, used.has_interference) == (None, None, None)
    assert used.idle == pytest.approx(0.5)


@pytest.mark.parametrize(
    ("host", "here"),
    [
        *((host, True) for host in ("", "/var/run/postgresql", "localhost", "127.0.0.1", "::1", "no-such.invalid")),
        ("192.0.2.1", False),
    ],
)
def test_is_local_host_tells_local_addresses_from_remote_ones(host: str, here: bool) -> None:
    assert is_local_host(host) is here


def test_slightly_stale_cpu_counter_is_extrapolated() -> None:
    """Docker samples containers once a second, so the last sample precedes the end of the block."""
    counters = machine(1.5, 0.5, pg1=0.8, generator=0.5, lab=0.2)
    times, values = counters["pg1", PROCESS_CPU_SECONDS]
    counters["pg1", PROCESS_CPU_SECONDS] = times[:-1], values[:-1]
    used = CpuCounters(counters, cores=2).usage_between(7 * SECOND, 10 * SECOND)
    assert used is not None
    assert used.servers == pytest.approx({"pg1": 0.8})
    assert used.others == pytest.approx(0.0, abs=1e-9)


def test_container_cpu_not_yet_reported_is_not_attributed_to_other_programs() -> None:
    """In a block shorter than Docker's sampling period, container CPU would look like another program's."""
    counters = machine(1.5, 0.5, pg1=0.8, generator=0.5, lab=0.2)
    for kept in (slice(0, 8), slice(0, 1)):
        times, values = counters["pg1", PROCESS_CPU_SECONDS]
        counted = counters | {("pg1", PROCESS_CPU_SECONDS): (times[kept], values[kept])}
        used = CpuCounters(counted, cores=2, late={"pg1"}).usage_between(8 * SECOND, 9 * SECOND)
        assert used is not None
        assert (used.servers, used.others, used.has_interference) == (None, None, None)
    known = CpuCounters(counters, cores=2, late={"pg1"}).usage_between(8 * SECOND, 9 * SECOND)
    assert known is not None
    assert known.others == pytest.approx(0.0, abs=1e-9)


def test_docker_proxies_are_found_by_their_host_port(monkeypatch: pytest.MonkeyPatch) -> None:
    def process(pid: int, name: str, *words: str) -> SimpleNamespace:
        return SimpleNamespace(pid=pid, info={"name": name, "cmdline": [f"/usr/bin/{name}", *words]})

    there = [
        process(1, "docker-proxy", "-proto", "tcp", "-host-ip", "127.0.0.1", "-host-port", "5433"),
        process(2, "docker-proxy", "-proto", "tcp", "-host-ip", "127.0.0.1", "-host-port", "8080"),
        process(3, "postgres", "-host-port", "5433"),
        process(4, "docker-proxy"),
    ]
    monkeypatch.setattr("psutil.process_iter", lambda _: there)
    assert find_docker_proxies({5433, 5434}) == [1]


def test_cpu_usage_is_unknown_without_host_samples() -> None:
    assert CpuCounters({("pg1", PROCESS_CPU_SECONDS): cpu_counter(0.5)}, cores=2).usage_between(0, SECOND) is None
    assert CpuCounters(machine(0.0, 0.0), cores=2).usage_between(0, SECOND) is None, (
        "some sandboxes show nothing but zeros"
    )


def test_average_cpu_usage_is_weighted_by_duration() -> None:
    one = compute_average_usage([(a_host_cpu(others=0.0, idle=0.5), 1.0), (a_host_cpu(others=0.4, idle=0.1), 3.0)])
    assert (one.others, one.idle) == pytest.approx((0.3, 0.2))
    assert one.servers == pytest.approx({"pg1": 0.8, "pg2": 0.05, "pg3": 0.05})
    assert compute_average_usage([(a_host_cpu(), 1.0), (a_host_cpu(others=None), 1.0)]).has_interference is None


def test_host_cpu_is_reported_as_unmeasured_without_procfs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(procfs, "HAS_PROCFS", False)
    probe = HostProbe()
    assert {BUSY, IDLE, STOLEN} <= probe.not_measured.keys()
    assert "other programs" in probe.not_measured[BUSY]
    assert not {BUSY, IDLE, STOLEN} & {metric for _, metric, _ in asyncio.run(probe.read())}


def start_cpu_burner() -> subprocess.Popen[bytes]:
    """Start a child process that uses half a second of CPU and then sleeps."""
    burn = "import time\nwhile time.process_time() < 0.5: pass\nprint('done', flush=True)\ntime.sleep(60)"
    child = subprocess.Popen([sys.executable, "-c", burn], stdout=subprocess.PIPE)
    assert child.stdout is not None
    child.stdout.readline()
    return child


@pytest.mark.skipif(not procfs.HAS_PROCFS, reason="needs /proc")
def test_labkit_cpu_includes_child_processes_and_survives_their_exit() -> None:
    generators: list[int] = []
    lab, generator = LabkitCpuProbe([generators]), ProcessProbe("generator", generators)

    def used() -> float:
        ((_, _, value),) = asyncio.run(lab.read())
        return value - sum(os.times()[:2])

    before = used()
    child = start_cpu_burner()
    try:
        assert used() - before == pytest.approx(0.5, abs=0.1)
        generators.append(child.pid)
        without = used()
        assert asyncio.run(generator.read())[0][2] == pytest.approx(0.5, abs=0.1)
    finally:
        child.kill()
        child.wait()
    # The child is now a generator, so its further CPU time does not count as labkit's.
    assert used() == pytest.approx(without, abs=0.1)


def test_exited_server_has_no_usage_even_before_its_parent_reaps_it() -> None:
    with subprocess.Popen(["sleep", "60"]) as child:
        meter = UsageMeter(psutil.Process(child.pid))
        meter.process.kill()
        wait_until(lambda: meter.process.status() == psutil.STATUS_ZOMBIE, 10, "the process to exit")
        with pytest.raises(psutil.NoSuchProcess):
            meter.read()


def test_contention_on_the_same_core_lowers_measured_cpu_speed_but_not_cpu_shares() -> None:
    work_s = [0.001, 0.002, 0.003, 0.004, 0.006, 0.008, 0.010]  # cumulative CPU, one work unit a second
    speeds = {("host", SPEED_UNITS): cpu_counter(1, 6), ("host", SPEED_CPU): (cpu_counter(1, 6)[0], work_s)}
    account = CpuCounters(machine(1.0, 1.0) | speeds, cores=2)
    fast, slow = account.usage_between(0, 3 * SECOND), account.usage_between(3 * SECOND, 6 * SECOND)
    assert fast is not None
    assert slow is not None
    assert (fast.speed, slow.speed) == pytest.approx((1000, 500))
    assert fast.with_changes(speed=None) == slow.with_changes(speed=None)
    assert compute_average_usage([(fast, 1.0), (slow, 1.0)]).speed == pytest.approx(750)
    assert compute_average_usage([(fast, 1.0), (slow.with_changes(speed=None), 1.0)]).speed is None


def test_speed_probe_measures_cpu_time_of_one_work_unit_per_read() -> None:
    probe = CpuSpeedProbe()
    first, second = ({metric: value for _, metric, value in asyncio.run(probe.read())} for _ in range(2))
    assert second[SPEED_UNITS] - first[SPEED_UNITS] == 1
    assert 0 < second[SPEED_CPU] - first[SPEED_CPU] < 0.01


@pytest.mark.skipif(not KernelThreadProbe.is_available(), reason="needs visible kernel threads")
def test_kernel_thread_cpu_counts_from_the_first_read_and_is_rate_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ticks = {2: 5, 10: 100, 11: 7}
    looks: list[int] = []

    def stat(pid: int) -> tuple[str, list[bytes]]:
        looks.append(pid)
        return "", [b""] * 11 + [b"%d" % ticks[pid], b"0"]

    monkeypatch.setattr(procfs, "read_stat", stat)
    monkeypatch.setattr(procfs, "list_children", lambda _: [pid for pid in ticks if pid != 2])
    probe = KernelThreadProbe()

    def used() -> float:
        ((node, metric, value),) = asyncio.run(probe.read())
        assert (node, metric) == ("kernel", PROCESS_CPU_SECONDS)
        return value * procfs.TICKS_PER_S

    assert used() == 0
    ticks.update({10: 103, 12: 4})  # a busy thread and a new one
    del ticks[11]
    seen = len(looks)
    probe._due_s += 60
    assert (used(), len(looks)) == (0, seen), "the next read is not due yet"
    probe._due_s -= 61
    assert used() == pytest.approx(7)


def test_run_from_an_older_release_reports_its_cpu_interference(make_run: MakeRun) -> None:
    run = make_run(host_cpu_percent=100.0, server_cpu_percent=0.0 + 41 / 3, generator_cpu_percent=33.0)
    assert [block.host_cpu for block in run.blocks] == [None] * 12
    found = frames.host_cpu(run)
    assert found["disturbed"].all()
    assert found["others"].to_numpy() == pytest.approx(1.26, abs=0.01)
    assert np.isnan(found["lab"]).all()
    (message,) = frames.disturbances(run)
    assert re.search(r"12 of 12.*labkit among.*1\.26 of 2", message)
    assert run.answer.doubts[0].phrase.startswith("Other programs used 63 % of the CPU:")
    assert tables.utilisation(run)["lab, cores"].tolist() == ["–"] * 4


def test_cpu_interference_is_reported_only_for_blocks_that_were_not_rerun(make_run: MakeRun) -> None:
    run = make_run(host_cpu=a_host_cpu())
    assert frames.disturbances(run) == []
    disturbed = [block.with_changes(host_cpu=a_host_cpu(others=0.9, idle=0.0)) for block in run.blocks[:3]]
    run.update(blocks=[*disturbed, *run.blocks[3:]])
    (message,) = frames.disturbances(run)
    assert re.search(r"3 of 12.*programs used 0\.9 of 2", message)
    assert re.search("45 %.*3 of 12", run.answer.doubts[0].phrase)
    own = Caveat(phrase="One thing more", tag="own")
    assert [doubt.tag for doubt in caveats.add_cpu_warnings(run, [own])] == ["own", "shared CPU"]
    run.update(blocks=[block.with_changes(replaced=True) for block in run.blocks[:4]] + list(run.blocks[4:]))
    assert frames.disturbances(run) == [], "the disturbed blocks were replaced"


def test_a_generator_outside_dockers_virtual_machine_hides_no_other_program_inside_it() -> None:
    used_s = {
        ("host", "cpu_busy_seconds_total"): 3.0,
        ("host", "cpu_idle_seconds_total"): 1.0,
        ("pg1", "cpu_seconds_total"): 2.0,
        ("generator", "cpu_seconds_total"): 1.5,
    }
    counters = {key: ([0, 10**9], [0.0, seconds]) for key, seconds in used_s.items()}
    usage = CpuCounters(counters, 4, outside=["generator"]).usage_between(0, 10**9)
    assert usage is not None
    assert (usage.servers, usage.others, usage.idle, usage.generator) == ({"pg1": 2.0}, 1.0, 1.0, 1.5)
