"""Lab 2 under papermill. fixtures/homework.py runs it, and has the assertions on its variables."""

import re

import pytest
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.hand_ins import check_hand_in, render_on_github, split_report
from fixtures.homework import shares_homework, shares_variants
from fixtures.html_exports import count_images, images_in_exports
from fixtures.optional_programs import needs
from fixtures.papermill_jobs import read_checked_output

import labkit

pytestmark = pytest.mark.timeout(HANG_DEADLINE_S + 300)


@pytest.mark.parametrize(
    ("execution", "mode", "loses"),
    [
        pytest.param("homework_lab_2", "ANY 1", False, marks=shares_homework),
        pytest.param("asynchronous_lab_2", "async", True, marks=[pytest.mark.quick, shares_variants]),
        pytest.param("lab_2_in_docker", "ANY 1", False, marks=[needs("docker"), pytest.mark.before_release]),
    ],
    ids=["quorum", "async", "docker"],
)
def test_lab_2_loses_acknowledged_rows_only_without_a_quorum(request, execution, mode, loses):
    folder = request.getfixturevalue(execution)
    notebook = read_checked_output(folder)
    # The HTML exports depend on neither the provider nor the mode.
    assert (images_in_exports(notebook) if execution == "homework_lab_2" else count_images(notebook)) == 1
    (lost,) = labkit.collect(folder).query("measure == 'lost rows'").itertuples()
    assert (lost.value > 0, lost.mode, lost.series) == (loses, mode, "insert, promoted node")
    assert lost.control
    assert labkit.collect(folder)["run"].nunique() == 1
    report = check_hand_in(folder / "out.ipynb", 1)
    assert not re.search(r"\b(main|control)\b|SyncRep|password", report)
    finding, conditions, evidence = split_report(report)
    assert mode in conditions
    standby_names = "" if loses else f"{mode} (pg1, pg2, pg3)"
    for statement in (f"SET synchronous_standby_names = '{standby_names}';", "pg_promote();", "SET primary_conninfo"):
        assert statement in evidence

    steps, modes = render_on_github(evidence), ["asynchronous", "ANY 1"] if loses else ["ANY 1", "asynchronous"]
    assert "kill" in steps.img["alt"]
    before, positions, after, (header, *counts), cost = map(read_rows, steps("table"))
    assert [row[1] for row in before[1:] + after[1:]] == ["streaming"] * 3
    assert [row[:2] for row in positions[1:]] == [[name, node] for name in modes for node in ("pg2", "pg3")]
    assert header[1:] == [f"{name}, pg3 promoted" for name in modes]
    rows = {(name, node): parse_number(count) for name, node, *_, count in positions[1:]}
    losses = {}
    for column, name in enumerate(modes, 1):
        acknowledged, missing, _, present = (parse_number(row[column]) for row in counts)
        assert (missing > 0, rows[name, "pg3"]) == (name == "asynchronous", acknowledged - missing + present)
        losses[name] = f"{missing:,.0f} of {acknowledged:,.0f}"
    assert losses[modes[0]].startswith(f"{lost.value:,.0f} of")
    check_finding(finding, losses, cost)


def read_rows(table):
    return [[cell.text for cell in row(["th", "td"])] for row in table("tr")]


def parse_number(text):
    return float(text.replace(",", ""))


def check_finding(finding, losses, cost):
    page = render_on_github(finding)
    assert re.findall(r"[\d,]+ of [\d,]*\d", page.strong.text) == [losses["asynchronous"], losses["ANY 1"]]
    assert re.search(r"disconnected, .* with asynchronous replication, and .* with ANY 1\.$", page.strong.text)
    lines = {item.b.text: item.text for item in page("li") if item.b}
    assert re.search("Both times, .* freshest replica", lines["Fault."])
    assert "Asynchronous commits went on, and synchronous ones waited" in lines["Without a replica."]
    assert not re.search("separate run|stale", finding)

    header, latency, throughput = cost
    assert header[1:] == ["asynchronous", "ANY 1", "change"]
    assert all("…" in row[3] for row in (latency, throughput))
    assert f"took {latency[2]} ms instead of {latency[1]}" in lines["Cost."] or latency[3] in lines["Cost."]
    assert throughput[3].partition(" (")[0].lstrip("+−") in lines["Cost."]
