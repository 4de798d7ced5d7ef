"""With-blocks undo their changes to embedded servers before SIGTERM ends a script or a kernel."""

import signal
import subprocess
import sys

import nbformat
import psutil
import pytest
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.kernel_sockets import list_papermill_arguments
from fixtures.process_state import is_gone
from fixtures.sigterm_jobs import terminate_job
from jupyter_client.manager import start_new_kernel

from labkit.clusters.replication import disconnection
from labkit.clusters.waiting import wait_until

pytestmark = pytest.mark.usefixtures("lab_data", "small_clusters")
OPEN_CLUSTER = "cluster = labkit.up('own', replicas=1)"


@pytest.fixture
def pair(make_cluster):
    return make_cluster(replicas=1)


def assert_replica_streams(cluster):
    assert not disconnection.is_disconnected(cluster.node("pg2"))
    cluster.wait_streaming()


def test_replica_is_reconnected_and_temporary_cluster_is_deleted_during_a_load(pair, provider):
    before = provider.list_cluster_names()
    terminate_job(f"{OPEN_CLUSTER}\nwith labkit.cluster(replicas=0), cluster.disconnect('pg2'): run_load(cluster)")
    assert_replica_streams(pair)
    wait_until(lambda: provider.list_cluster_names() == before, HANG_DEADLINE_S, "the cluster's deletion")


def test_failover_by_steps_resumes_the_partitioned_node_that_it_froze(pair):
    terminate_job(f"""{OPEN_CLUSTER}
cluster.partition("pg1")
with contextlib.closing(labkit.FailoverSteps(cluster, cluster.node("pg1"))):
    assert cluster.node("pg1").is_frozen()
    idle()""")
    assert not pair.node("pg1").is_frozen()


@pytest.mark.parametrize("is_busy", [False, True])
def test_block_of_an_earlier_cell_ends_with_the_kernel(pair, is_busy):
    manager, client = start_new_kernel()
    kernel = manager.provisioner.process
    try:
        client.execute_interactive(
            f"import contextlib, signal, labkit\n{OPEN_CLUSTER}\n"
            "(stack := contextlib.ExitStack()).enter_context(cluster.disconnect('pg2'))",
            timeout=HANG_DEADLINE_S,
        )
        assert disconnection.is_disconnected(pair.node("pg2"))
        if is_busy:
            client.execute("signal.raise_signal(signal.SIGTERM)")
        else:
            kernel.terminate()
            client.kernel_info()  # wakes an event loop that received the signal just before it blocked
        assert kernel.wait(120) == -signal.SIGTERM
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)
    assert_replica_streams(pair)


def test_block_in_a_kernel_ends_if_only_papermill_gets_the_signal(pair, tmp_path):
    marker, notebook = tmp_path / "kernel", tmp_path / "job.ipynb"
    code = f"""import os, pathlib, time, labkit
{OPEN_CLUSTER}
with cluster.disconnect('pg2'):
    pathlib.Path({str(marker)!r}).write_text(str(os.getpid()))
    for _ in range({10 * HANG_DEADLINE_S:.0f}):
        time.sleep(0.1)"""
    nbformat.write(nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(code)]), notebook)
    arguments = [notebook, tmp_path / "out.ipynb", "--kernel", "python3", "--language", "python"]
    with subprocess.Popen([sys.executable, *list_papermill_arguments(), *arguments]) as job:
        try:
            pid = wait_until(lambda: marker.exists() and marker.read_text(), HANG_DEADLINE_S, "the with-block")
            kernel = psutil.Process(int(pid))
        finally:
            job.terminate()
    wait_until(lambda: is_gone(kernel), HANG_DEADLINE_S, "the kernel's exit")
    assert_replica_streams(pair)
