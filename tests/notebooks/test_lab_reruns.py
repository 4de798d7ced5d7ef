"""Students rerun single cells. The finding and the hand-in name the cells that are then out of date, and no others.

Each row of a table continues from the previous one. It has what the student does, and the cells that must be named.
"""

import re
import sys

import nbformat
import pytest
from fixtures.hand_ins import run_hand_in
from fixtures.homework import SHORT_LAB_2
from fixtures.lab_sessions import open_lab
from fixtures.papermill_jobs import edit_code
from nbclient.exceptions import CellExecutionError

import labkit
from labkit.labs.hand_in.outdated import describe_outdated_cells

pytestmark = [pytest.mark.timeout(900), pytest.mark.usefixtures("lab_data")]

PARAMETERS, START, WARNINGS = "cluster_name =", "start_lab", "show_warnings"

LOADS, WAITS, QUOTA, COMPARISON = "runs = {}", "alone =", "cluster.cpu_quota(", "show_comparison"
CHART, CORES = "metrics = [", "cpu_shares(comparisons)"
AFTER_LOADS = [CHART, WAITS, QUOTA, CORES, WARNINGS, COMPARISON]
OWN_LOAD = 'vus = 3\nmine = labkit.load_test(cluster, "get-user", on=targets, vus=vus, duration_s=0.5)\nmine.table()'
LAB_1 = [
    ("all cells", lambda lab: lab.run_range(), []),
    ("unchanged parameters and a chart", lambda lab: lab.run(PARAMETERS, CHART), []),
    ("a parameter without effect", lambda lab: lab.edit("users = 1000", 'fail_if = "never"\nusers = 1000'), []),
    ("a memory limit", lambda lab: lab.set(node_memory="1g"), [PARAMETERS, START, LOADS, WAITS, QUOTA]),
    ("the limit set back", lambda lab: lab.set(node_memory=""), []),
    ("searches that find nobody", lambda lab: lab.set(hit_ratio=0), [PARAMETERS, START, LOADS, QUOTA, WAITS]),
    ("the searches set back", lambda lab: lab.set(hit_ratio=1), []),
    ("other users, not yet measured", lambda lab: lab.set(vus=5), [PARAMETERS, START, LOADS, QUOTA]),
    ("the loads with those users", lambda lab: lab.run(LOADS), [PARAMETERS, START, LOADS, QUOTA]),
    ("the parameter set back", lambda lab: lab.set(vus=2), [PARAMETERS, START, LOADS, QUOTA]),
    ("the loads with the first users", lambda lab: lab.run(LOADS), AFTER_LOADS),
    ("some of the named cells", lambda lab: lab.run(WAITS, QUOTA, WARNINGS), [CHART, CORES]),
    ("the remaining cells", lambda lab: lab.run(CHART, CORES), []),
    ("an additional load", lambda lab: lab.add(OWN_LOAD), []),
    ("the lab's suggestion", lambda lab: lab.add('runs["get-user"].report()'), []),
    ("no quota", lambda lab: (lab.set(quota_cpus=0), lab.run(START, QUOTA, WARNINGS)), [CORES]),
    ("the length of the skipped test", lambda lab: (lab.run(CORES), lab.set(turns_s=9)), []),
    ("the lab's variable reused", lambda lab: (lab.add('runs = {"get-user": mine}'), lab.run(CHART)), [CHART]),
    (
        "a table of another size",
        lambda lab: (lab.add("labkit.seed(cluster, users=500)"), lab.run(LOADS)),
        [PARAMETERS, START, "labkit.seed(", LOADS, WAITS],
    ),
]

