"""The conditions that a run records: its containers' limits, and the other loads of this process."""

import dataclasses
import os

import nbformat
import pytest
from bs4 import BeautifulSoup

import labkit
from labkit.clusters.waiting import wait_until
from labkit.labs import lab_report
from labkit.labs.hand_in.repeated_warnings import remove_repeated_warnings
from tests.fixtures.compose_stacks import AWKWARD, running

pytestmark = [pytest.mark.before_release, pytest.mark.slow]
CGROUP_MEMORY = "cd /sys/fs/cgroup; cat memory.max 2>/dev/null || cat memory/memory.limit_in_bytes"


def list_pages(run):
    report = BeautifulSoup(run.report().read_text(), "html.parser").get_text()
    return [" ".join(page.split()) for page in (str(run), str(labkit.tables.side_by_side(run)), report)]


@pytest.mark.needs("docker")
@pytest.mark.skipif(os.cpu_count() == 1, reason="a cpuset of all cores is no limit")
def test_limits_match_the_kernels_and_appear_once_on_each_page(tmp_path):
    def edit(services):
        services["db-master"] |= {"cpuset": "0", "mem_limit": "300m"}

    with running(dataclasses.replace(AWKWARD, replicas=(), decoys=False), tmp_path, edit=edit) as project:
        stack = labkit.compose(project.name)
        run = labkit.load_test(stack, "SELECT count(*) FROM generate_series(1, 50000)", vus=6, duration_s=3)
        what_ran = lab_report.build_conditions(stack, {}).data
        memory, cores = project.compose("exec", "-T", "db-master", "sh", "-c", f"{CGROUP_MEMORY}; nproc").split()
    (limits,) = run.record.container_limits.values()
    assert (limits.memory_bytes, len(limits.cpuset)) == (int(memory), int(cores))
    for page in (*list_pages(run), what_ran["text/plain"]):
        assert (page.count("300 MiB for db-master"), page.count("core 0 for db-master")) == (1, 1)
    assert "connections" not in set(labkit.frames.saturation(run)["kind"])
    bundles = dict(what_ran), {"text/html": labkit.tables.side_by_side(run)._repr_html_()}
    cell = nbformat.v4.new_code_cell(outputs=[nbformat.v4.new_output("display_data", data) for data in bundles])
    remove_repeated_warnings([cell])
    assert ["300 MiB" in output.data["text/html"] for output in cell.outputs] == [True, False]


def test_only_an_overlapping_load_on_the_same_cluster_is_named(make_cluster):
    cluster, other = make_cluster(replicas=0), make_cluster(name="other", replicas=0)
    with labkit.background_load(cluster, "SELECT 1", vus=4) as reads:
        run = labkit.load_test(cluster, "insert", rate=20, duration_s=1)
        with labkit.background_load(other, "SELECT 1", rate=20, duration_s=0.5) as ended:
            wait_until(ended._job.future.done, 60, "the end of the load")
            alone = labkit.load_test(other, "SELECT 1", rate=20, duration_s=0.5, warmup_s=0)
    assert [page.count("Concurrent load: script on the primary alone.") for page in list_pages(run)] == [1, 1, 1]
    assert reads.run.answer.conditions == {"concurrent load": "insert on the primary alone (part of the time)"}
    assert alone.answer.conditions == ended.run.answer.conditions == {}
    notes = labkit.tables.side_by_side({"alone": alone, "mixed": run}).attrs["notes"]
    assert "Concurrent load in “mixed”: script on the primary alone." in notes
