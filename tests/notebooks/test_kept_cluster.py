"""Servers and the end of an interactive kernel: a lab's cluster stays until then, and any other outlives it."""

import contextlib
import os
import signal

import nbformat
import psutil
import pytest
from fixtures import cheap_logins
from fixtures.command_line import HANG_DEADLINE_S, invoke
from fixtures.optional_programs import needs
from fixtures.process_state import filter_by_command, is_gone
from jupyter_client.manager import KernelManager

import labkit
from labkit._internal import files
from labkit.clusters import providers
from labkit.clusters.reservation import cluster_locks, kept_clusters, marker_files
from labkit.clusters.system import processes
from labkit.clusters.waiting import wait_until
from labkit.labs import lab_notebooks
from labkit.labs.own_stack import example_stack

pytestmark = [pytest.mark.timeout(900), pytest.mark.usefixtures("lab_data")]

NAME = f"kept-{os.getpid()}"
START = """
import labkit
job = labkit.start_lab(3, revision=1)
labkit.down(cluster_name, provider=provider, purge=True)
cluster = labkit.up(cluster_name, replicas=0, provider=provider)
"""
LAST = "job.clean_up()\njob.finish()"
QUERY = "print(cluster.primary().sql('SELECT 42 AS n')['n'][0])"
KEPT = f"Cluster {NAME} stays for your own queries, and is deleted when this kernel ends.\n"


def read_parameters(lab):
    cells = nbformat.read(lab_notebooks.list_lab_notebooks()[lab - 1], as_version=4).cells
    return next(cell.source for cell in cells if "parameters" in cell.metadata.get("tags", ()))


class Kernel:
    """A kernel with lab 3's parameters. Its requests allow stdin, as JupyterLab's do and papermill's do not."""

    def __init__(self, socket, provider, is_interactive):
        self._is_interactive = is_interactive
        self.manager = KernelManager(kernel_name="python3", transport="ipc", ip=str(socket))
        self.manager.start_kernel()
        self.process = psutil.Process(self.manager.provisioner.pid)
        self.client = self.manager.client()
        self.client.start_channels()
        self.client.wait_for_ready(HANG_DEADLINE_S)
        self.run(f"{cheap_logins.build_prelude()}{read_parameters(3)}\ncluster_name, provider = {NAME!r}, {provider!r}")

    def run(self, code, expected="ok"):
        """Execute a cell, and return its printed text and its error."""
        contents = []
        reply = self.client.execute_interactive(
            code,
            allow_stdin=self._is_interactive,
            timeout=HANG_DEADLINE_S,
            output_hook=lambda message: contents.append(message["content"]),
        )
        text = "".join(content.get("text") or content.get("evalue", "") for content in contents)
        assert reply["content"]["status"] == expected, text
        return text

    def list_guards(self, action=kept_clusters.PURGE_KEPT):
        return filter_by_command(self.process.children(), action)

    def signal_descendants(self, number):
        """Send a signal as VS Code's Interrupt and Restart do, but not to the kernel itself."""
        processes.signal_all(self.process.children(recursive=True), number)


@pytest.fixture
def start_kernel(tmp_path):
    kernels = []
    with contextlib.ExitStack() as cleanup:

        def start(provider="embedded", is_interactive=True):
            cleanup.callback(labkit.down, NAME, provider=provider, purge=True)
            kernels.append(kernel := Kernel(tmp_path / f"ipc{len(kernels)}", provider, is_interactive))
            cleanup.callback(lambda: kernel.manager.has_kernel and kernel.manager.shutdown_kernel(now=True))
            cleanup.callback(kernel.client.stop_channels)
            return kernel

        yield start


def cluster_exists(provider="embedded"):
    return NAME in providers.get_provider(provider).list_cluster_names()


def find_server():
    return psutil.Process(providers.get_provider("embedded").find(NAME).primary().control.pid())


def wait_for_exit(*awaited):
    wait_until(lambda: all(map(is_gone, awaited)), HANG_DEADLINE_S, f"{awaited} to exit")


def assert_nothing_is_left(provider="embedded"):
    assert not cluster_exists(provider)
    left = providers.get_provider(provider).declaration.root().glob(f".{NAME}.*")
    assert [file.name for file in left if file.suffix != ".lock" or files.is_locked(file)] == []


