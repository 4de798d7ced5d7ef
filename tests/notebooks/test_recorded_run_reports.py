"""Notebooks executed on recorded runs, by papermill and by labkit, without a server."""

import csv
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from urllib.parse import unquote

import nbformat
import papermill
import pytest
from bs4 import BeautifulSoup
from click.testing import Result
from fixtures.command_line import invoke
from fixtures.run_records import a_host_cpu
from fixtures.synthetic_runs import Recipe, build
from papermill.exceptions import PapermillExecutionError

import labkit
from labkit._internal import paths
from labkit.analysis.report import report
from labkit.analysis.summaries import run_comparison
from labkit.course.site import lessons
from labkit.results.store import RUN_MIME, Run

EXTERNAL_RESOURCE = re.compile(
    r"""(?:src|href)\s*=\s*["'](?!data:|\#)|url\(\s*["']?(?!data:|\#)|@import""", re.IGNORECASE
)


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> tuple[Run, Run]:
    root = tmp_path_factory.mktemp("notebooks") / "runs"
    first, second = Recipe(rounds=2, workloads=("get-user",), wrong=3), Recipe(rounds=3, rate=1200.0, seed=2)
    return build(root, first), build(root, replace(second, workloads=first.workloads))


@pytest.fixture(scope="module")
def reported(runs: tuple[Run, Run]) -> Result:
    """Run `labkit report` on the first run, which has three wrong responses."""
    return invoke("report", str(runs[0].path), "-o", str(runs[0].path.with_suffix(".html")))


@pytest.fixture(scope="module")
def executed(reported: Result, runs: tuple[Run, Run]) -> nbformat.NotebookNode:
    """Read the executed notebook, which is stored in the run's folder."""
    assert reported.output
    return nbformat.read(runs[0].path / "derived" / "notebook.ipynb", as_version=4)


@pytest.fixture(scope="module")
def page(reported: Result, runs: tuple[Run, Run]) -> str:
    assert reported.output
    return runs[0].path.with_suffix(".html").read_text(encoding="utf-8")


def test_misspelt_papermill_parameter_fails_with_a_suggestion(runs: tuple[Run, Run], tmp_path: Path) -> None:
    notebook, asked = paths.notebooks_folder() / "01_read_scaling.ipynb", {"run_id": str(runs[0].path), "vsu": 5}
    with pytest.raises(PapermillExecutionError, match=r"'vsu'.*'vus'"):
        papermill.execute_notebook(notebook, tmp_path / "out.ipynb", asked, kernel_name="python3", progress_bar=False)


def test_report_loads_no_external_resources(page: str) -> None:
    assert not EXTERNAL_RESOURCE.findall(page)
    assert page.count("<script") == 1
    assert "default-src 'none'" in page


def test_report_escapes_html_from_a_server(page: str) -> None:
    assert "&lt;script&gt;alert(1)&lt;/script&gt;" in page
    assert "alert(1)</script>" not in page


def test_invalid_run_gets_a_report_and_exit_code_1(reported: Result, page: str) -> None:
    assert reported.exit_code == 1, reported.output
    assert "3 responses were wrong" in reported.output
    assert "3 responses were wrong" in page
    assert "LK003" in page


def test_executed_notebook_is_valid_nbformat_and_names_its_run(
    executed: nbformat.NotebookNode, runs: tuple[Run, Run]
) -> None:
    nbformat.validate(executed)
    code = [cell for cell in executed.cells if cell.cell_type == "code"]
    assert [cell.execution_count for cell in code] == list(range(1, len(code) + 1))
    (shown,) = (output.data for cell in code for output in cell.outputs if RUN_MIME in output.get("data", {}))
    assert shown[RUN_MIME]["path"] == str(runs[0].path)