MODE, KILL = "display(set_mode", "writes = write_and_kill"
POSITIONS = "positions = job.query_replicas(replicas"
AUDIT, FINDING, HISTOGRAM = "labkit.audit(writes", "show_failover", "ax.hist("
TABLE, CONTROL, CLUSTER = "both = ", "plan_control", "show_conditions"
COUNTS, COST = "audits = ", "show_cost"
FRESHEST, STALE = "new, other = freshest, stale", "new, other = stale, freshest"
AFTER_POSITIONS = [TABLE, "pg_promote", "first_write =", "primary_conninfo", "first_write.result"]
OWN_WRITES = """mine = labkit.load_test(cluster, "insert", vus=1, duration_s=0.5, label="mine")
display(mine.table(), mine.plot("latency"))"""
LAB_2 = [
    ("all cells", lambda lab: lab.run_range(), []),
    ("unchanged parameters, a chart and the audit", lambda lab: lab.run(PARAMETERS, HISTOGRAM, TABLE, AUDIT), []),
    ("the lab's suggestion", lambda lab: lab.add("cluster.rejoin(old)\nassert old in cluster.replicas()"), []),
    ("a load, a table and a chart of one's own", lambda lab: lab.add(OWN_WRITES), []),
    ("another lag", lambda lab: lab.set(lag_s=0.7), [PARAMETERS, CLUSTER, KILL]),
    ("the lag set back", lambda lab: lab.set(lag_s=0.5), []),
    ("another mode", lambda lab: lab.set(mode="ANY 1"), [PARAMETERS, CONTROL, CLUSTER, MODE, KILL]),
]
LAB_2_IN_OTHER_MODE = [
    ("a new cluster", lambda lab: lab.run(START, CONTROL, CLUSTER), [CONTROL, CLUSTER, MODE, KILL]),
    (
        "a new kill",
        lambda lab: lab.run_range(MODE, stop=POSITIONS),
        [POSITIONS, *AFTER_POSITIONS, AUDIT, COUNTS, WARNINGS, FINDING],
    ),
    ("a new failover", lambda lab: lab.run_range(POSITIONS, stop=AUDIT), [AUDIT, COUNTS, WARNINGS, FINDING]),
    ("the named cells", lambda lab: lab.run(AUDIT, COUNTS, WARNINGS), []),
]


def list_named_cells(message):
    lists = re.findall(r"cells? ((?:\[?\d+\]?(?:, | and )?)+)", message)
    return {int(number) for number in re.findall(r"\d+", " ".join(lists))}


def check_reruns(lab, finding, table):
    for description, action, outdated in table:
        action(lab)
        lab.run(finding)
        cells = [lab.find(code) for code in outdated]
        in_finding, in_hand_in = lab.read_text(finding), describe_outdated_cells(lab.notebook.cells)
        assert list_named_cells(in_finding) == {cell.execution_count for cell in cells}, (description, in_finding)
        exported = [cell for cell in cells if "instructions" not in cell.metadata.get("tags", [])]
        numbers = {lab.notebook.cells.index(cell) + 1 for cell in exported}
        assert list_named_cells(in_hand_in) == numbers, (description, in_hand_in)


def export(lab, folder):
    nbformat.write(lab.notebook, folder / "lab.ipynb")
    result = run_hand_in(folder / "lab.ipynb")
    assert result.exit_code == 0, result.output
    return (folder / "lab.md").read_text(), result.stderr


@pytest.mark.before_release
@pytest.mark.skipif(sys.platform != "linux", reason="embedded servers have a CPU quota only on Linux")
def test_reruns_of_lab_1(tmp_path):
    sizes = {"users": 1000, "vus": 2, "connections": 4, "duration_s": 0.5, "turns_s": 0.5}
    with open_lab(1, tmp_path, sends_ids=True, **sizes) as lab:
        lab.notebook.cells.remove(lab.find("first = next("))  # saves time, as does the next line
        lab.find(CHART).source = re.sub(r"metrics = \[.*\]", 'metrics = ["throughput"]', lab.find(CHART).source)
        check_reruns(lab, COMPARISON, LAB_1)
        export(lab, tmp_path)
        lab.add(OWN_LOAD)
        assert "newer run" not in run_hand_in(tmp_path / "lab.ipynb").stderr


