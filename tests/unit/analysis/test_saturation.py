"""The rules of `frames.saturation`, the bars of `plots.cpu_shares`, and the limits that a finding names."""

import matplotlib.pyplot as plt
import pytest
from bs4 import BeautifulSoup
from fixtures.read_findings import describe_comparisons
from fixtures.run_records import a_host_cpu
from fixtures.synthetic_runs import ARMS, sample_of, shares_samples

import labkit
from labkit.labs import lab_report
from labkit.results.schema import InterleavedResult

pytestmark = pytest.mark.slow
SERVERS = {"pg1": 3.3, "pg2": 0.05, "pg3": 0.05, "docker-proxy": 0.5}
LAPTOP = a_host_cpu(cores=16, servers=SERVERS, generator=0.9, lab=0.1, others=0.1, idle=11.0, stolen=0.0)
FULL = LAPTOP.with_changes(cores=5, idle=0.0)
NEARLY_FULL = LAPTOP.with_changes(cores=6, idle=1.0)
SMALL = {"rounds": 3, "block_s": 0.5, "warmup_s": 0.1, "rate": 200.0, "vus": 8}


def set_blocks(run, workload=None, **fields):
    blocks = [block.with_changes(**fields) if workload in (None, block.workload) else block for block in run.blocks]
    run.update(blocks=blocks)
    return labkit.open_run(run.path)


@pytest.mark.parametrize(
    ("fields", "kind", "node"),
    [
        ({"generator_idle_fraction": 0.02, "generator_cpu_percent": 80.0}, "generator", ""),
        ({"generator_cpu_percent": 99.0}, "generator", ""),  # an older run
        ({"generator_idle_fraction": 0.3, "generator_cpu_percent": 99.0, "pool_busy_fraction": 0.5}, "unknown", ""),
        ({"generator_cpu_percent": 80.0}, "unknown", ""),
        ({"generator_idle_fraction": 0.3}, "connections", ""),
        ({"host_cpu": FULL.with_changes(cores=9, service=4.0)}, "machine", "service"),
        ({"generator_idle_fraction": 0.0, "host_cpu": FULL}, "machine", "pg1"),
        ({"host_cpu": FULL.with_changes(cores=9, others=4.1)}, "machine", "others"),
        ({"generator_idle_fraction": 0.0, "host_cpu": NEARLY_FULL, "generator_cpu_percent": 45.0}, "machine", "pg1"),
        ({"generator_idle_fraction": 0.0, "host_cpu": NEARLY_FULL, "generator_cpu_percent": 95.0}, "generator", ""),
        ({"host_cpu": FULL, "sqlstates": {"57P01": 50}}, "unknown", ""),
        ({"node_cpus": 0.25}, "unknown", ""),  # the use of the quota was not sampled
    ],
)
def test_first_rule_that_applies_names_the_limit(make_run, fields, kind, node):
    run = make_run(workloads=("get-user",), arms=ARMS[:1], host_cpu=LAPTOP, pool_busy_fraction=0.99, **SMALL)
    (row,) = labkit.frames.saturation(set_blocks(run, **fields)).to_dict("records")
    assert list(row) == ["workload", "arm", "kind", "node", "text"]
    assert (row["kind"], row["node"]) == (kind, node)
    assert ("probably" in row["text"]) == (kind != "unknown")


def test_experiment_that_has_decided_overrides_the_rules(make_run):
    recipe = {"workloads": ("get-user",), "arms": ARMS[:1], "host_cpu": FULL, "rate": 200.0, "vus": 5}
    (row,) = labkit.frames.saturation(make_run(changes={"connections doubled": 1.5}, **recipe)).itertuples()
    assert row.kind == "connections"
    assert "probably" not in row.text


def test_each_run_of_a_list_has_its_rows_and_dockers_machine_is_named(make_run):
    runs = [make_run(workloads=("get-user",), arms=ARMS[:1], host_cpu=FULL, seed=seed, **SMALL) for seed in (1, 2)]
    runs[1].update(host=runs[1].record.host.with_changes(engine_cores=5))
    limits = labkit.frames.saturation({"before": runs})
    assert list(limits["arm"]) == ["before, run 1", "before, run 2"]
    assert ["Docker's virtual machine" in text for text in limits["text"]] == [False, True]


@shares_samples
def test_limit_of_the_previous_block_is_no_quota():
    (ax,) = labkit.plots.cpu_shares(sample_of("cpu-budget")).axes
    assert not any("quota" in text.get_text() for text in ax.texts if "shared" in text.get_text())
    plt.close("all")


@shares_samples
def test_runs_without_a_steady_load_are_unknown_or_refused():
    assert set(labkit.frames.saturation(sample_of("failover"))["kind"]) == {"unknown"}
    for function in (labkit.frames.saturation, labkit.plots.cpu_shares):
        with pytest.raises(labkit.BadInput, match="runs"):
            function(sample_of("promotion-crash"))


