"""`labkit hand-in` with several notebooks, over an earlier hand-in, and as PDF."""

import hashlib
import re
from pathlib import Path
from urllib.parse import unquote

import nbformat
import pytest
from fixtures.hand_ins import render_hand_in, run_hand_in
from fixtures.optional_programs import needs
from nbformat.v4 import new_code_cell, new_markdown_cell, new_notebook, new_output

from labkit.analysis.report import pdf
from labkit.labs.hand_in.document import write_hand_in
from labkit.labs.hand_in.outputs import convert_html
from labkit.labs.lab_report import build_finding, build_finding_list

each_text_format = pytest.mark.parametrize("output", [Path("report/README.md"), Path("report.html")], ids=str)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    (tmp_path / "homework").mkdir()
    monkeypatch.chdir(tmp_path / "homework")


@pytest.fixture
def install_on_mac(tmp_path, monkeypatch):
    """Hide the machine's browsers, and return a function that installs an application that always fails."""
    monkeypatch.setenv("PATH", "")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(pdf, "_MAC_APPLICATION_FOLDERS", ["~/Applications"])

    def install(name):
        program = tmp_path / f"Applications/{name}.app/Contents/MacOS/{name}"
        program.parent.mkdir(parents=True)
        program.write_text("#!/bin/sh\necho out of memory >&2\nexit 1\n")
        program.chmod(0o755)

    return install


def save(name, *cells):
    Path(name).parent.mkdir(exist_ok=True)
    cells = [new_markdown_cell(cell) if isinstance(cell, str) else cell for cell in cells]
    nbformat.write(new_notebook(cells=cells), name)
    return name


def export(*arguments, exit_code=0):
    result = run_hand_in(*arguments)
    assert result.exit_code == exit_code, result.output
    return result.stderr


def follow(page, link):
    name = unquote(link["href"][1:])
    (target,) = page(lambda tag: tag.get("id") == name or (tag.name == "a" and tag.get("name") == name))
    return target


@each_text_format
def test_links_tell_notebooks_apart_and_lead_to_their_findings(output):
    titles = {"z.ipynb": r"# Один \[\*1\*\] \<b>", "a/2.ipynb": "# Two", "b/2.ipynb": "# Two", "_c_.ipynb": ""}
    for number, (name, title) in enumerate(titles.items()):
        save(name, title, "- Steps", new_markdown_cell(f"Finding {number}", metadata={"tags": ["summary"]}))
    assert not export(*titles, "-o", output)
    page = render_hand_in(output)
    assert (page.h1.text, page.h1.find_next_sibling().name) == ("Report", "ul")
    links = page.ul("a")
    assert [link.text for link in links] == ["Один [*1*] <b>", "Two (a/2.ipynb)", "Two (b/2.ipynb)", "_c_.ipynb"]
    headings = [follow(page, link).find_next("h1") for link in links]
    assert [heading.text for heading in headings] == ["Один [*1*] <b>", "Two", "Two", "_c_.ipynb"]
    assert [heading.find_next_sibling().text for heading in headings] == [f"Finding {n}" for n in range(4)]


@each_text_format
def test_each_link_is_followed_by_the_bold_answer_or_first_sentence_of_its_finding(output):
    def show(finding):
        return new_code_cell("", outputs=[new_output("display_data", finding.data)])

    findings = {
        "With a. B, 0.5\xa0% < *1*.": show(build_finding(["With `a. B`, 0.5 % < *1*.", "pg1 died."], {})),
        "Reads. They rose.": show(build_finding_list({"Reads": "They rose. CPU fell.", "Limit": "None."}, {})),
        "They moved. 3 were lost.": show(build_finding_list({"Limit": "None."}, {}, "They moved. 3 were lost.")),
        "Вышло 5 тыс. строк!": new_markdown_cell("## Итог\n\nВышло **5** тыс.\nстрок! Далее."),
        "With password=•••••••• it ran.": new_markdown_cell("With password=Wint3rKey77 it ran."),
        "": new_markdown_cell("| Only a table. |\n|---|"),
    }
    for cell in findings.values():
        cell.metadata["tags"] = ["summary"]
    export(*(save(f"{n}.ipynb", f"# {n}", "Steps.", cell) for n, cell in enumerate(findings.values())), "-o", output)
    assert [item.text.removeprefix(item.a.text) for item in render_hand_in(output).ul("li")] == list(findings)


def test_own_links_and_pictures_belong_to_their_notebook():
    names = [save(f"{name}/lab.ipynb", "# Lab", "[see](#Итог) ![](plot.png)", "## Итог", name) for name in "ab"]
    for name in "ab":
        Path(name, "plot.png").write_text(name)
    export(*names, "-o", "all.md")
    assert [Path(image["src"]).read_text() for image in render_hand_in(Path("all.md"))("img")] == ["a", "b"]
    export(*names, "-o", "all.html")
    page = render_hand_in(Path("all.html"))
    assert [follow(page, link).find_next("p").text for link in page("a", string="see")] == ["a", "b"]


def test_a_secret_of_one_notebook_is_masked_in_all():
    save("a.ipynb", "# With Wint3rKey77")
    save("b.ipynb", new_code_cell('password = "Wint3rKey77"', execution_count=1), "I typed Wint3rKey77.")
    messages = export("a.ipynb", "b.ipynb", "-o", "all.md")
    assert messages.splitlines() == ["a.ipynb: cell 1: masked password", "b.ipynb: cell 2: masked password"]
    assert "Wint3rKey77" not in Path("all.md").read_text()


