"""Labs as papermill jobs: the manual's sweep, jobs at the same time, jobs that die, and what `collect` finds."""

import contextlib
import os
import shlex
import subprocess
import sys

import matplotlib.pyplot as plt
import nbformat
import psutil
import pytest
from fixtures import cheap_logins, kernel_sockets, manual_pages
from fixtures.optional_programs import needs
from fixtures.process_state import is_gone
from jupyter_client.manager import KernelManager
from nbclient import NotebookClient

import labkit
from labkit.clusters import providers
from labkit.clusters.waiting import wait_until
from labkit.labs import lab_notebooks
from labkit.labs.own_stack import example_stack

READ_REPLICAS, FAILOVER, _, OWN_STACK, BY_HAND, *_ = lab_notebooks.list_lab_notebooks()
DEADLINE_S = 240

pytestmark = [pytest.mark.timeout(900), pytest.mark.usefixtures("lab_data")]


def shorten_lab(lab, last_kept, *added):
    """Return a lab up to the cell that contains `last_kept`, then the `added` cells and the lab's own last cell."""
    notebook = nbformat.read(lab, as_version=4)
    cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
    end = next(index for index, cell in enumerate(cells) if last_kept in cell.source) + 1
    prelude, *others = map(nbformat.v4.new_code_cell, (cheap_logins.build_prelude(), *added))
    notebook.cells = [prelude, *cells[:end], *others, cells[-1]]
    return notebook


