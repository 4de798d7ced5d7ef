"""The labs through the papermill command, on embedded servers and in Docker.

Lab 3 consists of the kit's programs, which tests/cluster/kit/test_loads_on_each_provider.py runs in Docker.
"""

import ast
import itertools
import os
import re
import subprocess
import sys

import nbformat
import pytest
from fixtures import cheap_logins
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.compose_stacks import UNPUBLISHED, running
from fixtures.hand_ins import check_hand_in, render_on_github
from fixtures.html_exports import images_in_exports
from fixtures.kernel_sockets import list_papermill_arguments
from fixtures.optional_programs import needs
from releases import saving

import labkit
from labkit._internal.number_formatting import format_number, format_relative_change
from labkit.clusters.system import local_ports
from labkit.course import outline
from labkit.course.hand_in.outdated import describe_outdated_cells
from labkit.course.own_stack.discovery.backend_api import API_PARAMETERS

READ_REPLICAS, FAILOVER, OWN_EXPERIMENT, OWN_STACK, BY_HAND = outline.list_lab_notebooks()

pytestmark = pytest.mark.timeout(HANG_DEADLINE_S + 300)


def run_with_papermill(notebook, checks, folder, **parameters):
    """Run a notebook with cheap logins and an extra cell of assertions, and return the executed notebook."""
    given, executed = folder / "in.ipynb", folder / "out.ipynb"
    first, last = (
        nbformat.v4.new_code_cell(code, metadata={"tags": ["instructions"]})
        for code in (cheap_logins.build_prelude(), checks)
    )
    notebook.cells = [first, *notebook.cells, last]
    nbformat.write(notebook, given)
    parameters |= {"fail_if": "invalid"}
    options = [str(word) for pair in parameters.items() for word in ("-p", *pair)]
    command = [sys.executable, *list_papermill_arguments(), given, executed, "--no-progress-bar", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr[-4000:]
    results = labkit.collect(folder).query("notebook == 'out.ipynb'")
    assert results["valid"].all(), results["problem"]
    assert saving.find_parquet_errors({"collect": results}) == {}
    assert not results.query("measure == 'requests/s'").duplicated("series").any(), results["series"]
    notebook = nbformat.read(executed, as_version=4)
    assert describe_outdated_cells(notebook.cells) == ""
    assert "out of date" not in nbformat.writes(notebook)
    return notebook


@pytest.fixture
def execute(lab_data, provider, tmp_path):
    """Return a function that runs a lab with an extra cell of assertions and returns the number of figures."""
    del lab_data
    names = []

    def run(lab, checks, **parameters):
        notebook = nbformat.read(lab, as_version=4)
        names.append(re.search(r'cluster_name = "([\w-]+)"', "".join(cell.source for cell in notebook.cells))[1])
        notebook = run_with_papermill(notebook, checks, tmp_path, provider=provider, **parameters)
        # The HTML exports depend on neither the provider nor the mode. Lab 1's are slow, so `make test` skips them.
        if provider != ("docker" if lab == READ_REPLICAS else "embedded") or parameters.get("mode") == "async":
            return sum("image/png" in out.get("data", {}) for cell in notebook.cells for out in cell.get("outputs", []))
        return images_in_exports(notebook)

    yield run
    for name in names:
        labkit.down(name, provider=provider, purge=True)


@pytest.mark.quick
@pytest.mark.parametrize("lab", outline.list_lab_notebooks(), ids=lambda lab: lab.stem)
def test_lab_uses_every_parameter_and_no_lesson_helpers(lab):
    notebook = nbformat.read(lab, as_version=4)
    nbformat.validate(notebook)
    parameters, *cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
    assert [cell for cell in notebook.cells if "parameters" in cell.metadata.get("tags", [])] == [parameters]
    declared = {statement.targets[0].id for statement in ast.parse(parameters.source).body}
    code = ast.parse("\n".join(cell.source for cell in cells))
    used = {node.id for node in ast.walk(code) if isinstance(node, ast.Name)}
    assert {OWN_STACK: "project", BY_HAND: "rate"}.get(lab, "provider") in declared
    if lab == OWN_STACK:  # `lab.find_backend` reads these from globals()
        used = used - {"globals"} | {*API_PARAMETERS, "move_reads", "move_reads_back"}
        used |= {"check_reads", "allow_overload", "allow_quota"}
        assert max(len(cell.source.splitlines()) for cell in cells) <= 15
    assert declared <= used
    for call in (node for node in ast.walk(code) if isinstance(node, ast.Call)):
        if "provider" in declared and ast.unparse(call.func) in ("labkit.up", "labkit.down"):
            assert "provider=provider" in ast.unparse(call)
    assert not used & {"lesson", "globals"}
    assert not any(cell.outputs for cell in cells)
    assert not [cell for cell in notebook.cells if "Hint:" in cell.source and "`labkit." in cell.source]


@pytest.mark.parametrize(
    "provider",
    [
        pytest.param("embedded", marks=pytest.mark.quick),
        pytest.param("docker", marks=needs("docker")),
    ],
)
@pytest.mark.xdist_group("lab-1")
def test_lab_1_moves_the_load_to_the_replicas(execute, provider, tmp_path):
    duration_s = 8 if provider == "docker" else 3  # a CPU figure needs two readings, and a busy Docker sends few
    checks = f"""
results = pd.concat(run.table() for run in runs.values())
assert len(results) == 4 and (results.requests_per_s > 0).all() and (results.errors == 0).all(), results
recorded = runs["get-user"].parameters
assert [recorded[name] for name in ("users", "vus", "duration_s")] == [5000, 20, {duration_s}]
for run in runs.values():
    cpu = labkit.frames.side_by_side(run).query("metric == 'cpu_percent'").set_index("node")
    assert cpu["primary only"].idxmax() == cpu["replicas"].idxmin() == "pg1", cpu
assert original.loc["get-user", "change, %"].round(1) == -6.6
assert len(comparisons) == (3 if sys.platform == "linux" or provider == "docker" else 2)
"""
    figures = execute(READ_REPLICAS, checks, users=5000, vus=20, connections=4, duration_s=duration_s, turns_s=1)
    plain, collected = labkit.collect(tmp_path), labkit.collect(tmp_path, resources=True)
    assert set(plain["measure"].dropna()) == {"requests/s", "p50, ms", "p99, ms"}
    assert len(collected.query("node == '' and measure != 'errors'")) == len(plain)
    values = collected.pivot(index="series", columns="measure", values="value")
    alone, moved = values.loc["get-user, primary only, pg1"], values.loc["get-user, replicas, pg1"]
    assert (alone["connections"], moved["connections"]) == (4, 0)
    assert alone["CPU, % of a core"] > moved["CPU, % of a core"]
    assert values.loc["get-user, replicas", "errors"] == 0
    assert figures == (7 if plain["series"].str.contains("CPU each").any() else 6)
    finding, conditions, evidence = split_report(check_hand_in(tmp_path / "out.ipynb", figures))
    assert all(fact in conditions for fact in ("| 5,000 |", "| 20 |", provider, "PostgreSQL 1", labkit.__version__))
    assert not re.search(r"\btargets?\b|called slight", conditions + evidence)
    for workload in ("get-user", "search-users"):
        before, after = (values.loc[f"{workload}, {arm}", "requests/s"] for arm in ("primary only", "replicas"))
        change = format_relative_change(after / before - 1)
        assert f"{workload}, replicas {format_number(after)}" in finding
        assert re.search(rf"{workload}, primary only (over )?[\d.]+ % busy", finding)  # the bars' alternative text
        assert values.loc[f"{workload}, one user", "p50, ms"] > 0
        assert f"| per second | {format_number(before)} | {format_number(after)} | {change}" in evidence


def split_report(report):
    """Return a hand-in's finding, its table of conditions and the rest, and check that they come in this order."""
    _, finding, conditions, evidence = report.replace("\xa0", " ").split("\n## ", 3)
    assert (finding.splitlines()[0], conditions.splitlines()[0]) == ("Finding", "What ran")
    assert not re.search(r"\bnan\b|\{'|^\| 0 \||Double-click|Prediction", report, re.MULTILINE)
    return finding, conditions, evidence


@pytest.mark.parametrize(
    ("mode", "loses", "provider"),
    [
        pytest.param("ANY 1", False, "embedded", marks=pytest.mark.quick),
        ("async", True, "embedded"),
        pytest.param("ANY 1", False, "docker", marks=[needs("docker"), pytest.mark.before_release]),
    ],
)
def test_lab_2_loses_acknowledged_rows_only_without_a_quorum(execute, tmp_path, monkeypatch, mode, loses, provider):
    checks = f"assert audit.acknowledged > 0 and (audit.lost > 0) == {loses}, audit"
    checks += "\nassert writes.run.parameters['vus'] == 3"
    checks += "\nassert positions.received_bytes[replicas[0].name] < positions.received_bytes.max(), positions"
    checks += "\nassert list(labkit.frames.faults(writes.run).what) == ['disconnect pg2', 'disconnect pg3', 'kill pg1']"
    other_mode = "FIRST 1" if mode == "async" else "async"
    checks += f"""
from labkit.course import kill_finding
described = job.describe_kill(writes.run, {other_mode!r})
assert sum("Without a replica" in sentence for sentence in described) == 1, described
assert described == job.describe_kill(writes.run, mode)
cited = kill_finding.cite_other_mode(cluster_name, {other_mode!r})
assert f"{{audit.lost:,}} of {{audit.acknowledged:,}} acknowledged rows" in cited, cited
assert list(labkit.frames.faults(control_kill.run).what) == list(labkit.frames.faults(writes.run).what)
assert control_kill.run.parameters["vus"] == 3
assert control_kill.run.path.name < writes.run.path.name
"""
    if (mode, provider) == ("async", "embedded"):
        monkeypatch.setenv("MPLBACKEND", "Agg")  # as in many batch jobs
    assert execute(FAILOVER, checks, mode=mode, vus=3, duration_s=1, lag_s=1) == 1
    (lost,) = labkit.collect(tmp_path).query("measure == 'lost rows'").itertuples()
    assert (lost.value > 0, lost.mode, lost.series) == (loses, mode, "insert, promoted node")
    finding, conditions, evidence = split_report(check_hand_in(tmp_path / "out.ipynb", 1))
    assert lost.control
    assert labkit.collect(tmp_path)["run"].nunique() == 1
    page = render_on_github(finding)
    by_hand, control = ([cell.text for cell in row("td")] for row in page.tbody("tr"))
    quorum, asynchronous = (control, by_hand) if loses else (by_hand, control)
    assert by_hand[3] == f"{lost.value:,.0f}"
    assert quorum[1].startswith("ANY 1 (")
    assert quorum[3:] == ["0", "stopped"]
    assert "0" not in (quorum[2], asynchronous[3])
    assert asynchronous[4] == "went on"
    assert re.findall(r"([\d,]+) of ([\d,]+)", page.strong.text) == [(row[3], row[2]) for row in (by_hand, control)]
    assert "disconnected" in page.strong.text
    assert "separate run" not in finding
    assert ("commits went on" if mode == "async" else "commits stopped") in finding
    assert mode in conditions
    standby_names = "" if mode == "async" else f"{mode} (pg1, pg2, pg3)"
    assert f"SET synchronous_standby_names = '{standby_names}';" in evidence
    assert "SELECT pg_promote();" in evidence
    assert "password" not in evidence


@pytest.mark.parametrize("provider", ["embedded"])
def test_lab_3_measures_index_speedup_fault_and_added_latency(execute, tmp_path):
    checks = """
assert searches.requests_per_s["with index"] > searches.requests_per_s["without"], searches
assert orders.table().errors.sum() == 0
assert [orders.parameters[name] for name in ("vus", "duration_s")] == [4, 1]
assert labkit.frames.faults(reads.run).what.tolist() == [f"kill {victim.name}"]
assert latency.p50_ms[25] >= 50, latency
"""
    assert execute(OWN_EXPERIMENT, checks, users=50_000, vus=4, duration_s=1) == 4
    report = check_hand_in(tmp_path / "out.ipynb", 4)
    assert "has not yet flushed" in report
    if labkit.collect(tmp_path)["disturbed"].any():
        assert "Other programs" in report


@needs("docker")
@pytest.mark.usefixtures("lab_data")
@pytest.mark.xdist_group("lab-4")
def test_lab_4_does_the_homework_on_the_example_stack_and_removes_it(tmp_path, monkeypatch):
    checks = """
results = pd.concat(run.table() for run in reads.runs.values())
cpu = labkit.frames.side_by_side(reads.get_first_pair("search-users")).query("metric == 'cpu_percent'")
cpu = cpu.set_index("node")[["before", "after"]]
assert len(results) == 4 and (results.requests_per_s > 0).all() and (results.errors == 0).all(), results
assert set(cpu.index) == {"backend", "db-primary", "db-replica-1", "db-replica-2"}, cpu
assert scans["before"].idxmax() == scans["after"].idxmin() == "db-primary", scans
assert cpu.drop("backend").iloc[:, 0].idxmax() == cpu.drop("backend").iloc[:, 1].idxmin() == "db-primary", cpu
assert audit.passed and audit.acknowledged > 0 and audit.lost == 0, audit
"""
    project, notebook = f"lab-4-test-{os.getpid()}", nbformat.read(OWN_STACK, as_version=4)
    for cell in notebook.cells:  # leave alone an example that the developer has running
        cell.source = cell.source.replace("lab-4-example", project)
        if "lab.find_backend(" in cell.source:  # the search must cost enough CPU for a quota, on a busy machine too
            cell.source += "\nstack.primary().sql('DROP INDEX users_names');"
    monkeypatch.setenv("USERS", "7000")
    (port,) = local_ports.find_free_ports(1, 0, ["backend"])
    sizes = {"vus": 20, "duration_s": 7, "writers": 3, "write_s": 1}  # a CPU figure needs two readings of Docker
    try:
        executed = run_with_papermill(notebook, checks, tmp_path, url=f"http://127.0.0.1:{port}", **sizes)
        for kind in (["ps", "--all"], ["volume", "ls"]):
            left = ["docker", *kind, "--quiet", "--filter", f"label=com.docker.compose.project={project}"]
            assert not subprocess.check_output(left)
    finally:
        down = ["docker", "compose", "--project-name", project, "down", "--volumes", "--timeout=0"]
        subprocess.run(down, cwd=labkit.example_stack_folder(), capture_output=True, check=True)
    collected = labkit.collect(tmp_path).query("notebook == 'out.ipynb'")
    with_quota = collected.query("measure == 'requests/s' and series.str.contains('with a quota')")
    assert len(with_quota) == 2, re.findall("There is no load.*", nbformat.writes(executed))
    assert with_quota["series"].str.contains("CPU each").all()
    pictures = 7
    assert images_in_exports(executed) == pictures + 1  # the hand-in omits the bars of the first loads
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
    assert sorted(subjects) == ["Limit", "Lost rows", "Primary", "Quota", "Reads"]
    assert "With a quota of" in finding
    assert f" users, after {format_number(with_quota['value'].iloc[1])}" in finding  # the chart
    assert evidence.count("the lab undid this failover") == 1
    assert evidence.count("to a slot that does not exist") == 1
    assert "commits hang" not in report
    # JupyterLab hides a cell's outputs after the 50th. Each of the two experiments needs room for
    # its live chart and for three notices about a student's stack, each of which has an invisible record.
    assert max(map(count_outputs_in_jupyterlab, executed.cells)) <= 50 - 2 * (1 + 3 * 2)
    assert "With all replicas disconnected" in finding
    assert "asynchronous commits went on, and synchronous commits stopped" in finding
    rates = collected.query("measure == 'requests/s'").set_index("series")["value"].map(format_number)
    for query in ("get-user", "search-users"):
        before, after = rates[f"{query}, before"], rates[f"{query}, after"]
        assert f"{query} went from {before} to {after} requests/s" in finding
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
    notebook.cells = [cell for cell in notebook.cells if "side_by_side(reads" not in cell.source]  # saves time
    (kill,) = (cell.source for cell in notebook.cells if "labkit.audit(" in cell.source)
    blocked_promotion = f"""
import pytest
stack.replicas()[0].sql("SELECT pg_wal_replay_pause()")
with pytest.raises(labkit.ClusterError, match="pg_wal_replay_resume"):
    exec({kill!r})
stack.replicas()[0].sql("SELECT pg_wal_replay_resume()")

def read_modes():
    return stack.replication_setup().loc[["synchronous_standby_names", "synchronous_commit"]].to_dict()

original_modes = read_modes()
with pytest.raises(KeyboardInterrupt), lab.prepare_kill(stack, "ANY 1"):
    stack.synchronous("ANY", 1)
    raise KeyboardInterrupt
assert read_modes() == original_modes

with lab.prepare_kill(stack, "async") as plan:  # as if the second experiment had then failed
    run_experiment(plan)
first_kill = lab.open_run("async").id
"""
    before_kills = nbformat.v4.new_code_cell(blocked_promotion, metadata={"tags": ["instructions"]})
    notebook.cells.insert([cell.source for cell in notebook.cells].index(kill), before_kills)
    checks = f"""
assert lab.open_run("async").id == first_kill
survivor = stack.primary()
assert [node._read_undo_time() for node in stack.nodes] == [0, 0, 0]
stack = labkit.compose(project)
with pytest.raises(labkit.ClusterError, match="undo_failover"):
    lab.check_stack(stack)
exec({kill!r})
assert stack.primary().name == survivor.name
assert labkit.StackLab(project, url, mode, allow_undo=False, example="").tabulate_losses().equals(losses)
"""
    with running(UNPUBLISHED, tmp_path / "stack", backend=True) as project:
        own = {"project": project.name, "check_reads": False, "move_reads_back": f"echo >>{tmp_path}/moves"}
        run_with_papermill(notebook, checks, tmp_path, move_reads=":", vus=2, duration_s=3, writers=2, write_s=1, **own)
    report = check_hand_in(tmp_path / "out.ipynb", 4)
    assert "its rows came back" in report
    assert "Warning: the wrong nodes served" in report
    assert (tmp_path / "moves").read_text().count("\n") == 5  # the discovery, the first load, and three experiments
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
        executed = run_with_papermill(nbformat.read(BY_HAND, as_version=4), checks, tmp_path, duration_s=2, orders=7)
    finally:
        labkit.down("lab-by-hand", purge=True)
    assert images_in_exports(executed) == 2
    report = check_hand_in(tmp_path / "out.ipynb", 2)
    commands = ("wal_level = ", " -R -C -S pg2", "CREATE PUBLICATION", "CREATE SUBSCRIPTION", "pg_dump -d")
    for text in ("7 of 7 orders are back", *commands):
        assert text in report
    assert not re.search(r"password=\w", (tmp_path / "out.ipynb").read_text())