def test_cluster_serves_after_the_last_cell_until_the_kernel_is_killed(start_kernel):
    kernel = start_kernel()
    kernel.run("fail_if = 'invalid'" + START)
    assert kernel.list_guards() == []
    kernel.run("cluster.primary().sql('CREATE SEQUENCE s')")
    kernel.run(
        """labkit.load_test(cluster, "SELECT 1 / (nextval('s') < 20)::int", vus=1, duration_s=0.5, setup="none");"""
    )
    for _ in range(2):
        text = kernel.run(LAST, expected="error")
        assert KEPT in text
        assert "is not valid" in text
    (first_guard,) = kernel.list_guards()
    assert kernel.run(QUERY) == "42\n"
    assert "has deleted" not in kernel.run("cluster.node('pg9')", expected="error")

    assert "killed" not in invoke("status", "--name", NAME).output
    marker_files.mark_as_user_owned("embedded", NAME)  # as `labkit psql` does
    assert kernel.list_guards() == [first_guard]

    kernel.run(START)  # Run All again
    assert kernel.list_guards() == []
    assert kernel.run(LAST) == KEPT
    assert kernel.list_guards(kept_clusters.STOP_KEPT) == []
    (killed_guard,) = kernel.list_guards()
    killed_guard.kill()
    wait_for_exit(killed_guard)
    assert kernel.run(LAST) == KEPT
    (guard,) = kernel.list_guards()

    kernel.run("assert labkit.load_test(cluster, 'SELECT 1', vus=1, duration_s=0.5).state == 'complete'")
    fork = "import os, time\nif not (child := os.fork()):\n    time.sleep(900)\n    os._exit(0)"
    kernel.run(fork)
    child, server = psutil.Process(int(kernel.run("print(child)"))), find_server()
    try:
        kernel.process.kill()
        wait_for_exit(guard, server)
        assert not is_gone(child)
    finally:
        child.kill()
    assert_nothing_is_left()


def test_old_guard_and_old_last_cell_spare_the_servers_of_the_next_job(start_kernel):
    first, second, batch = start_kernel(), start_kernel(), start_kernel(is_interactive=False)
    first.run(START + LAST)
    second.run(START)
    text = first.run(QUERY, expected="error")
    assert "Another job has taken over" in text
    assert "labkit.start_lab" in text
    assert "left as it is" in first.run(LAST)
    assert second.run(LAST) == KEPT
    assert "left as it is" in first.run(LAST)

    (guard,) = second.list_guards()
    batch.run(START)
    second.process.kill()
    wait_for_exit(guard)
    assert batch.run(QUERY) == "42\n"
    assert batch.run(LAST) == ""
    assert_nothing_is_left()

    # A restart with Run All, where the old guard acts only after the new servers have started.
    first.run(START + LAST)
    (guard,) = first.list_guards()
    guard.suspend()
    try:
        first.process.kill()
        batch.run(START)
    finally:
        guard.resume()
    wait_for_exit(guard)
    assert batch.run(QUERY) == "42\n"
    batch.run(LAST)


@pytest.mark.before_release
def test_new_start_waits_for_a_guard_that_is_deleting_and_a_shutdown_deletes_too(start_kernel):
    old, new = start_kernel(), start_kernel()
    old.run(START + LAST)
    (guard,) = old.list_guards()
    root = providers.get_provider("embedded").declaration.root()
    # Holding the cluster's own lock stalls the guard in the middle of its deletion.
    with files.hold_lock(root / f".{NAME}.lock", labkit.ClusterError):
        old.manager.restart_kernel()
        wait_until(lambda: files.is_locked(root / f".{NAME}.guard.lock"), HANG_DEADLINE_S, "the guard to begin")
        new.client.execute(START, allow_stdin=True)
        wait_until(lambda: files.is_locked(root / f".{NAME}.lab.lock"), HANG_DEADLINE_S, "the new lab to start")
    wait_for_exit(guard)
    assert new.run(QUERY) == "42\n"
    assert new.run(LAST) == KEPT

    (guard,) = new.list_guards()
    server = find_server()
    with cluster_locks.reserve_cluster("embedded", NAME):  # as an experiment does
        new.manager.shutdown_kernel()
        guard_lock = root / f".{NAME}.guard.lock"
        wait_until(lambda: guard_lock.read_text().strip() == str(guard.pid), HANG_DEADLINE_S, "the guard to try")
        wait_until(lambda: not files.is_locked(guard_lock), HANG_DEADLINE_S, "the guard to step back")
        assert cluster_exists()
        assert not is_gone(server)
    wait_for_exit(guard, server)
    assert_nothing_is_left()


