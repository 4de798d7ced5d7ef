"""The conventions of all labs, and labs 3 to 5 through the papermill command. Labs 1 and 2 have their own files.

Lab 3 consists of the kit's programs, which tests/cluster/kit/test_loads_in_docker.py runs in Docker.
"""

import ast
import itertools
import os
import re
import subprocess

import nbformat
import pytest
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.compose_stacks import UNPUBLISHED, running
from fixtures.hand_ins import check_hand_in, render_on_github, split_report
from fixtures.html_exports import images_in_exports
from fixtures.optional_programs import needs
from fixtures.papermill_jobs import read_lab, remove_cluster, run_checked_job

import labkit
from labkit._internal.number_formatting import format_number
from labkit.clusters.system import local_ports
from labkit.kit.backend.discovery.backend_api import API_PARAMETERS
from labkit.labs import lab_notebooks
from labkit.labs.own_stack.example_stack import example_stack_folder

OWN_STACK, BY_HAND, *_ = lab_notebooks.list_lab_notebooks()[3:]

pytestmark = pytest.mark.timeout(HANG_DEADLINE_S + 300)


@pytest.mark.quick
@pytest.mark.parametrize("lab", lab_notebooks.list_lab_notebooks(), ids=lambda lab: lab.stem)
def test_lab_uses_every_parameter_and_no_lesson_helpers(lab):
    notebook = nbformat.read(lab, as_version=4)
    nbformat.validate(notebook)
    parameters, *cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
    assert [cell for cell in notebook.cells if "parameters" in cell.metadata.get("tags", [])] == [parameters]
    declared = {statement.targets[0].id for statement in ast.parse(parameters.source).body}
    code = ast.parse("\n".join(cell.source for cell in cells))
    used = {node.id for node in ast.walk(code) if isinstance(node, ast.Name)}
    assert "project" in declared or ("rate" if lab == BY_HAND else "provider") in declared
    if "project" in declared:  # the job reads these
        used |= {*API_PARAMETERS, "cluster_name", "move_reads", "move_reads_back", "allow_undo", "allow_quota"}
        assert max(len(cell.source.splitlines()) for cell in cells) <= 15
    assert declared <= used
    for call in (node for node in ast.walk(code) if isinstance(node, ast.Call)):
        if "provider" in declared and ast.unparse(call.func) in ("labkit.up", "labkit.down"):
            assert "provider=provider" in ast.unparse(call)
    assert not used & {"lesson", "globals"}
    assert not any(cell.outputs for cell in cells)
    assert not [cell for cell in notebook.cells if "Hint:" in cell.source and "`labkit." in cell.source]


SHORT_LAB_3 = {
    "(10, 100, 1000)": "(2, 4)",
    "vus=n, duration_s=1": "vus=n, duration_s=0.5",
    "[1, 5, 25]": "[25, 1, 25]",
    "duration_s=duration_s": "duration_s=duration_s, warmup_s=0.1",
    # Users that never pause take all the CPU. Only the searches and the sweep need them.
    'on="replicas", vus=vus': 'on="replicas", vus=vus, think_s=0.02',
    'policy="round-robin"': 'policy="round-robin", think_s=0.02',
    '"insert", vus=4': '"insert", vus=4, think_s=0.02',
    "rate=500": "rate=50",
    "100000": "1000",
}