def test_report_shows_the_summary_then_a_time_series_per_arm(page: str, runs: tuple[Run, Run]) -> None:
    found, answer = BeautifulSoup(page, "html.parser"), runs[0].answer
    assert found.title.text == found.h1.text == answer.question
    assert found.find(class_="says").text.split() == answer.heading.split()
    assert len(found.select(".lk-answer")) == 1
    at_once = [figure for figure in found.select("figure.panels") if not figure.find_parent("details")]
    titles = [figure.figcaption.text.split(",")[0] for figure in at_once]
    assert titles[:4] == ["Throughput", "Errors", "Latency", "CPU"]
    assert titles[-1] == "Load average"
    for figure in at_once:
        assert [plot["data-name"] for plot in figure.select(".plot")] == ["primary alone", "replicas"]
    assert len(found.select("form.choice")) == 1


def test_report_collapses_code_and_gives_every_figure_an_aria_label(page: str) -> None:
    assert page.count('<details class="code">') >= 10
    assert "<details open" not in page
    assert page.count("<svg") == len(re.findall(r'<svg[^>]*aria-label="[^"]+"', page)) >= 14


def test_report_includes_the_extra_sections_and_omits_the_lesson_quiz(page: str) -> None:
    for words in ('id="what-was-the-bottleneck"', "labkit.tables.littles_law(run)", "max_in_flight = 10000"):
        assert words in page
    assert "lesson.guess()" not in page
    assert page.count("<h3>The run<") == 1


def test_report_embeds_its_data_as_csv_downloads(page: str) -> None:
    links = {link["download"]: link["href"] for link in BeautifulSoup(page, "html.parser").select("a[download]")}
    assert set(links) == {"headline.csv", "differences.csv", "blocks.csv", "seconds.csv"}
    blocks = list(csv.DictReader(unquote(links["blocks.csv"].partition(",")[2]).splitlines()))
    assert len(blocks) == 4
    assert sum(int(block["errors"]) for block in blocks) == 3


def test_read_scaling_report_imports_no_slow_modules(runs: tuple[Run, Run]) -> None:
    """Each of these imports would use much of a report's four-second budget."""
    code = "import sys, labkit; labkit.report(labkit.open_run(sys.argv[1])); print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code, runs[1].path], capture_output=True, text=True, check=True)
    assert not {"matplotlib", "papermill", "nbconvert", "nbformat", "IPython"} & set(done.stdout.split())
    assert "labkit.course" not in done.stdout.split()


def test_comparison_report_and_lesson_page_show_both_runs(runs: tuple[Run, Run], tmp_path: Path) -> None:
    """`labkit compare` renders this page, and so does the site once it has two samples of the same load."""
    notebook = paths.notebooks_folder() / "16_compare_runs.ipynb"
    assert lessons.choose_sample_runs(notebook, runs[:1]) == {}
    assert lessons.choose_sample_runs(notebook, runs[::-1]) == {"runs_a": runs[0], "runs_b": runs[1]}
    written = report.write_comparison_report(runs[:1], runs[1:], run_comparison.summarize_comparison(*runs))
    text = written.read_text(encoding="utf-8")
    found = BeautifulSoup(text, "html.parser")
    assert found.find(class_="says").text.split() == run_comparison.summarize_comparison(*runs).heading.split()
    assert [plot["data-name"] for plot in found.find(class_="in-line").select(".plot")] == ["A", "B"]
    assert not EXTERNAL_RESOURCE.findall(text)
    shown = [lessons.LessonRunLink("a/1", "1.html"), lessons.LessonRunLink("a/2", "2.html")]
    lessons.write_lesson_page(written.with_suffix(".ipynb"), tmp_path / "lesson.md", shown)
    lesson = (tmp_path / "lesson.md").read_text(encoding="utf-8")
    below = 'From run <a href="1.html#made">a/1</a> and run <a href="2.html#made">a/2</a>'
    assert lesson.count(below) == lesson.count("<figure>") >= 2


def test_report_has_one_section_on_the_limit_with_both_anchors(make_run) -> None:
    run = make_run(workloads=("get-user",), rounds=3, rate=200.0, host_cpu=a_host_cpu())
    found = BeautifulSoup(labkit.report(run).read_text(encoding="utf-8"), "html.parser")
    (tables,) = found.select("#what-was-the-bottleneck")
    assert tables.table
    assert tables.find_parent("section").h2["id"] == "limits"
    assert "bottleneck" not in found.nav.text
    assert all(found.find(id=link["href"][1:]) for link in found.select('a[href^="#"]'))