@pytest.mark.before_release
def test_cluster_is_deleted_at_once_without_a_guard_and_stays_after_down(start_kernel):
    kernel = start_kernel()
    kernel.run(START)
    no_guard = """
from unittest import mock
start_guard = "labkit.clusters.reservation.teardown_guard.start_guard"
with mock.patch(start_guard, side_effect=BlockingIOError(11, "cannot fork")):
    job.clean_up()
job.finish()
"""
    text = kernel.run(no_guard)
    assert "was deleted" in text
    assert "cannot fork" in text
    assert_nothing_is_left()

    kernel.run(START + LAST)
    kernel.run(START)  # a second Run All that does not reach its last cell
    assert kernel.list_guards() == []

    assert kernel.run(LAST) == KEPT
    (guard,) = kernel.list_guards()
    assert invoke("down", "--name", NAME).exit_code == 0
    assert invoke("up", "--name", NAME, "--replicas", "0").exit_code == 0
    server = find_server()
    kernel.process.kill()
    wait_for_exit(guard)
    assert cluster_exists()
    assert not is_gone(server)


@pytest.mark.before_release
def test_cluster_under_load_outlasts_the_next_lab_and_its_kernel(start_kernel):
    first, second = start_kernel(), start_kernel()
    first.run(START + LAST)
    (guard,), server = first.list_guards(), find_server()
    with labkit.background_load(providers.get_provider("embedded").find(NAME), "SELECT 1", rate=20) as load:
        for kernel in (first, second):
            assert "a load is running" in kernel.run(START, expected="error")
        first.process.kill()
        guard_lock = providers.get_provider("embedded").declaration.root() / f".{NAME}.guard.lock"
        wait_until(lambda: guard_lock.read_text().strip() == str(guard.pid), HANG_DEADLINE_S, "the guard to try")
        wait_until(lambda: not files.is_locked(guard_lock), HANG_DEADLINE_S, "the guard to step back")
        assert not is_gone(server)
    assert load.run.state == "complete"
    wait_for_exit(guard, server)
    assert_nothing_is_left()


def test_cluster_that_up_has_claimed_outlasts_the_next_lab_and_its_kernel(start_kernel):
    kernel = start_kernel()
    kernel.run(START + LAST)
    kernel.run("from labkit.labs import lab_reservation\nlab_reservation.has_default_name = lambda p: True")
    server = find_server()
    assert "outlives the lab's kernel" in invoke("up", "--name", NAME, "--replicas", "0").output
    assert "may hold data of yours" in kernel.run(START, expected="error")
    assert not is_gone(server)

    assert invoke("down", "--name", NAME, "--purge").exit_code == 0  # as the refusal advises
    kernel.run(START + LAST)
    (guard,), server = kernel.list_guards(), find_server()
    assert invoke("up", "--name", NAME, "--replicas", "0").exit_code == 0
    kernel.process.kill()
    wait_for_exit(guard)
    assert not is_gone(server)
    assert f"cluster {NAME} still runs; `labkit down --name {NAME}`" in invoke("down").stdout


def test_servers_of_an_unfinished_lab_stop_with_its_kernel_and_keep_their_data(start_kernel):
    kernel = start_kernel()
    kernel.run(START + "1 / 0", expected="error")
    (guard,), server = kernel.list_guards(kept_clusters.STOP_KEPT), find_server()
    kernel.signal_descendants(signal.SIGTERM)
    kernel.process.terminate()
    wait_for_exit(guard, server)
    assert cluster_exists()
    assert NAME not in invoke("down").stdout

    kernel = start_kernel()
    kernel.run(START + "labkit.down(cluster_name, purge=True)\njob.finish()")
    assert kernel.list_guards(kept_clusters.STOP_KEPT) == []
    assert_nothing_is_left()