@pytest.mark.usefixtures("lab_data")
def test_lab_3_measures_index_speedup_fault_and_added_latency(tmp_path):
    checks = """
assert searches.requests_per_s["with index"] > searches.requests_per_s["without"], searches
assert orders.table().errors.sum() == 0
assert [orders.parameters[name] for name in ("vus", "duration_s")] == [4, 1]
assert labkit.frames.faults(reads.run).what.tolist() == [f"kill {victim.name}"]
assert latency.p50_ms[25] >= 50, latency
assert list(latency.index) == [0, 1, 25]
"""
    notebook = read_lab(3, SHORT_LAB_3)
    (sweep,) = [cell for cell in notebook.cells if "by_users" in cell.source]
    sweep.metadata.tags.remove("skip-execution")  # as the lab advises; other jobs keep their runs
    try:
        executed = run_checked_job(notebook, checks, tmp_path, provider="embedded", users=20_000, vus=4, duration_s=1)
    finally:
        remove_cluster(3, "embedded")
    assert images_in_exports(executed) == 5
    report = check_hand_in(tmp_path / "out.ipynb", 5)
    assert "get-user, 4 users" in report
    if labkit.collect(tmp_path)["disturbed"].any():
        assert "Other programs" in report


KNOWN_CPU_USE = """
import collections
from labkit.kit.backend.probe import Probe
from labkit.labs.own_stack import quota_loads

def probe_cpus(primary, request, users):
    assert quota_loads._read_cpu_s(primary) > 0
    return 0.3 if request.name == "search-users" else 0.05, Probe(users, 300.0, 900, collections.Counter())

quota_loads._probe_cpus = probe_cpus
"""
"""A cell that gives lab 4 a quota of 0.1 CPU. On a busy machine, a real probe may find too little use for any."""


