"""How cpusets, throttled periods, stolen time and observed facts affect the named limit, on a machine of 16 cores."""

import pytest
from bs4 import BeautifulSoup
from fixtures.run_records import a_host_cpu
from fixtures.synthetic_runs import ARMS, sample_of, shares_samples

import labkit
from labkit.analysis.frames.host_cpu import was_disturbed_by_programs
from labkit.analysis.frames.saturation_rules import describe_saturated_container
from labkit.analysis.html_charts.cpu_shares import build_cpu_shares_chart
from labkit.analysis.matplotlib_plots.style import node_style
from labkit.analysis.summaries.run_conditions import describe_virtual_machine
from labkit.clusters.providers.docker.container_limits import parse_cpuset
from labkit.kit.backend.table_scans import SESSIONS
from labkit.labs.own_stack import step_runs
from labkit.labs.own_stack.read_limits import ReadLimits
from labkit.results.schema import ServerRoleAndSettings
from labkit.results.schema.run_record import ContainerExit, ContainerLimits

pytestmark = pytest.mark.slow
LAPTOP = a_host_cpu(cores=16, servers={"db": 1.0}, generator=0.5, lab=0.0, others=0.0, idle=14.5, stolen=0.0)
CRASH = {"exit_code": 3, "out_of_memory": False, "signalled": False, "restarted": True}


@pytest.fixture
def make_load(make_run):
    def make(rates, *, cpusets=None, quota=16, exited=(), **fields):
        """Make a load on the node db. `rates` has each container's counters per second."""
        run = make_run(workloads=("get-user",), arms=ARMS[:1], rounds=1, block_s=1.0, rate=200.0, vus=8)
        defaults = {"nodes": ["db"], "host_cpu": LAPTOP, "pool_busy_fraction": 1.0, "generator_idle_fraction": 0.5}
        block, rows = run.blocks[0].with_changes(**defaults | fields), []
        for t_ns in range(block.warm_until_ns, block.to_ns, 200_000_000):
            for name, counters in rates.items():
                rows += [(t_ns, name, f"{metric}_total", rate * t_ns / 1e9) for metric, rate in counters.items()]
                rows.append((t_ns, name, "cpu_limit_cores", quota))
        run.set_status("started")
        with run.open_table_writer("samples") as writer:
            writer.write(
                dict(zip(("t_ns", "node", "metric", "value"), map(list, zip(*rows, strict=True)), strict=True))
            )
        run.update(
            provider="compose",
            blocks=[block],
            nodes=[ServerRoleAndSettings(name="db", role="primary", settings={})],
            containers=[name for name in rates if name != "db"],
            container_limits={
                name: ContainerLimits(cpuset=parse_cpuset(text)) for name, text in (cpusets or {}).items()
            },
            container_exits=[ContainerExit(name=name, at_ns=block.to_ns - 1, **CRASH) for name in exited],
        )
        run.set_status("complete")
        return labkit.open_run(run.path)

    return make


def use(cores, tasks=None, **counters):
    return {"cpu_seconds": cores, "load_seconds": tasks or cores, **counters}


@pytest.mark.parametrize(
    ("rates", "cpusets", "kind", "text"),
    [
        ({"db": use(3.8)}, {"db": "0-2,5"}, "quota", "db used 95 % of its 4 cores"),
        ({"db": use(0.6), "api": use(1.3)}, {"db": "0,1", "api": "0-1"}, "quota", "api and db used 95 % of their 2"),
        ({"db": use(0.8, tasks=6)}, {"db": "0"}, "quota", "6.0 tasks"),
        ({"db": use(0.8)}, {"db": "0"}, "unknown", "cpuset of db"),
        ({"db": use(0.5, tasks=6)}, {"db": "0"}, "unknown", "cpuset of db"),
        ({"api": use(0.1)}, {"db": "0"}, "unknown", "cpuset of db"),
        ({"db": use(0.5), "api": use(0.5)}, {"db": "0", "api": "1"}, "connections", ""),
        ({"db": use(0.5), "job": use(1, received_bytes=0, sent_bytes=0)}, {"job": "1"}, "connections", ""),
    ],
)
def test_cpuset_is_the_limit_only_if_serving_containers_fill_it(make_load, rates, cpusets, kind, text):
    (limit,) = labkit.frames.saturation(make_load(rates, cpusets=cpusets)).itertuples()
    assert limit.kind == kind
    assert text in limit.text


@pytest.mark.parametrize(("throttled", "kind"), [(1, "unknown"), (6, "quota"), (None, "unknown")])
def test_throttling_is_judged_by_periods_and_not_by_the_time_of_all_cpus(make_load, throttled, kind):
    periods = {"quota_periods": 10, "throttled_periods": throttled} if throttled else {}
    run = make_load({"db": use(1.6, throttled_seconds=0.8, **periods)}, quota=2)
    assert list(labkit.frames.saturation(run)["kind"]) == [kind]


