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
    before, positions, after, (header, *counts) = map(read_rows, steps("table"))
    assert [row[1] for row in before[1:] + after[1:]] == ["streaming"] * 3
    assert [row[:2] for row in positions[1:]] == [[name, node] for name in modes for node in ("pg2", "pg3")]
    assert header[1:] == [f"{name}, pg3 promoted" for name in modes]
    rows = {(name, node): parse_number(count) for name, node, *_, count in positions[1:]}
    losses = []
    for column, name in enumerate(modes, 1):
        acknowledged, missing, _, present = (parse_number(row[column]) for row in counts)
        assert (missing > 0, rows[name, "pg3"]) == (name == "asynchronous", acknowledged - missing + present)
        losses.append(f"lost {missing:,.0f} of {acknowledged:,.0f}")
    assert losses[0].startswith(f"lost {lost.value:,.0f} of")
    check_finding(finding, losses, lead=rows[modes[0], "pg3"] - rows[modes[0], "pg2"])


def read_rows(table):
    return [[cell.text for cell in row(["th", "td"])] for row in table("tr")]


def parse_number(text):
    return float(text.replace(",", ""))


def check_finding(finding, losses, lead):
    page = render_on_github(finding)
    assert re.findall(r"lost [\d,]+ of [\d,]*\d", page.strong.text) == losses
    assert "disconnected" in page.strong.text
    lines = {item.b.text: item.text for item in page("li") if item.b}
    assert f"pg3, was {lead:,.0f} rows ahead of pg2" in lines["Fault."]
    assert lines["Fault."].endswith("promoted pg3.")
    assert "ANY 1 commits stopped" in lines["Without a replica."]
    assert "Asynchronous commits went on" in lines["Without a replica."]
    speeds = re.findall(r"([\d,.]+) rows/s\D+([\d,.]+) ms", lines["Cost."])
    assert len(speeds) == 2
    for rate, latency_ms in speeds:  # Little's law: each of the 3 writers has one commit in flight
        assert 0.5 < parse_number(rate) * parse_number(latency_ms) / 1000 <= 3.3
    assert "two loads in a row" in lines["Cost."]
    assert not re.search("significant|separate run|stale", finding)