def test_an_outdated_or_incomplete_notebook_is_marked_and_exported(monkeypatch):
    monkeypatch.setattr(
        "labkit.labs.hand_in.preprocessor.describe_outdated_cells",
        lambda cells: "Rerun *2* with password=Wint3rKey77" if cells[0].source == "# B" else "",
    )
    names = [save("a.ipynb", "# A"), save("b.ipynb", "# B", "Text"), save("c.ipynb", "# C", new_code_cell("1"))]
    note = "Rerun *2* with password=********"
    assert export("b.ipynb") == f"out of date: {note}\n"
    assert f"b.ipynb: out of date: {note}" in export(*names, "-o", "all.md", "--allow-errors")
    page = render_hand_in(Path("all.md"))
    assert [item.text for item in page("li")] == ["A", "B (out of date)", "C (incomplete)"]
    assert page("h1")[2].find_next_sibling().text == f"This report is out of date. {note}"


def test_all_problems_are_named_at_once():
    names = [save("a.ipynb", "# A"), "a.ipynb", "missing.ipynb", save("unrun.ipynb", new_code_cell("1")), "."]
    Path("mine.md").write_text("Mine")
    for options, named in (([], "-o"), (["-o", "mine.md"], "mine.md"), (["-o", "mine.md/x.md"], "not a folder")):
        problems = export(*names, *options, exit_code=2).split("\n  - ")[1:]
        assert all(name in problem for name, problem in zip([*names[1:], named], problems, strict=True))
    assert {file.name for file in Path().iterdir()} == {"a.ipynb", "unrun.ipynb", "mine.md"}


@each_text_format
def test_replacing_other_notebooks_is_reported(output, tmp_path):
    first, second, namesake = (save(name, "# Lab 2") for name in ("без --> кворума.ipynb", "b.ipynb", "x/b.ipynb"))
    assert write_hand_in(notebook_file=Path(first), output=output) == []
    Path.cwd().rename(tmp_path / "moved")
    assert not export(Path(first).absolute(), "-o", output)
    assert not export(second, first, "-o", output)
    assert first in export(second, "-o", output)
    assert second in export(namesake, "-o", output)


@each_text_format
def test_a_hand_in_of_an_earlier_release_is_recognised_by_its_title(output):
    export(save("1.ipynb", "# Lab 1"), "-o", output)
    text = output.read_text().rpartition("\n<!--")[0]
    for notebook, is_reported in (("1.ipynb", False), (save("2.ipynb", "# Lab 2"), True)):
        output.write_text(f"{text}\n<!-- labkit hand-in {hashlib.sha256(text.encode()).hexdigest()[:12]} -->\n")
        assert ("Lab 1" in export(notebook, "-o", output)) == is_reported


@pytest.mark.usefixtures("install_on_mac")
def test_without_a_browser_a_pdf_is_refused_with_advice_that_works():
    message = export(save("a.ipynb", "# A"), "-o", "report/a.pdf", exit_code=2)
    assert not Path("report").exists()
    export("a.ipynb", *re.search(r"-o \S+\.html", message)[0].split())


@pytest.mark.parametrize("name", ["Google Chrome", "Chromium", "Microsoft Edge"])
def test_a_mac_application_is_run_and_its_failure_leaves_no_file(install_on_mac, name):
    install_on_mac(name)
    assert "out of memory" in export(save("a.ipynb", "# A"), "-o", "report/a.pdf", exit_code=2)
    assert list(Path().iterdir()) == [Path("a.ipynb")]


@needs("chromium")
def test_a_pdf_has_links_to_its_notebooks_and_is_replaced_only_if_unedited():
    output, own_page = Path("отчёт #1.pdf"), Path("отчёт #1.html")
    own_page.write_text("Mine")
    assert "schema" in export(save("a.ipynb", "# A", "[schema](a.sql)"), save("b.ipynb", "# B"), "-o", output)
    content = output.read_bytes()
    assert len(re.findall(rb"/Type /Page\b", content)) == len({*re.findall(rb"/Dest /\S+", content)}) == 2
    assert b"file:" not in content
    assert "a.ipynb" in export("b.ipynb", "-o", output)
    for edited in (content + b"1 0 obj\n", content.replace(b"/Title", b"/Other"), b"%PDF-1.4\n"):
        output.write_bytes(edited)
        export("b.ipynb", "-o", output, exit_code=2)
        assert output.read_bytes() == edited
    assert own_page.read_text() == "Mine"


@pytest.mark.parametrize("attribute", ["id", "name"])
def test_own_anchor_has_an_id_for_jupyterlab_and_a_name(attribute):
    assert convert_html(f'<p><a {attribute}="results"></a>Mine</p>', str) == '<a id="results" name="results"></a>Mine'


@pytest.mark.parametrize(("output", "warned_cells"), [("a.html", ["1", "2", "3"]), ("a.md", [])])
def test_mermaid_diagram_warns_unless_the_hand_in_is_markdown(output, warned_cells):
    diagram = "```mermaid\ngraph LR\n```"
    displayed = new_code_cell(
        "show()", execution_count=1, outputs=[new_output("display_data", {"text/markdown": diagram})]
    )
    nested, quoted = "- Servers\n\n  ~~~ mermaid\n  graph LR\n  ~~~", f"````text\n{diagram}\n````"
    messages = export(save("a.ipynb", diagram, nested, displayed, quoted), "-o", output)
    assert re.findall(r"cell (\d): a Mermaid diagram", messages) == warned_cells
    assert Path(output).read_text().count("graph LR") == 4
