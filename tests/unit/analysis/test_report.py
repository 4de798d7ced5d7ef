"""The HTML page of an executed notebook, and its tables; no kernel is needed."""

import json
from pathlib import Path

import nbformat
import pandas as pd
import pytest
from bs4 import BeautifulSoup
from fixtures.synthetic_runs import MakeRun, edit
from nbformat.v4 import new_code_cell, new_markdown_cell, new_notebook, new_output

from labkit import plots
from labkit._internal.full_text_frame import FullTextFrame
from labkit.analysis import run_answers
from labkit.analysis.formatting import TextTable
from labkit.analysis.matplotlib_plots import style
from labkit.analysis.report import html_embedding, report, tables
from labkit.analysis.report.page import ReportFrontMatter
from labkit.results.schema.answer import Answer, Caveat, FollowUp
from labkit.results.store import Run, read_run

SVG = '<?xml version="1.0"?><svg xmlns="http://www.w3.org/2000/svg"><text>drawn</text></svg>'


@pytest.fixture
def page(tmp_path: Path) -> str:
    outputs = [
        new_output("stream", name="stderr", text="a progress bar 100%|####|"),
        new_output("stream", name="stdout", text="printed <b>text</b>"),
        new_output(
            "display_data",
            {"image/svg+xml": SVG, "text/plain": "f"},
            metadata={"image/svg+xml": {"alt": 'a "figure" <1>'}},
        ),
        new_output("display_data", {"application/vnd.jupyter.widget-view+json": {"model_id": "x"}}),
        new_output("display_data", {"text/html": "<table><tr><td>cell</td></tr></table>"}),
    ]
    cells = [
        new_markdown_cell("# Is this a question?\n\nIt is."),
        new_code_cell("value = 1  # <explained>", outputs=outputs, execution_count=1),
        new_markdown_cell("How to make a report", metadata={"tags": ["by-hand"]}),
    ]
    nbformat.write(new_notebook(cells=cells), tmp_path / "x.ipynb")
    return report.export_notebook_as_html(
        tmp_path / "x.ipynb", tmp_path / "out" / "x.html", ReportFrontMatter(footer="run & footer")
    ).read_text()


def test_report_omits_cells_tagged_for_interactive_use(page: str) -> None:
    assert "How to make a report" not in page


def test_code_is_folded_and_progress_is_left_out(page: str) -> None:
    assert '<details class="code"><summary>code</summary>' in page
    assert "progress bar" not in page
    assert "widget" not in page
    assert "printed &lt;b&gt;text&lt;/b&gt;" in page


def test_figure_is_inlined_as_svg_with_an_accessible_label(page: str) -> None:
    figure = BeautifulSoup(page, "html.parser").find("svg")
    assert figure["role"] == "img"
    assert figure["aria-label"] == 'a "figure" <1>'
    assert figure.text == "drawn"
    assert figure.parent["tabindex"] == "0", "the figure can be scrolled with the keyboard"


def test_figures_share_a_page_without_sharing_ids_or_styles() -> None:
    """matplotlib reuses ids in every figure, and emits a style rule that would apply to the entire page."""
    with style.style_context():
        sheet = plots.FigureWithAltText()
        (point,) = sheet.subplots().plot([1, 2], [1, 2], "o")
        style.set_tooltip(point, "<2 & more")
    embedded = html_embedding.make_svg_embedder()
    page = BeautifulSoup(embedded(sheet.svg(), "one") + embedded(sheet.svg(), "two"), "html.parser")
    for number, figure in enumerate(page.find_all("svg"), start=1):
        ids = {each["id"] for each in figure.find_all(id=True)}
        used = {each["href"].removeprefix("#") for each in figure.find_all("use")}
        clips = {each["clip-path"].removeprefix("url(#").removesuffix(")") for each in figure.select("[clip-path]")}
        assert ids == used | clips
        assert clips
        assert all(name.startswith(f"figure-{number}-") for name in ids)
        assert [title.text for title in figure.find_all("title")] == ["<2 & more"], "no figure-wide tooltip"
    assert page.find(["style", "metadata"]) is None


def test_table_width_is_estimated_and_sentence_cells_are_marked() -> None:
    """Wide tables need a scroll hint in words: a shadow alone was overlooked, hiding a search's reasons column."""
    narrow = pd.DataFrame({"p50, ms": ["0.2", "0.3"]}, index=["primary alone", "replicas"])
    wide = pd.DataFrame({f"figure {n}, ms": ["12,345"] for n in range(6)}, index=["primary alone"])
    reason = "p99 126 ms, 4,078 dropped, answers did not keep up with the offered rate"
    trials = FullTextFrame({"p99, ms": ["126"], "interval": ["+131.7 % (−14.6 … +528.6 %)"], "because of": [reason]})
    assert html_embedding.min_table_width(narrow.to_html()) < 370 < html_embedding.min_table_width(wide.to_html()) < 920
    assert html_embedding.min_table_width(pd.concat([wide] * 3, axis=1).to_html()) > 920
    long_names = narrow.set_axis(["the primary alone with more connections"] * 2)
    assert html_embedding.min_table_width(long_names.to_html()) < 370, "the name of a row breaks"
    assert html_embedding.min_table_width(TextTable({"value": [reason * 3]}).to_html(classes="words")) < 370, (
        "words break"
    )
    marked = html_embedding.mark_sentence_cells(trials.to_html())
    assert marked.count('<td class="sentence">') == 1
    assert f'<td class="sentence">{reason}</td>' in marked


