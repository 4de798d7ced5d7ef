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
        pytest.param("homework_lab_2", "ANY 1", False, marks=[pytest.mark.quick, shares_homework]),
        pytest.param("asynchronous_lab_2", "async", True, marks=shares_variants),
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
    finding, conditions, evidence = split_report(check_hand_in(folder / "out.ipynb", 1))
    assert lost.control
    assert labkit.collect(folder)["run"].nunique() == 1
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
    other_names = "ANY 1 (pg1, pg2, pg3)" if mode == "async" else ""
    assert f"SET synchronous_standby_names = '{other_names}';" in evidence
    titles = [f"main ({mode})", f"control ({'ANY 1' if mode == 'async' else 'async'})"]
    steps = render_on_github(evidence)
    assert all(title in steps.img["alt"] for title in titles)
    assert steps.find("em", string=steps.img["alt"])
    (positions,) = (table for table in steps("table") if "received" in table.text)
    assert [row.td.text for row in positions.tbody("tr") if row.td.text] in (
        titles,
        [*sorted(titles * 2, key=titles.index)],
    )
    assert len(re.findall(r"0/[0-9A-F]+", positions.text)) == 8

    speeds = [[cell.text for cell in row("td")] for row in page("tbody")[1]("tr")]
    assert [name for name, *_ in speeds] == titles
    for _, rate, latency_ms in speeds:  # Little's law: each of the 3 writers has one commit in flight
        assert 0.5 < float(rate.replace(",", "")) * float(latency_ms) / 1000 <= 3.3
    assert "rough" in finding
    assert "significant" not in finding
    assert "SELECT pg_promote();" in evidence
    assert "password" not in evidence