@needs("docker")
@pytest.mark.usefixtures("lab_data")
@pytest.mark.xdist_group("lab-4")
def test_lab_4_does_the_homework_on_the_example_stack_and_removes_it(tmp_path, monkeypatch):
    checks = """
results = pd.concat(run.table() for loads in runs.values() for run in loads)
cpu = labkit.frames.side_by_side(runs).query("metric == 'cpu_percent' and workload == 'search-users'")
cpu = cpu.set_index("node")[["before", "after"]]
assert len(results) == 4 and (results.requests_per_s > 0).all() and (results.errors == 0).all(), results
assert set(cpu.index) == {"backend", "db-primary", "db-replica-1", "db-replica-2"}, cpu
losses = pd.concat({mode: run.audits() for mode, run in kills.items()}).droplevel(1)
assert losses.acknowledged.min() > 0 == losses.lost["ANY 1"], losses
stored = job.open_runs()
assert [run.id for run in (*stored[0]["after"], *stored[1].values(), *stored[2].values())] == [
    run.id for run in (*runs["after"], *limited.values(), *kills.values())
]
"""
    project = f"lab-4-test-{os.getpid()}"  # leaves alone an example that the developer has running
    paced = {"vus=users,": "vus=users, think_s=0.2,", "vus=writers,": "vus=writers, think_s=0.02,"}
    notebook = read_lab(4, paced | {"lab-4-example": project})
    notebook.cells.insert(0, nbformat.v4.new_code_cell(KNOWN_CPU_USE, metadata={"tags": ["instructions"]}))
    monkeypatch.setenv("USERS", "2000")
    (port,) = local_ports.find_free_ports(1, 0, ["backend"])
    sizes = {"vus": 20, "duration_s": 7, "writers": 3, "write_s": 1}  # a CPU figure needs two readings of Docker
    try:
        executed = run_checked_job(notebook, checks, tmp_path, url=f"http://127.0.0.1:{port}", **sizes)
        for kind in (["ps", "--all"], ["volume", "ls"]):
            left = ["docker", *kind, "--quiet", "--filter", f"label=com.docker.compose.project={project}"]
            assert not subprocess.check_output(left)
    finally:
        down = ["docker", "compose", "--project-name", project, "down", "--volumes", "--timeout=0"]
        subprocess.run(down, cwd=example_stack_folder(), capture_output=True, check=True)
    collected = labkit.collect(tmp_path).query("notebook == 'out.ipynb'")
    with_quota = collected.query("measure == 'requests/s' and series.str.contains('with a quota')")
    assert len(with_quota) == 2, re.findall("There is no load.*", nbformat.writes(executed))
    assert with_quota["series"].str.contains("CPU each").all()
    pictures = 7
    assert images_in_exports(executed) == pictures
    assert {"get-user, before", "search-users, after", "register, promoted node, ANY 1"} <= set(collected["series"])
    assert collected.query("series == 'register, async'")[["vus", "vus_of_run"]].iloc[0].tolist() == [20, 3]
    report = check_hand_in(tmp_path / "out.ipynb", pictures)
    for text in ("| wal_level | replica |", "| max_wal_senders | 10 |", "synchronous_standby_names = 'ANY 1 (\""):
        assert text in report
    assert list_losses(report) == [(True, "promoted node"), (False, "promoted node")]
    assert not re.search(r"secret|example-db-password|your report|next cell|sslcompression|Warning:|Question", report)
    assert all(
        text in report for text in ("READ_FROM=replicas docker compose up", "pg_promote", "selected new timeline")
    )
    finding, conditions, evidence = split_report(report)
    assert "rows in the table users" in conditions
    assert re.search("[Tt]he limit (was|is)", finding)
    subjects = re.findall(r"(?m)^- <b>([\w ]+)\.</b>", finding)
    assert sorted({*subjects} - {"Disturbed"}) == [
        *("Comparison", "Latency", "Limit", "Primary", "Throughput", "With a CPU quota", "Without a replica")
    ]
    losses = r"lost [1-9][\d,]* of [\d,]+ acknowledged rows with asynchronous replication, and 0 of [\d,]+ with ANY 1"
    assert re.search(losses, render_on_github(finding).strong.text)
    assert "POST /user/register" in conditions
    assert "cores for each server" in finding
    assert f" users, after {format_number(with_quota['value'].iloc[1])}" in finding  # the chart
    assert re.search(r"\| get-user \| 0 \| (100|9\d) \|", evidence)  # the replicas' share of the table scans
    assert evidence.count("This failover was then undone") == 1
    assert len(re.findall(r"afterwards:\n--   replica\d, streaming", evidence)) == 2
    assert evidence.count("to a slot that does not exist") == 1
    assert "commits hang" not in report
    # JupyterLab hides a cell's outputs after the 50th. Each of the two experiments needs room for
    # its live chart and for three notices about a student's stack, each of which has an invisible record.
    assert max(map(count_outputs_in_jupyterlab, executed.cells)) <= 50 - 2 * (1 + 3 * 2)
    assert "With the replicas disconnected" in finding
    # They "waited" if the response to an earlier commit arrives late, as on a busy machine.
    assert re.search(r"Asynchronous commits went on, and synchronous commits (stopped|waited)\.", finding)
    rates = collected.query("measure == 'requests/s'").set_index("series")["value"].map(format_number)
    for query in ("get-user", "search-users"):
        before, after = rates[f"{query}, before"], rates[f"{query}, after"]
        assert f"from {before} to {after} per second for {query}" in finding
        assert f"{query}, after {after}" in finding  # the chart's alternative text
        assert f"| per second | {before} | {after} |" in evidence
    prose = " ".join(paragraph.text for paragraph in render_on_github(report)("p"))  # without the list of warnings
    assert sum(any(map(str.isalpha, word)) for word in prose.split()) <= 300


def count_outputs_in_jupyterlab(cell):
    """Count a cell's outputs, with the invisible ones. JupyterLab merges adjacent outputs of the same stream."""
    streams = [output.get("name") for output in cell.get("outputs", [])]
    return sum(name is None or name != previous for previous, name in itertools.pairwise([None, *streams]))


def list_losses(report):
    """Return, for each experiment in lab 4's hand-in, whether it lost rows, and the audited node's role."""
    found = re.findall(r"([\d,]+) of \S+ acknowledged rows \w+ lost on the (\w+ \w+)", report)
    return [(lost != "0", role) for lost, role in found]