@pytest.mark.before_release
def test_reruns_of_lab_2_in_a_front_end_without_cell_ids(tmp_path):
    with open_lab(2, tmp_path, sends_ids=False, mode="async", control=False, vus=2, duration_s=0.5, lag_s=0.5) as lab:
        check_reruns(lab, FINDING, LAB_2)
        report, messages = export(lab, tmp_path)
        assert "out of date" in messages
        assert "out of date" in report.split("\n\n")[1]
        assert report.count("out of date") == 1
        assert "was 0 rows ahead" not in report
        assert "| asynchronous | pg2 |" in report
        assert not re.search(r"\| ANY 1 \| pg|Cost\.|The cost of|\(`ANY 1`\) lost", report)
        lost = re.search(r"primary lost ([\d,]+ of [\d,]+) acknowledged rows with asynchronous", report)[1]

        check_reruns(lab, FINDING, LAB_2_IN_OTHER_MODE)
        assert "newer run" in run_hand_in(tmp_path / "lab.ipynb").stderr
        report, messages = export(lab, tmp_path)
        assert "newer run" not in messages
        assert "out of date" not in report + messages
        assert re.search(r"lost 0 of \S+ acknowledged rows with `ANY 1`", report)
        assert f"asynchronous replication lost {lost} " in report
        for rerun in (lambda: lab.run(POSITIONS), lambda: lab.edit(FRESHEST, STALE)):
            with pytest.raises(CellExecutionError, match="already promoted"):
                rerun()


def test_lab_2_reports_a_stale_promotion_and_a_failed_control_and_notices_its_rerun(tmp_path):
    with open_lab(2, tmp_path, sends_ids=True, mode="FIRST 1", vus=2, duration_s=0) as lab:
        edit_code(lab.notebook, SHORT_LAB_2 | {"last.promote()": "last.kill()", FRESHEST: STALE})
        lab.run_range()
        report, _ = export(lab, tmp_path)
        assert re.search(r"lost [1-9]\S* of .* stale replica promoted\. .* asynchronous \w+ failed", report)
        assert re.search(r"pg2, was \S+ rows? behind pg3", report)
        assert "has diverged" in report
        assert "separate run" not in report
        assert labkit.collect(tmp_path)["run"].nunique() == 1
        assert "| rows | FIRST 1, pg2 promoted |\n" in report
        assert "| asynchronous | FIRST 1 | change |" in report

        showing_control = [HISTOGRAM, TABLE, COUNTS, COST, WARNINGS]
        reruns = [
            ("the repaired control", lambda lab: lab.edit("last.kill()", "last.promote()"), showing_control),
            ("the named cells", lambda lab: lab.run(*showing_control), []),
            ("another lag", lambda lab: lab.set(lag_s=0.7), [PARAMETERS, CONTROL, CLUSTER, KILL]),
        ]
        check_reruns(lab, FINDING, reruns)
        finding = lab.read_text(FINDING)
        assert re.search(r"with asynchronous replication, and .* with `?FIRST 1`? and the stale replica", finding)
        assert re.search(r"behind pg3\. .* do not compare the modes", finding)
        assert re.search(r"FIRST 1, pg2 promoted +asynchronous, pg3 promoted", lab.read_text(COUNTS))


@pytest.mark.before_release
def test_lab_2_raises_a_mistake_in_the_control_and_keeps_its_cluster_after_run_all(tmp_path):
    with open_lab(2, tmp_path, sends_ids=True, interactive=True, vus=2, duration_s=0) as lab:
        lab.run_range(stop=CONTROL)
        with pytest.raises(CellExecutionError, match="NameError"):
            lab.edit("servers = labkit.up(", "servers = lapkit.up(")
        lab.run_range(CLUSTER)
        assert "NameError" in lab.read_text(FINDING)
        lab.run("job.finish()")
        lab.add("cluster.rejoin(old)\nassert len(old.sql('SELECT * FROM labkit_inserts')) >= audit.acknowledged > 0")
