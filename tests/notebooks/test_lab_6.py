"""Lab 6 as a papermill job: on the example, and on a project whose database it must leave alone."""

import dataclasses
import os
import re
import subprocess

import pytest
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.compose_stacks import UNPUBLISHED, running
from fixtures.hand_ins import check_hand_in, render_on_github, split_report
from fixtures.lab_sessions import open_lab
from fixtures.optional_programs import needs
from fixtures.papermill_jobs import read_lab, run_with_papermill
from nbclient.exceptions import CellExecutionError

import labkit
from labkit.clusters.system import local_ports
from labkit.labs.hand_in.outdated import describe_outdated_cells
from labkit.labs.lab_parameters import IndexLab
from labkit.labs.own_stack.example_stack import example_stack_folder

pytestmark = pytest.mark.timeout(HANG_DEADLINE_S + 300)


def read_small_lab(user_counts):
    """Return the lab with other numbers of users, which papermill's option -p cannot pass."""
    return read_lab(6, {"[1, 10, 100, 1000]": str(user_counts)})


def run_in_this_process(notebook, **parameters):
    """Execute a lab's cells except for its chart, and return its variables. This saves the start of a kernel."""
    defaults, *cells = (cell.source for cell in notebook.cells if cell.cell_type == "code")
    exec(defaults, variables := {})
    variables |= parameters
    for cell in cells:
        if "labkit.plots." not in cell:
            exec(cell, variables)
    return variables


@pytest.mark.quick
def test_lab_has_at_most_40_lines():
    _, *cells = (cell.source for cell in read_lab(6).cells if cell.cell_type == "code")
    assert sum(bool(line.strip()) for cell in cells for line in cell.splitlines()) <= 40


@pytest.mark.quick
@pytest.mark.parametrize(
    ("values", "refused"),
    [
        ({"project": "mine"}, ["create_index", "drop_index"]),
        ({"user_counts": 10, "plan_values": "['a']"}, ["user_counts", "plan_values"]),
        *(({"user_counts": counts}, ["user_counts"]) for counts in ([], [0], [1, 1], [1.5])),
    ],
)
def test_parameters_are_refused_before_the_lab_starts(values, refused):
    with pytest.raises(labkit.BadInput) as raised:
        IndexLab.check_variables(values)
    assert [problem.partition(":")[0] for problem in raised.value.problems] == refused


@pytest.mark.before_release
@needs("docker")
@pytest.mark.usefixtures("lab_data")
def test_timeouts_on_the_example_are_a_result_that_spoils_no_later_load(tmp_path, monkeypatch):
    checks = """
assert job.parameters["fail_if"] == "invalid"
timeouts = results["timed out"]
assert timeouts["no index", 300] > 0 == timeouts["no index", 1] == timeouts["index", 1], results
# A session that kept its generic plan would walk the index, and be only about twice as fast.
assert 4 * results["p50, ms"]["index", 1] < results["p50, ms"]["no index", 1] < 500, results
"""
    project, (port,) = f"lab-6-test-{os.getpid()}", local_ports.find_free_ports(1, 0, ["backend"])
    monkeypatch.setenv("USERS", "300000")
    sizes = {"url": f"http://127.0.0.1:{port}", "duration_s": 2, "timeout_s": 1}
    try:  # The single user follows the abandoned requests of the 300.
        executed = run_with_papermill(read_small_lab([300, 1]), checks, tmp_path, cluster_name=project, **sizes)
        left = ["docker", "ps", "--all", "--quiet", "--filter", f"label=com.docker.compose.project={project}"]
        assert not subprocess.check_output(left)
    finally:
        down = ["docker", "compose", "--project-name", project, "down", "--volumes", "--timeout=0"]
        subprocess.run(down, cwd=example_stack_folder(), capture_output=True, check=True)
    assert describe_outdated_cells(executed.cells) == ""
    report = check_hand_in(tmp_path / "out.ipynb", 1)
    finding, _, evidence = split_report(report)
    answer = render_on_github(finding).strong.text
    figures = re.fullmatch(r".* (\S+) times as many requests: (\S+) per second instead of (\S+), with 1 user\.", answer)
    ratio, with_index, without = (float(figure.replace(",", "")) for figure in figures.groups())
    assert ratio == pytest.approx(with_index / without, rel=0.06)
    assert re.search(
        r"[Ww]ithout (and with )?the index, .* failed with 300 users: requests timed out after 1 s", finding
    )
    assert not re.search(r"\. (no )?index, \d", finding)  # Each warning begins a sentence.
    assert not re.search("(?i)not valid|invalid", report)
    page = render_on_github(evidence)
    index_table, table = page("table")
    assert "users_names" in index_table.get_text()
    assert len(table.tbody("tr")) == 4
    assert not re.search(r"\d{3}\.\d", table.get_text(" "))  # Such decimals make the table wider than a phone.
    statement, before, index, after = (block.text for block in page("pre"))
    assert "WHERE first_name ^@ $1 AND second_name ^@ $2" in statement
    assert index.startswith("CREATE INDEX users_names")
    assert all(plan.startswith("-- $1 = '") for plan in (before, after))
    assert "Seq Scan on users" in before
    assert "users_names" in after


