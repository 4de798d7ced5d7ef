"""Which notes below `tables.side_by_side` a hand-in keeps."""

import re

import nbformat
import pytest
from fixtures.hand_ins import render_on_github, run_hand_in
from fixtures.synthetic_runs import ARMS, Recipe, build

import labkit
from labkit.labs.lab_report import build_warnings
from labkit.labs.provenance import kernel_page
from labkit.results.schema.blocks import HostCpu
from labkit.results.schema.run_record import ContainerLimits

pytestmark = pytest.mark.slow

BUSY_HOST = HostCpu(cores=4, servers={"pg1": 1.0}, generator=0.5, lab=0.0, others=2.5, idle=0.0, stolen=0.0)
DISTURBED = "Other programs"


@pytest.fixture
def measure(tmp_path):
    seeds = iter(range(1, 100))

    def store(**recipe):
        small = {"workloads": ("get-user",), "arms": ARMS[:1], "rounds": 1, "block_s": 1.0, "rate": 200.0, "vus": 8}
        return build(tmp_path / "runs", Recipe(seed=next(seeds), **small | recipe))

    return store


@pytest.fixture
def export(tmp_path):
    """Return a function that exports a cell for each HTML output, and returns the hand-in's text of each cell."""

    def hand_in(*pages, last_tag=""):
        cells = []
        for page in pages:
            output = nbformat.v4.new_output("display_data", {"text/html": f"<p>Next cell</p>{page}"})
            cells.append(nbformat.v4.new_code_cell("show()", outputs=[output], execution_count=1))
        cells[-1].metadata["tags"] = [last_tag] if last_tag else []
        nbformat.write(nbformat.v4.new_notebook(cells=cells), tmp_path / "lab.ipynb")
        assert run_hand_in(tmp_path / "lab.ipynb", "-o", tmp_path / "lab.md").exit_code == 0
        text = render_on_github((tmp_path / "lab.md").read_text(encoding="utf-8")).text
        return " ".join(text.split()).split("Next cell")[1:]

    return hand_in


def tabulate(runs):
    return labkit.tables.side_by_side(runs, brief=True)._repr_html_()


def list_warnings(runs):
    (output,) = build_warnings(runs)
    return output.data["text/html"]


def count(phrase, texts):
    return [text.count(phrase) for text in texts]


def test_warning_stays_unless_each_of_its_runs_has_it_elsewhere(measure, export):
    first, second, own = (measure(host_cpu=BUSY_HOST) for _ in range(3))
    of_lab = tabulate({"first": first, "second": second})
    of_own, mixed = tabulate({"first": own}), tabulate({"first": first, "own": own})
    listed = list_warnings({"first": first, "second": second})
    assert count(DISTURBED, export(of_lab, of_own, of_own, mixed, listed)) == [0, 1, 0, 0, 1]
    assert count(DISTURBED, export(mixed, of_own, of_lab, listed)) == [1, 0, 0, 1]
    assert count(DISTURBED, export(of_own, of_lab, mixed)) == [1, 1, 0]
    assert count(DISTURBED, export(of_lab, listed, last_tag="instructions")) == [1]


def test_own_load_has_its_warning_at_its_table_or_else_in_the_list(measure, export, monkeypatch):
    lab, own = (measure(host_cpu=BUSY_HOST) for _ in range(2))
    monkeypatch.setattr(kernel_page, "list_added_runs", lambda: [own])
    listed = list_warnings({"lab": lab})
    assert count(DISTURBED, export(listed)) == [2]
    assert count(DISTURBED, export(tabulate({"mine": own}), listed)) == [1, 1]
    assert "Warnings" not in "".join(export(tabulate({"mine": own}), list_warnings({})))


def test_limit_stays_at_the_first_table_of_each_run(measure, export):
    runs = [measure(), measure()]
    for run in runs:
        run.update(container_limits={"pg1": ContainerLimits(memory_bytes=300 << 20)})
    assert count("300 MiB for pg1", export(*map(tabulate, [*runs, runs[0]]))) == [1, 1, 0]


def test_outputs_of_earlier_releases_lose_only_identical_warnings(measure, export):
    lab, own = ({name: measure(host_cpu=BUSY_HOST)} for name in ("lab", "own"))
    pages = [tabulate(own), tabulate(own), list_warnings(lab)]
    without_runs = [re.sub(r' data-runs="[^"]*"', "", page) for page in pages]
    assert count(DISTURBED, export(*without_runs)) == [1, 0, 1]


def test_notes_on_the_method_appear_at_the_first_table_of_the_hand_in(measure, export):
    runs = [measure(workloads=(workload,), arms=ARMS, rounds=3) for workload in ("get-user", "search-users")]
    pages = list(map(tabulate, runs))
    for phrase in ("Changes are relative", "Parentheses hold", "It comes from", "Not measured: load"):
        assert count(phrase, pages) == [1, 1]
        assert count(phrase, export(*pages)) == [1, 0]
    assert "Parentheses" not in export(*pages, last_tag="summary")[1]


def test_note_on_the_method_returns_after_a_table_with_another_method(measure, export):
    in_rounds = tabulate(measure(arms=ARMS, rounds=3))
    unpaired = tabulate({title: [measure(rate=rate) for rate in (200, 210, 220)] for title in "ab"})
    single = tabulate({"a": measure(), "b": measure()})
    texts = export(in_rounds, single, in_rounds, unpaired, in_rounds, single)
    assert count("rounds or turns", texts) == [1, 0, 0, 0, 1, 0]
    assert count("no confidence interval", texts) == [0, 1, 0, 0, 0, 1]