class Job:
    """A papermill process. Its notebook can wait in the cell `Job.WAIT` until the test lets it go on."""

    WAIT = f"""
import pathlib, time
pathlib.Path(f"{{tag}}.waits").touch()
deadline = time.monotonic() + {DEADLINE_S}
while not pathlib.Path(f"{{tag}}.may-go-on").exists() and time.monotonic() < deadline:
    time.sleep(0.1)
"""

    def __init__(self, folder, notebook, tag, wait_s=0, **parameters):
        self.folder, self.tag = folder, tag
        (folder / "out").mkdir(exist_ok=True)
        nbformat.write(notebook, folder / f"{tag}-in.ipynb")
        options = [str(word) for pair in (parameters | {"tag": tag}).items() for word in ("-p", *pair)]
        arguments = [f"{tag}-in.ipynb", f"out/{tag}.ipynb", "--no-progress-bar", *options]
        # With PYTEST_CURRENT_TEST, ipykernel gives cells no descriptor for the job's log.
        environment = {name: value for name, value in os.environ.items() if name != "PYTEST_CURRENT_TEST"}
        with (folder / f"{tag}.log").open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, *kernel_sockets.list_papermill_arguments(), *arguments],
                cwd=folder,
                env=environment | {"LABKIT_WAIT_S": str(wait_s)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    @property
    def log(self):
        return (self.folder / f"{self.tag}.log").read_text(encoding="utf-8")

    def wait_until_paused(self):
        has_paused = (self.folder / f"{self.tag}.waits").exists
        wait_until(lambda: has_paused() or self.process.poll() is not None, DEADLINE_S, f"job {self.tag} to pause")
        assert has_paused(), self.log

    def finish(self):
        (self.folder / f"{self.tag}.may-go-on").touch()
        return self.process.wait(DEADLINE_S)


@pytest.fixture
def start_job(tmp_path):
    jobs = []
    yield lambda *arguments, **options: jobs.append(Job(tmp_path, *arguments, **options)) or jobs[-1]
    for job in jobs:
        job.process.kill()
        job.process.wait()


def list_clusters(provider="embedded"):
    return {name for name in providers.get_provider(provider).list_cluster_names() if name.startswith("job-")}


@pytest.mark.before_release
@pytest.mark.xdist_group("lab-1")
def test_sweep_of_the_manual_draws_a_line_for_each_workload_target_and_quota(tmp_path, monkeypatch):
    blocks = [code for _, code in manual_pages.read_code_blocks(manual_pages.ROOT / "docs" / "papermill.md")]
    sweep, chart = (next(code for code in blocks if text in code) for text in ("for vus in 10 ", "sns.lineplot"))
    notebook = nbformat.read(READ_REPLICAS, as_version=4)
    # To save time, run two of the three jobs, and only the cells that measure. test_labs.py runs the others.
    sweep = sweep.replace(" 100 ", " ")
    needed = ("cluster_name", "labkit.seed(", "queries = {", "labkit.load_test(")
    notebook.cells = [cell for cell in notebook.cells if any(text in cell.source for text in needed)]
    notebook.cells.insert(0, nbformat.v4.new_code_cell(cheap_logins.build_prelude()))
    (tmp_path / "my_notebooks" / "labs").mkdir(parents=True)
    nbformat.write(notebook, tmp_path / "my_notebooks" / "labs" / READ_REPLICAS.name)
    sizes = "-p users 1000 -p connections 4 -p duration_s 0.5 -p turns_s 0.5 -p cluster_name sweep"
    papermill = f'papermill() {{ {shlex.join([sys.executable, kernel_sockets.__file__])} "$@" {sizes}; }}'
    done = subprocess.run(["sh", "-ec", f"{papermill}\n{sweep}"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-4000:]

    monkeypatch.chdir(tmp_path)
    variables = {}
    exec(chart, variables)
    throughput, ax = variables["throughput"], variables["ax"]
    plt.close(ax.figure)
    targets = ("primary only", "replicas")
    expected = {f"{workload}, {target}" for workload in ("get-user", "search-users") for target in targets}
    if sys.platform == "linux":
        expected |= {f"get-user, {target}, 0.25 CPU each" for target in targets}
    assert {text.get_text() for text in ax.get_legend().get_texts()} == expected
    assert throughput.groupby("series")["vus"].agg(sorted).tolist() == [[10, 1000]] * len(expected)
    assert set(throughput["connections"]) == {4}
    for row in throughput.itertuples():
        stored = labkit.open_run(row.run)
        assert stored.parameters["vus"] == row.vus
        assert row.value == pytest.approx(stored.table().set_index("arm").loc[row.of, "requests_per_s"])


@pytest.mark.before_release
def test_second_job_fails_or_waits_and_a_job_with_another_name_runs_beside_the_first(start_job):
    notebook = shorten_lab(
        BY_HAND, "labkit.up(", 'primary.sql("CREATE TABLE t ()")', Job.WAIT, 'primary.sql("TABLE t")'
    )
    first = start_job(notebook, "first", cluster_name="job-a")
    other = start_job(notebook, "other", cluster_name="job-b")
    first.wait_until_paused()
    second = start_job(notebook, "second", cluster_name="job-a")
    patient = start_job(notebook, "patient", wait_s=DEADLINE_S, cluster_name="job-a")
    assert second.finish() != 0
    assert "another lab uses cluster job-a now (lab 5, out/first.ipynb, process " in second.log
    with pytest.raises(labkit.ClusterError, match="uses cluster job-a"):
        labkit.down("job-a", purge=True)
    other.wait_until_paused()
    wait_until(lambda: "waiting up to" in patient.log, DEADLINE_S, "the job to wait for the cluster")
    assert list_clusters() == {"job-a", "job-b"}
    for job in (first, other, patient):
        assert job.finish() == 0, job.log
    assert list_clusters() == set()


@pytest.mark.parametrize(
    ("provider", "is_killed"),
    [
        ("embedded", True),
        ("embedded", False),
        pytest.param("docker", True, marks=[needs("docker"), pytest.mark.before_release]),
    ],
)
def test_job_that_is_killed_or_fails_leaves_its_runs_and_no_servers(start_job, tmp_path, provider, is_killed):
    load, name = 'labkit.load_test(cluster, "SELECT 1", vus=1, duration_s=0.5);', f"job-{os.getpid()}"
    notebook = shorten_lab(FAILOVER, "show_conditions(", load, Job.WAIT, "1 / 0")
    job = start_job(notebook, "dies", provider=provider, cluster_name=name, control=False)
    job.wait_until_paused()
    cluster = providers.get_provider(provider).find(name)
    processes = psutil.Process(job.process.pid).children(recursive=True)
    processes += [psutil.Process(node.control.pid()) for node in cluster.nodes if provider == "embedded"]
    if is_killed:
        job.process.kill()
    else:
        assert job.finish() != 0
    wait_until(lambda: all(map(is_gone, processes)), DEADLINE_S, "the job's processes to end")
    assert name not in list_clusters(provider)
    row = labkit.collect(tmp_path / "out").iloc[0]
    assert ("killed" if is_killed else "ZeroDivisionError") in row["problem"]
    assert (row["tag"], labkit.open_run(row["run"]).state) == ("dies", "complete")


@needs("docker")
@pytest.mark.before_release
def test_two_examples_of_lab_4_run_at_once_and_that_of_a_killed_job_is_removed(start_job, monkeypatch):
    monkeypatch.setenv("USERS", "200")
    request = "assert labkit.http(job.prepare_stack(stack)['url']).get('/').send().status"
    notebook = shorten_lab(OWN_STACK, "job.start_example()", Job.WAIT, request)
    names = [f"job-{os.getpid()}-{number}" for number in (1, 2)]
    killed, survivor = (start_job(notebook, name, cluster_name=name) for name in names)
    killed.wait_until_paused()
    survivor.wait_until_paused()
    killed.process.kill()
    wait_until(lambda: not example_stack.has_containers_or_volumes(names[0]), DEADLINE_S, "the example's removal", 1)
    assert survivor.finish() == 0, survivor.log
    assert not example_stack.has_containers_or_volumes(names[1])


@pytest.mark.before_release
def test_kernel_can_run_a_lab_again_also_after_a_restart_and_fail_if_covers_only_the_last_pass(tmp_path):
    _, parameters, start, last = (cell.source for cell in shorten_lab(BY_HAND, "labkit.up(").cells)
    parameters += '\ncluster_name, fail_if = "job-again", "invalid"'
    loads = """
from IPython.display import clear_output
primary.sql("CREATE SEQUENCE s")
labkit.load_test(cluster, "SELECT 1 / (nextval('s') < 20)::int", vus=1, duration_s=0.5, setup="none")
for vus in (1, 2):
    writes = labkit.load_test(cluster, "insert", vus=vus, duration_s=0.5)
    clear_output()
"""
    audit = 'primary.sql("DELETE FROM labkit_inserts WHERE ctid IN (SELECT ctid FROM labkit_inserts WHERE load = %s'
    audit += ' LIMIT 3)", [writes.path.name])\nprint(labkit.audit(writes, cluster).acknowledged)'

    @contextlib.contextmanager
    def open_kernel():
        manager = KernelManager(kernel_name="python3", transport="ipc", ip=str(tmp_path / "ipc"))
        client = NotebookClient(nbformat.v4.new_notebook(), manager, allow_errors=True)

        def execute(source):
            client.nb.cells.append(cell := nbformat.v4.new_code_cell(source))
            client.execute_cell(cell, len(client.nb.cells) - 1)
            return "".join(output.get("evalue", output.get("text", "")) for output in cell.outputs)

        with client.setup_kernel(cleanup_kc=True):
            yield client.nb, execute

    with open_kernel() as (_, execute):
        assert execute(parameters) == execute(start) == ""
    with open_kernel() as (notebook, execute):
        assert execute(parameters) == execute(start) == execute(start) == execute(loads) == ""
        acknowledged = int(execute(audit))
        nbformat.write(notebook, tmp_path / "loop.ipynb")
        assert "is not valid" in execute(last)
        assert list_clusters() == set()
        assert execute(start) == execute(last) == ""

    table = labkit.collect(tmp_path)
    rates = table.query("measure == 'requests/s'")
    assert rates[["valid", "workload", "vus"]].to_numpy().tolist() == [
        [False, "script", 1],
        [True, "insert", 1],
        [True, "insert", 2],
    ]
    counts = table.query("unit == 'rows'")
    assert dict(zip(counts["measure"], counts["value"], strict=True)) == {
        "acknowledged rows": acknowledged,
        "lost rows": 3,
    }
    assert set(counts["run"]) == {rates["run"].iloc[-1]}
