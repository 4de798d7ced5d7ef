"""Lab 1 under papermill. fixtures/homework.py runs it, and has the assertions on its variables."""

import re

import pytest
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.hand_ins import check_hand_in, split_report
from fixtures.homework import shares_homework, shares_variants
from fixtures.html_exports import count_images, images_in_exports
from fixtures.optional_programs import needs
from fixtures.papermill_jobs import read_checked_output

import labkit
from labkit._internal.number_formatting import format_number, format_relative_change

pytestmark = pytest.mark.timeout(HANG_DEADLINE_S + 300)


@pytest.mark.parametrize(
    ("execution", "provider"),
    [
        pytest.param("homework_lab_1", "embedded", marks=[pytest.mark.quick, shares_homework]),
        pytest.param("lab_1_in_docker", "docker", marks=[needs("docker"), shares_variants]),
    ],
    ids=["embedded", "docker"],
)
def test_lab_1_moves_the_load_to_the_replicas(request, execution, provider):
    folder = request.getfixturevalue(execution)
    notebook = read_checked_output(folder)
    # The HTML exports do not depend on the provider. They are slow, so `make test` skips them.
    figures = images_in_exports(notebook) if provider == "docker" else count_images(notebook)
    plain, collected = labkit.collect(folder), labkit.collect(folder, resources=True)
    assert set(plain["measure"].dropna()) == {"requests/s", "p50, ms", "p99, ms"}
    assert len(collected.query("node == '' and measure != 'errors'")) == len(plain)
    values = collected.pivot(index="series", columns="measure", values="value")
    alone, moved = values.loc["get-user, primary only, pg1"], values.loc["get-user, replicas, pg1"]
    assert (alone["connections"], moved["connections"]) == (4, 0)
    assert alone["CPU, % of a core"] > moved["CPU, % of a core"]
    assert values.loc["get-user, replicas", "errors"] == 0
    assert figures == (7 if plain["series"].str.contains("CPU each").any() else 6)
    finding, conditions, evidence = split_report(check_hand_in(folder / "out.ipynb", figures))
    assert all(fact in conditions for fact in ("| 5,000 |", "| 20 |", provider, "PostgreSQL 1", labkit.__version__))
    assert not re.search(r"\btargets?\b|called slight", conditions + evidence)
    assert all(words in finding for words in ("load moved", "median latency", "found nobody"))
    assert "a name that exists | 0 |" in conditions
    assert not re.search(r"least-in-flight|original report", finding + evidence)
    assert len(re.findall(r"Row: [\da-f-]{36} \| ", evidence)) == 2
    addresses = re.findall(r"(?m)^(?:host|local) .*?(\w+) scram-sha-256$", evidence)
    assert addresses == ["samehost", "all" if provider == "docker" else "samenet"]
    for workload in ("get-user", "search-users"):
        before, after = (values.loc[f"{workload}, {arm}", "requests/s"] for arm in ("primary only", "replicas"))
        change = format_relative_change(after / before - 1)
        assert f"{workload}, replicas {format_number(after)}" in finding
        assert re.search(rf"{workload}, primary only (over )?[\d.]+ % busy", finding)  # the bars' alternative text
        assert values.loc[f"{workload}, one user", "p50, ms"] > 0
        assert f"| per second | {format_number(before)} | {format_number(after)} | {change}" in evidence