@needs("docker")
@pytest.mark.usefixtures("lab_data")
def test_project_without_replicas_changes_only_by_the_given_statements_and_can_be_measured_twice(tmp_path):
    layout = dataclasses.replace(UNPUBLISHED, replicas=(), application_names={}, rows=20_000)
    statements = {
        "create_index": 'CREATE INDEX mine ON "user" (first_name text_pattern_ops, second_name text_pattern_ops)',
        "drop_index": "DROP INDEX IF EXISTS mine",
    }
    checks = """
import re
assert "mine" not in plans["no index"], plans
assert re.match(r"-- \\$1 = '\\w+%', \\$2 = '\\w+%'", plans["index"]), plans
"""

    def search_with_like(_services):
        code = (file := tmp_path / "stack" / "app.py").read_text().replace("^@", "LIKE")
        file.write_text(re.sub(r"(query_params\[\S+\])", r'\1 + "%"', code))

    with running(layout, tmp_path / "stack", backend=True, edit=search_with_like) as project:

        def read_state():
            dump = project.compose("exec", "-T", layout.primary, "pg_dumpall", "--username", layout.user)
            analyzed = project.psql(layout.primary, "SELECT sum(analyze_count) FROM pg_stat_user_tables")
            settings = project.psql(layout.primary, "SELECT name, setting FROM pg_file_settings")
            lines = "\n".join([dump, analyzed, settings]).splitlines()
            return {line for line in lines if not line.startswith(("--", "\\"))}  # \restrict has a random key

        project.psql(layout.primary, 'CREATE INDEX users_names ON "user" (city)')  # the name of the example's index
        original = read_state()
        parameters = {"project": project.name, "duration_s": 0.5, **statements}
        exec(checks, run_in_this_process(read_small_lab([1]), **parameters))
        (change,) = read_state() ^ original
        assert change.startswith("CREATE INDEX mine ON ")
        run_with_papermill(read_small_lab([1]), checks, tmp_path, **parameters)
        assert read_state() ^ original == {change}
    check_hand_in(tmp_path / "out.ipynb", 1)


@pytest.mark.before_release
@needs("docker")
@pytest.mark.usefixtures("lab_data")
def test_stopped_lab_gives_the_dropped_index_and_an_unused_one_gets_no_ratio(tmp_path):
    layout = dataclasses.replace(UNPUBLISHED, replicas=(), application_names={}, rows=20_000)
    parameters = {
        "create_index": 'CREATE INDEX mine ON "user" (upper(city))',
        "drop_index": "DROP INDEX IF EXISTS mine",
        "user_counts": [2],
        "duration_s": 1,
    }
    definitions = "SELECT indexdef FROM pg_indexes WHERE indexname = 'mine'"
    with (
        running(layout, tmp_path / "stack", backend=True) as project,
        open_lab(6, tmp_path, sends_ids=True, interactive=True, project=project.name, **parameters) as lab,
    ):
        project.psql(layout.primary, 'CREATE INDEX mine ON "user" (city)')
        original = project.psql(layout.primary, definitions)
        lab.run_range(stop='measure("no index")')
        assert not project.psql(layout.primary, definitions)
        with pytest.raises(CellExecutionError):
            lab.add("raise KeyboardInterrupt")
        project.psql(layout.primary, re.search("CREATE INDEX .*", lab.read_text("raise KeyboardInterrupt"))[0])
        assert project.psql(layout.primary, definitions) == original

        lab.run_range(first="job.drop_index(")
        assert "did not use the index `mine`" in lab.read_text("job.check_index_use(")
        finding = lab.read_text("job.show_finding(")
        assert "The search did not use the index" in finding
        assert "per second" not in finding
        scans = project.psql(layout.primary, "SELECT idx_scan FROM pg_stat_user_indexes WHERE indexrelname = 'mine'")
        assert scans == "0"