def test_summary_of_an_invalid_run_is_strict_json(make_run: MakeRun) -> None:
    run = make_run(failures={("get-user", "primary-only"): 10**6}, rounds=2)
    summary = json.loads(json.dumps(run_answers.build_summary(run).as_json(), allow_nan=False))
    assert summary["valid"] is False
    assert summary["headline"][0]["p99_ms"] is None
    assert summary["verdicts"]


def test_summary_table_shows_measured_and_reference_figures_with_an_interval(recorded_run: Run) -> None:
    table = tables.headline(recorded_run)
    assert table.columns.tolist() == [
        *("primary alone", "replicas", "typical round", "paired difference", "95 % interval"),
        *("original: primary alone", "original: replicas", "original: difference"),
    ]
    assert table.loc[("get-user", "requests/s"), "original: difference"] == "−7 %"
    assert table.loc[("get-user", "p99, ms"), "original: replicas"] == "–"
    assert " … " in table.loc[("search-users", "p99, ms"), "95 % interval"]
    assert table.index.get_level_values(1).unique().tolist()[0] == "requests"


def test_summary_table_of_a_single_arm_has_no_difference_column(make_run: MakeRun) -> None:
    run = make_run(rounds=2, workloads=("search-users",))
    run.update(blocks=[block for block in run.blocks if block.arm == "replicas-round-robin"])
    table = tables.headline(run)
    assert "replicas" in table
    assert "paired difference" not in table


def test_replication_table_escapes_server_values(recorded_run: Run) -> None:
    table = tables.replication(recorded_run)
    assert table.index.tolist() == ["before", "before", "after"]
    assert "<script>" in table["application_name"].tolist()[1]
    assert "<script>" not in table._repr_html_()


def test_conditions_table_works_without_optional_run_fields(make_run: MakeRun) -> None:
    run = make_run(rounds=1)
    optional = ("host", "versions", "git", "nodes", "sampler", "postgresql", "replication", "replication_after", "seal")
    edit(run, without=optional)
    run = read_run(run.path)
    assert tables.conditions(run).loc["status", "value"] == "complete"
    assert tables.replication(run).empty


def render_with_answer(folder: Path, text: str, **more: object) -> BeautifulSoup:
    """Render a notebook with one Markdown cell below an answer."""
    nbformat.write(new_notebook(cells=[new_markdown_cell(text)]), folder / "x.ipynb")
    answer = Answer.model_validate({"question": "Why?", "says": "Because.", "short": "because"} | more)
    written = report.export_notebook_as_html(
        folder / "x.ipynb", folder / "x.html", ReportFrontMatter(answer, facts=["x"], command="labkit <run>")
    )
    return BeautifulSoup(written.read_text(encoding="utf-8"), "html.parser")


def test_summary_text_is_html_escaped(tmp_path: Path) -> None:
    hostile = "pg1 said </title><script>alert(1)</script>"
    doubts = [Caveat(phrase=hostile, tag="")] * 2
    page = render_with_answer(
        tmp_path, "", question=hostile, says=hostile, setup=hostile, problems=[hostile], notes=[hostile], doubts=doubts
    )
    assert len(page.find_all("script")) == 1
    assert page.main.text.count(hostile) == 7
    assert page.find(id="made").text == "labkit <run>"


def test_problems_precede_the_summary_and_warnings_follow_it(tmp_path: Path) -> None:
    doubts = [Caveat(phrase=phrase, tag="") for phrase in ("Heavy", "Light")]
    page = render_with_answer(tmp_path, "", problems=["nothing was right"], doubts=doubts, notes=["A note."])
    first = page.find(class_="lk-answer").text
    assert first.index("nothing was right") < first.index("Because.") < first.index("Heavy")
    assert [item.text for item in page.details.find_all("li")] == ["Light.", "A note."]


def test_results_come_before_the_method_and_the_summary_is_not_repeated(tmp_path: Path) -> None:
    headings = ("What you need", "Parameters", "The run", "Result", "Where this was measured", "What we learned")
    page = render_with_answer(tmp_path, "# First?\n\n" + "\n\n".join(f"## {heading}\n\ntext" for heading in headings))
    shown = [next(each.h3.strings) for each in page.select("details.section")]
    assert shown[0] == "Result"
    assert set(shown) == set(headings[:-1])
    assert "First?" not in page.text
    assert not page.select("details[open]")


def test_anchors_are_unique_and_a_missing_section_is_not_linked(tmp_path: Path) -> None:
    asked = [FollowUp(question="More?", answer="Yes.", section=section) for section in ("Made", "Not there")]
    page = render_with_answer(tmp_path, "## Made\n\none\n\n## Twice\n\ntwo\n\n## Twice\n\nthree", next=asked)
    for link in page.find_all("a"):
        assert len(page.find_all(id=link["href"].removeprefix("#"))) == 1, link
    (link,) = page.select(".cards a")
    assert page.find(id=link["href"].removeprefix("#")).text.strip() == "one"