@pytest.mark.parametrize("engine_cores", [None, 16], ids=["one machine", "Docker Desktop"])
def test_bars_are_as_long_as_the_servers_machine_has_cores(make_run, engine_cores):
    run = make_run(workloads=("get-user",), arms=ARMS[:1], host_cpu=LAPTOP, **SMALL)
    run.update(host=run.record.host.with_changes(engine_cores=engine_cores))
    runs = {"before": run, "after": run}
    assert list(labkit.frames.saturation(runs)["arm"]) == list(runs)
    (ax,) = labkit.plots.cpu_shares(runs).axes
    widths = {bars.get_label(): bars[0].get_width() for bars in ax.containers}
    local = {"everything else": 1.6} if engine_cores else {"load generator": 0.9, "Docker's proxy": 0.5}
    expected = {"pg1": 3.3, "pg2": 0.05, "pg3": 0.05, "everything else": 0.2, "idle": 11.0} | local
    assert widths == pytest.approx(expected)
    assert ax.get_xlim() == (0, 16)
    assert [text.get_text() for text in ax.texts] == [f"get-user, {title}: 31 % busy" for title in runs]
    plt.close("all")


def test_findings_name_labkit_first_and_each_workloads_limit_and_cut_no_result(make_run):
    run = set_blocks(make_run(host_cpu=FULL, **SMALL), "get-user", host_cpu=LAPTOP, generator_idle_fraction=0.0)
    run.update(interleaved=[InterleavedResult(workload=name, separate=False) for name in ("get-user", "search-users")])
    run = labkit.open_run(run.path)
    heading = run.answer.heading
    assert heading.startswith("The load generator, not PostgreSQL, probably limited get-user.")
    assert "the machine's 5 cores for search-users" in heading
    assert any("PROCESSES=2" in warning for warning in run.warnings)
    page = BeautifulSoup(labkit.report(run).read_text(encoding="utf-8"), "html.parser")
    section = page.find(id="limits").parent
    assert len(section.select(".bars .track")) == 4
    assert [" ".join(item.text.split()).partition(". ")[2] for item in section.ul("li")] == list(
        labkit.frames.saturation(run)["text"]
    )

    limited = make_run(workloads=("get-user",), seed=2, **SMALL)
    limited.update(interleaved=[InterleavedResult(workload="get-user", node_cpus=0.25, separate=False)])
    runs = {"reads": run, "quota": limited, "failed": make_run(wrong=50, seed=3, **SMALL)}
    sentences = list(filter(None, describe_comparisons(runs)))
    text = " ".join(lab_report.build_finding(sentences, runs).data["text/plain"].split())
    assert len(sentences) > 4
    assert "“failed” is not valid" in text
    assert "At 0.25 cores for each server" in text
    assert all(sentence in text for sentence in sentences)


def test_estimate_of_memory_stays_out_of_the_finding(make_run):
    run = make_run(workloads=("get-user",), **SMALL)
    assert "memory" in " ".join(describe_comparisons({"reads": run}))
    run.update(disk_write_source="pg_stat_io")
    assert "memory" not in " ".join(describe_comparisons({"reads": labkit.open_run(run.path)}))
    run.update(memory_is_estimated=False)  # a Linux kernel without /proc/PID/io
    assert "memory" in " ".join(describe_comparisons({"reads": labkit.open_run(run.path)}))


@pytest.mark.parametrize(
    ("median_ns", "share", "is_limit", "is_warned"),
    [(250_000, 0.8, True, True), (250_000, 0.3, False, True), (250_000, 0.1, False, False), (8_000, 0.6, False, False)],
)
def test_write_log_is_named_only_if_slow_writes_take_much_time(make_run, median_ns, share, is_limit, is_warned):
    run = make_run(workloads=("get-user",), arms=ARMS[:1], host_cpu=LAPTOP, **SMALL)
    run = set_blocks(run, write_log_median_ns=median_ns, write_log_fraction=share)
    assert ("write log" in labkit.frames.saturation(run)["text"].item()) == is_limit
    assert ("slow write log" in [warning.tag for warning in run.answer.doubts]) == is_warned


@pytest.mark.parametrize("is_hidden", [False, True])
def test_share_of_other_programs_names_a_hidden_port_forwarder(make_run, is_hidden):
    usage = FULL.with_changes(cores=9, others=4.1, others_include_forwarding=is_hidden)
    run = make_run(workloads=("get-user",), arms=ARMS[:1], host_cpu=usage, **SMALL)
    for text in (
        labkit.frames.saturation(run)["text"].item(),
        *labkit.frames.disturbances(run),
        str(run.answer.doubts),
    ):
        assert ("port forwarding" in text) == is_hidden
    assert "other programs, cores" in labkit.tables.utilisation(run)
