"""Lab 1's `node_memory` on real containers, and the finding's disk reads against the container's own counter."""

import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from fixtures.optional_programs import needs
from fixtures.read_findings import describe_comparisons

import labkit
from labkit.analysis.frames.measured_blocks import list_result_blocks
from labkit.analysis.frames.observed_facts import list_run_facts
from labkit.clusters.waiting import wait_until
from labkit.labs import memory_limit

pytestmark = [pytest.mark.before_release, needs("docker"), pytest.mark.usefixtures("docker_engine", "lab_data")]

# One row per page gives a table of 234 MiB with little WAL.
CREATE = "CREATE TABLE pages WITH (fillfactor = 10) AS SELECT id, repeat('x', 500) FROM generate_series(0, 29999) id"
PAGES_PER_QUERY = 50  # far more than the server's background reads, even on a busy machine
RANDOM_ROWS = f"SELECT ('(' || floor(random() * 30000) || ',1)')::tid FROM generate_series(1, {PAGES_PER_QUERY})"
QUERY = f"SELECT count(*) FROM pages WHERE ctid = ANY (ARRAY({RANDOM_ROWS}))"
COUNTERS = """
SELECT coalesce(pg_read_file('/sys/fs/cgroup/io.stat', 0, 9999, true),
                pg_read_file('/sys/fs/cgroup/blkio/blkio.throttle.io_service_bytes', 0, 9999, true))
"""


def poll_counter(node, stop):
    """Return pairs of the monotonic time and the MiB that the node's cgroup has read."""
    readings = []
    with node.connect() as connection:
        while not stop.wait(0.03):
            (text,) = connection.execute(COUNTERS).fetchone()
            read_bytes = max(map(int, re.findall(r"(?:Read |rbytes=)(\d+)", text)), default=0)
            readings.append((time.monotonic_ns(), read_bytes / 2**20))
    return readings


def compute_mib_per_s(readings, run, arm):
    spans_ns = np.array([(block.warm_until_ns, block.to_ns) for block in list_result_blocks(run) if block.arm == arm])
    mib = np.interp(spans_ns + run.epoch_ns, *zip(*readings, strict=True))
    return np.diff(mib).sum() / np.diff(spans_ns).sum() * 1e9


@pytest.fixture
def cluster():
    name, environment = f"memory-{os.getpid()}", dict(os.environ)
    try:
        started = labkit.up(name, 1, provider="docker", node_memory="128m", settings=memory_limit.fit_settings("128m"))
        assert os.environ.get("LABKIT_NODE_MEMORY") == environment.get("LABKIT_NODE_MEMORY")
        yield started
    finally:
        labkit.down(name, provider="docker", purge=True)


def test_finding_gives_the_disk_reads_of_a_table_that_exceeds_the_limit(cluster):
    primary = cluster.primary()
    for statement in (CREATE, "GRANT SELECT ON pages TO PUBLIC", "VACUUM (ANALYZE) pages", "CHECKPOINT"):
        primary.sql(statement)
    cluster.wait_for_catchup()

    arms, stop = {"primary only": "primary", "replicas": "replicas"}, threading.Event()
    with ThreadPoolExecutor(1) as pool:
        readings = pool.submit(poll_counter, primary, stop)
        try:
            run = labkit.load_test(cluster, QUERY, on=arms, vus=2, connections=2, duration_s=6)
        finally:
            stop.set()

    finding = " ".join(describe_comparisons({"reads": run}))
    figures = re.search(r"disk reads went from ([\d.]+) to (?:< )?([\d.]+) MiB/s", finding.replace(",", ""))
    before, after = (compute_mib_per_s(readings.result(), run, arm) for arm in arms)
    assert [float(figure) for figure in figures.groups()] == pytest.approx([before, after], abs=0.25 * before)
    assert after < before / 3
    assert "cached" not in finding
    assert run.answer.conditions == {"memory limit": "128 MiB for each node"}
    assert [node.sql("SHOW shared_buffers").iloc[0, 0] for node in cluster.nodes] == ["25MB", "25MB"]


def test_small_limit_warns_allows_no_swap_and_its_kill_is_named(caplog):
    name = f"small-memory-{os.getpid()}"
    try:
        primary = labkit.up(name, 0, provider="docker", node_memory="160m").primary()
        (advised,) = re.findall(r"node_memory = 160m .* shared_buffers = 256MB .* (\d+MB)", caplog.text)
        assert primary.sql("SHOW shared_buffers").iloc[0, 0] == "256MB"
        container = primary.control.container()
        if not container.client.info()["SwapLimit"]:
            pytest.skip("the engine cannot limit swap")
        assert container.attrs["HostConfig"]["MemorySwap"] == 160 * 2**20

        caplog.clear()
        cluster = labkit.up(name, 0, provider="docker", settings={"shared_buffers": advised})  # keeps the limit
        assert "shared_buffers" not in caplog.text

        with labkit.background_load(cluster, "SELECT pg_sleep(0.01)", vus=1) as load:
            with pytest.raises(labkit.LabkitError):
                primary.sql("SELECT length(repeat(repeat('x', 1000), 500000))")
            wait_until(lambda: len(primary.log("reinitializing")), 120, "crash recovery")
            primary._wait_ready(120)
        (phrase,) = (fact.phrase for fact in list_run_facts(load.run) if "killed" in fact.phrase)
        assert re.search("pg1 for lack of memory .* 160 MiB", phrase)
        assert str(load.run).count(phrase) == 1
        assert not load.run.record.container_exits
    finally:
        labkit.down(name, provider="docker", purge=True)