@pytest.mark.before_release
def test_servers_and_agents_survive_the_signals_of_vs_code_but_a_temporary_cluster_ends(start_kernel):
    kernel = start_kernel()
    kernel.run("import contextlib, labkit\nfrom labkit.clusters.system import processes")

    def list_launched():
        return {psutil.Process(int(pid)) for pid in kernel.run("print(*processes.list_launched_orphans())").split()}

    kernel.run("cluster = labkit.up(cluster_name, replicas=1, manager='labkit')")
    lasting = list_launched()
    kernel.run("(stack := contextlib.ExitStack()).enter_context(labkit.cluster(replicas=0))")
    temporary = list_launched() - lasting
    assert find_server() in lasting
    assert filter_by_command(lasting, "labkit.managers"), "the manager's agent"
    assert filter_by_command(temporary, "postgres")
    (guard,) = kernel.list_guards("labkit-guard")

    kernel.signal_descendants(signal.SIGINT)
    assert kernel.run(QUERY) == "42\n"
    kernel.signal_descendants(signal.SIGTERM)
    kernel.process.terminate()
    wait_for_exit(guard, *temporary)
    assert list(filter(is_gone, lasting)) == []


@needs("docker")
@pytest.mark.before_release
@pytest.mark.parametrize("last_cell", [LAST, ""], ids=["finished", "unfinished"])
def test_old_kernel_spares_the_containers_of_another_data_folder(start_kernel, tmp_path, monkeypatch, last_cell):
    kernel = start_kernel("docker")
    kernel.run(START + last_cell)
    (guard,) = kernel.list_guards("labkit-guard")
    providers.get_provider("docker").down(NAME, purge=True)  # leaves the markers, as `docker rm` does
    with monkeypatch.context() as patch:
        patch.setenv("LABKIT_DATA", str(tmp_path / "other"))
        try:
            cluster = labkit.up(NAME, replicas=0, provider="docker")
            kernel.process.kill()
            wait_for_exit(guard)
            assert cluster.nodes[0].control.running()
        finally:
            labkit.down(NAME, provider="docker", purge=True)


@needs("docker")
@pytest.mark.before_release
@pytest.mark.parametrize("is_replaced", [False, True])
def test_example_of_an_unfinished_lab_4_ends_with_its_kernel_unless_another_has_replaced_it(
    start_kernel, tmp_path, monkeypatch, is_replaced
):
    kernel, up = start_kernel(), "up --detach db-primary"
    kernel.run(
        f"""{read_parameters(4)}
import labkit
from labkit.labs.own_stack.example_stack import compose_example
cluster_name = {NAME!r}
job = labkit.start_lab(4, revision=3)
compose_example(cluster_name, {up!r}, USERS="50")
"""
    )
    (guard,) = kernel.list_guards(kept_clusters.STOP_KEPT)
    with monkeypatch.context() as patch:
        patch.setenv("LABKIT_DATA", str(tmp_path / "other"))
        try:
            if is_replaced:
                example_stack.compose_example(NAME, f"{up} --force-recreate --timeout=1", USERS="50")
            kernel.process.kill()
            wait_for_exit(guard)
            assert example_stack.has_containers_or_volumes(NAME) == is_replaced
        finally:
            example_stack.compose_example(NAME, "down --volumes --timeout=1")
    assert not marker_files.read_run_id_marker("docker", NAME, "containers")


@needs("docker")
@pytest.mark.before_release
def test_kept_containers_are_removed_when_the_kernel_is_killed(start_kernel):
    kernel = start_kernel("docker")
    kernel.run(START)
    assert kernel.run(LAST) == KEPT
    assert kernel.run(QUERY) == "42\n"
    (guard,) = kernel.list_guards()
    kernel.process.kill()
    wait_for_exit(guard)
    assert_nothing_is_left("docker")


@pytest.mark.before_release
@needs("docker")
def test_example_stays_after_the_last_cell_until_its_kernel_ends(start_kernel):
    kernel = start_kernel()
    kernel.run(
        f"""{read_parameters(6)}
import labkit
from labkit.labs.own_stack.example_stack import compose_example
cluster_name = {NAME!r}
job = labkit.start_lab(6, revision=2)
compose_example(cluster_name, "up --detach db-primary", USERS="50")
"""
    )
    try:
        assert "stays for your own queries" in kernel.run("job.finish()")
        assert example_stack.has_containers_or_volumes(NAME)
        (guard,) = kernel.list_guards()
        kernel.process.kill()
        wait_for_exit(guard)
        assert not example_stack.has_containers_or_volumes(NAME)
    finally:
        example_stack.compose_example(NAME, "down --volumes --timeout=1")