@pytest.mark.before_release
@needs("docker")
@pytest.mark.usefixtures("lab_data")
@pytest.mark.xdist_group("lab-4")
def test_lab_4_deletes_nothing_without_consent_and_refuses_a_second_kill(tmp_path):
    notebook = nbformat.read(OWN_STACK, as_version=4)
    notebook.cells = [cell for cell in notebook.cells if "labkit.plots.side_by_side(" not in cell.source]  # saves time
    (kill,) = (cell.source for cell in notebook.cells if "job.prepare_kill(" in cell.source)
    blocked_promotion = f"""
import pytest
stack.replicas()[0].sql("SELECT pg_wal_replay_pause()")
with pytest.raises(labkit.ClusterError, match="pg_wal_replay_resume"):
    exec({kill!r})
stack.replicas()[0].sql("SELECT pg_wal_replay_resume()")

def read_modes():
    return stack.replication_setup().loc[["synchronous_standby_names", "synchronous_commit"]].to_dict()

original_modes, real_load = read_modes(), write_and_kill

def write_and_kill(primary, replicas, label):
    if "ANY 1" in label:
        raise KeyboardInterrupt
    return real_load(primary, replicas, label)

with pytest.raises(KeyboardInterrupt):
    exec({kill!r})
assert read_modes() == original_modes
first_kill, write_and_kill = kills["async"].id, real_load
"""
    before_kills = nbformat.v4.new_code_cell(blocked_promotion, metadata={"tags": ["instructions"]})
    notebook.cells.insert([cell.source for cell in notebook.cells].index(kill), before_kills)
    checks = f"""
assert kills["async"].id == first_kill
survivor = stack.primary()
assert [node._read_undo_time() for node in stack.nodes] == [0, 0, 0]
stack = labkit.compose(project)
with pytest.raises(labkit.ClusterError, match="undo_failover"):
    job.prepare_stack(stack)
finished = [run.id for run in kills.values()]
exec({kill!r})
assert stack.primary().name == survivor.name
assert [run.id for run in kills.values()] == [run.id for run in job.open_runs()[2].values()] == finished
"""
    with running(UNPUBLISHED, tmp_path / "stack", backend=True) as project:
        own = {"project": project.name, "check_reads": False, "move_reads_back": f"echo >>{tmp_path}/moves"}
        run_checked_job(notebook, checks, tmp_path, move_reads=":", vus=2, duration_s=3, writers=2, write_s=1, **own)
    report = check_hand_in(tmp_path / "out.ipynb", 4)
    assert "its rows came back" in report
    assert "Warning: the wrong nodes served" in report
    assert (tmp_path / "moves").read_text().count("\n") == 5  # the discovery, the first load, and three kills
    assert list_losses(report) == [(True, "freshest replica"), (False, "promoted node")]


@pytest.mark.usefixtures("lab_data")
@pytest.mark.xdist_group("lab-5")
def test_lab_5_builds_a_replica_repairs_a_conflict_and_recovers_a_table(tmp_path):
    checks = """
assert retained.max() > 10_000, retained
assert notes.to_dict("records") == [{"author": "pg1", "notes": notes.last_id[0], "last_id": notes.last_id[0]}], notes
assert notes.last_id[0] > conflicting_id
assert recovered == 7
"""
    try:
        executed = run_checked_job(nbformat.read(BY_HAND, as_version=4), checks, tmp_path, duration_s=2, orders=7)
    finally:
        labkit.down("lab-by-hand", purge=True)
    assert images_in_exports(executed) == 2
    report = check_hand_in(tmp_path / "out.ipynb", 2)
    commands = ("wal_level = ", " -R -C -S pg2", "CREATE PUBLICATION", "CREATE SUBSCRIPTION", "pg_dump -d")
    for text in ("7 of 7 orders are back", *commands):
        assert text in report
    assert not re.search(r"password=\w", (tmp_path / "out.ipynb").read_text())