def test_a_backend_near_its_quota_is_not_ruled_out_without_throttled_periods(make_load):
    run = make_load({"db": use(0.2), "api": use(1.6, throttled_seconds=0.8)}, quota=2)
    assert "whether api reached the CPU quota" in labkit.frames.saturation(run)["text"].item()


def test_nothing_is_said_to_use_the_most_if_the_nodes_together_used_more(make_load):
    cpu = LAPTOP.with_changes(idle=0.0, others=6.0, servers={"db": 5.0, "replica": 4.5})
    run = make_load({"db": use(5), "replica": use(4.5)}, host_cpu=cpu)
    run.update(nodes=[*run.record.nodes, ServerRoleAndSettings(name="replica", role="replica", settings={})])
    assert "other programs used 6 cores, beside the nodes' 9.5 cores" in labkit.frames.saturation(run)["text"].item()


@pytest.mark.parametrize("consumer", ["others", "stolen", "lab"])
def test_neither_stolen_time_nor_a_concurrent_load_is_other_programs(make_load, consumer):
    run = make_load({"db": use(1)}, host_cpu=LAPTOP.with_changes(idle=0.0, **{consumer: 14.5}))
    run.update(concurrent_loads=[{"workload": "insert", "target": "primary", "is_partial": False}])
    (text,) = labkit.frames.saturation(run)["text"]
    finding = ReadLimits({"before": {"get-user": run}}).summarize()
    assert {"programs" in text, "programs" in finding, was_disturbed_by_programs(run)} == {consumer == "others"}
    assert ("concurrent load" in text) == (consumer == "lab")


@pytest.mark.parametrize("consumer", ["api", "docker-proxy", "db"])
def test_a_backend_that_fills_the_machine_may_need_more_workers(make_load, consumer):
    cpu = LAPTOP.with_changes(idle=0.0, servers={"db": 0.5, consumer: 15.0})
    run = make_load({"db": use(0.5), consumer: use(15)}, host_cpu=cpu)
    (advice,) = ReadLimits({"before": {"get-user": run}}).list_explanations()
    assert ("worker processes" in advice) == (consumer == "api")


@pytest.mark.parametrize(("sessions", "ending"), [(1.0, "each request of get-user."), (0.0, "before the move.")])
def test_the_finding_names_a_connection_for_each_request(make_load, sessions, ending):
    runs = {"before": make_load({"db": use(1)}), "after": make_load({"db": use(1)})}
    assert "opens a connection" not in ReadLimits({"before": {"get-user": runs["before"]}}).summarize()
    for run, per_request in zip(runs.values(), (1.0, sessions), strict=True):
        step_runs.store_load_facts(run, {SESSIONS: {"get-user": per_request}})
    assert ReadLimits({step: {"get-user": run} for step, run in runs.items()}).summarize().endswith(ending)


@pytest.mark.parametrize("node_count", [1, 3, 25])
def test_each_entry_of_the_cpu_bars_has_its_own_colour(make_load, node_count):
    nodes = ["db", *(f"replica{number}" for number in range(1, node_count))]
    servers = dict.fromkeys([*nodes, "backend", "nginx", "redis"], 0.3)
    cpu = LAPTOP.with_changes(servers=servers | {"docker-proxy": 0.1}, service=0.2, idle=5.0)
    run = make_load(dict.fromkeys(servers, use(0.3)), host_cpu=cpu)
    roles = [ServerRoleAndSettings(name=name, role="replica", settings={}) for name in nodes[1:]]
    run.update(nodes=[*run.record.nodes, *roles], containers=["backend", "nginx", "redis"])
    chart = build_cpu_shares_chart(run)
    swatches = BeautifulSoup(chart.html(), "html.parser").select(".legend i")
    assert len({part.fill for part in chart.bars[0].parts}) == len(set(map(str, swatches))) == len(servers) + 5
    assert len({str(node_style(name, number)) for number, name in enumerate(servers)}) == len(servers)


@pytest.mark.parametrize("exited", ["db", "cron"])
def test_only_an_exit_that_explains_failures_replaces_the_saturated_container(make_load, exited):
    run, explains = make_load({"db": use(0.1), "api": use(1)}, exited=[exited], sqlstates={"08001": 50}), exited == "db"
    limits = ReadLimits({"before": {"get-user": run}, "after": {"get-user": run}})
    assert bool(describe_saturated_container(run)) != explains
    assert limits.summarize().startswith("The container db exited") == limits.has_failure_cause == explains
    assert limits.summarize().count("exited") == int(explains)


@pytest.mark.parametrize(
    ("kernel", "product"),
    [("6.6.87.2-microsoft-standard-WSL2", "WSL2"), ("6.10.14-linuxkit", "Docker Desktop"), ("4.4.0-1-Microsoft", "")],
)
def test_virtual_machine_is_known_by_the_kernels_name(kernel, product):
    rows = describe_virtual_machine(sample_of("read-scaling").record.host.with_changes(os=f"Linux {kernel} x86_64"))
    assert product in rows["virtual machine"] if product else not rows


@shares_samples
def test_run_of_an_earlier_release_has_no_conditions():
    assert sample_of("read-scaling").answer.conditions == {}
