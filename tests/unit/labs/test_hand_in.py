"""`labkit hand-in` on small notebooks. tests/notebooks/test_labs.py runs it on the labs."""

import ast
import base64
import json
import os
import random
import re
from urllib.parse import unquote

import nbformat
import pandas as pd
import pytest
from bs4 import BeautifulSoup
from fixtures.hand_ins import compare_hand_in, render_hand_in, render_on_github, run_hand_in
from nbformat.v4 import new_code_cell, new_markdown_cell, new_notebook, new_output

from labkit._internal.full_text_frame import FullTextFrame
from labkit.kit.backend.index_use import IndexUse
from labkit.kit.backend.indexes import Index
from labkit.kit.backend.plans import Plan
from labkit.labs import index_finding, lab_notebooks, lab_report
from labkit.labs.hand_in.execution import find_incomplete_cells


def code(*outputs, source="x"):
    return new_code_cell(source, outputs=list(outputs), execution_count=1)


def printed(text, name="stdout"):
    return new_output("stream", name=name, text=text)


def displayed(data):
    return new_output("display_data", data)


def shown(frame):
    return new_output("display_data", {"text/html": frame._repr_html_()})


def picture(content):
    return new_output("display_data", {"image/png": base64.b64encode(content).decode()})


@pytest.fixture
def export(tmp_path):
    """Return a function that exports cells, and returns the output's path. It stores `stderr` on itself."""

    def run(*cells, name="мой отчёт.md", options=(), exit_code=0):
        notebook, output = tmp_path / "работа.ipynb", tmp_path / "дз (3)" / name
        nbformat.write(new_notebook(cells=list(cells)), notebook)
        result = run_hand_in(notebook, "-o", output, *options)
        assert result.exit_code == exit_code, result.output
        run.stderr = result.stderr
        return output

    return run


def test_keeps_headings_own_text_results_and_warnings(export):
    output = export(
        new_markdown_cell("An Exception was encountered", metadata={"tags": ["papermill-error-cell-tag"]}),
        new_markdown_cell("# Отчёт\n\nRun all.\n\n## Empty\n\n## Load", metadata={"tags": ["instructions"]}),
        new_markdown_cell("См. [kit](../../docs/python.md#the-kit), [PG](https://example.org), `[a](1_b.ipynb)`"),
        code(
            printed("pg2 lags.\n", "stderr"),
            printed("1 %\r\x1b[1m12 rows "),
            printed("were lost.\n"),
            displayed({"text/html": '<span style="opacity:.65">✓ a took 8 s</span>', "text/plain": "✓ a took 8 s"}),
        ),
    )
    assert [line for line in output.read_text().splitlines() if line][:-1] == [
        "# Отчёт",
        "## Load",
        "См. kit, [PG](https://example.org), `[a](1_b.ipynb)`",
        "pg2 lags.",
        "12 rows were lost.",
    ]


def test_own_text_that_resembles_a_notice_or_a_password_is_kept(export):
    text = "writes on db-primary: 5114\nThe secret is the index"
    assert text in export(code(printed(text), source='password = "secret"')).read_text()


def test_multi_index_and_markdown_syntax_survive_in_tables(export):
    values = [["a|b \\| c", "$1 < $2 <b>"], ["*x* _y_ `z` ~~ ~~", "[a](b) &amp;"]]
    index = pd.MultiIndex.from_product([["get"], ["до", "после"]], names=["workload", "arm"])
    frame = pd.DataFrame(values, index, pd.MultiIndex.from_product([["ms"], ["p50", "p99"]]))
    page = BeautifulSoup(export(code(shown(frame)), name="a.html").read_text(), "html.parser")
    assert [[cell.text for cell in row(["th", "td"])] for row in page("tr")] == [
        ["workload", "arm", "ms / p50", "ms / p99"],
        ["get", "до", *values[0]],
        ["get", "после", *values[1]],
    ]


def test_secrets_are_masked_and_code_stays_valid(export):
    source = r"""
login_json = {"id": None, "password": "hunter1"}  # the user's login
injected = "{\"password\": \"hunter2\"}"
db_password = os.getenv("PGPASSWORD", 'hunter3')
account = {'pwd': 98765, "Authorization": "Basic hunter4"}
move_reads = "PGPASSWORD=hunter5 psql -d postgresql://app:hunter6@db/app"
labkit.compose(password="postgres")
"""
    unchanged = 'token_field = "token"\napi.login(token=token_field, key="id").login(token="data.jwt")'
    users = pd.DataFrame({"name": ["postgres"], "password_hash": ["hunter7"], "info": ["password=hunter8 port=1"]})
    text = export(
        code(printed('sent hunter1, got {"token": "hunter9"}'), shown(users), source=source + unchanged),
        code(shown(pd.DataFrame({("user", "password"): ["hunter11"]}))),
        new_markdown_cell("`password=hunter10` and\n```yaml\n  POSTGRES_PASSWORD: hunter\n```"),
        options=["--code"],
    ).read_text()
    assert not re.search('hunter|98765|"postgres"', text)
    assert all(kept in text for kept in (unchanged, "| postgres |", "port=1", "` and"))
    ast.parse(re.search(r"(?s)```python(.*?)```", text)[1])


def test_pictures_are_beside_markdown_and_inside_html(export, tmp_path):
    (tmp_path / "схема 1.png").write_bytes(b"file")
    attachments = {"a.png": picture(b"pasted").data}
    own = new_markdown_cell("# Отчёт\n![](attachment:a.png) ![](схема%201.png)", attachments=attachments)
    cells, contents = [own, code(picture(b"chart"))], [b"pasted", b"file", b"chart"]
    output = export(*cells)
    links = re.findall(r"\]\((\S+)\)", output.read_text())
    assert [(output.parent / unquote(link)).read_bytes() for link in links] == contents
    page = BeautifulSoup(export(*cells, name="мой отчёт.html").read_text(), "html.parser")
    assert [base64.b64decode(image["src"].partition(",")[2]) for image in page("img")] == contents
    assert page.title.text == "Отчёт"


def test_overwrites_only_its_own_unedited_files(export):
    output = export(code(picture(b"first")))
    output.write_bytes(output.read_bytes().replace(b"\n", b"\r\n"))
    export(code(picture(b"second")))
    (chart,) = output.parent.glob("*/*.png")
    for file, edited in [(chart, b"annotated"), (output, output.read_bytes() + b"more"), (output, b"\xff mine")]:
        original = file.read_bytes()
        file.write_bytes(edited)
        export(code(picture(b"third")), exit_code=2)
        assert file.read_bytes() == edited
        assert list(chart.parent.iterdir()) == [chart]
        file.write_bytes(original)


def test_refuses_unexecuted_failed_and_invalid_notebooks(export, tmp_path):
    for cell in (new_code_cell("1"), code(new_output("error", ename="KeyError", evalue="", traceback=[]))):
        assert not export(code(), cell, exit_code=2).parent.exists()
        assert "--allow-errors" in export.stderr
    export(code(), name="report.docx", exit_code=2)
    for text in ("", "[]", "{}", '{"nbformat": 4}'):
        (tmp_path / "bad.ipynb").write_text(text)
        assert run_hand_in(tmp_path / "bad.ipynb").exit_code == 2
    export(code(), new_code_cell(""), new_code_cell("1", metadata={"tags": ["skip-execution"]}))


def test_plans_and_log_entries_keep_their_lines_and_indentation(export):
    plan = [f"{' ' * depth}->  Filter: (a || $1 < '{'x' * 60}')" for depth in range(70)]
    log = FullTextFrame(pd.DataFrame({"level": ["ERROR"], "message": [f"{'y' * 80}\n  DETAIL: z"]}))
    text = export(code(shown(FullTextFrame(pd.DataFrame({"QUERY PLAN": plan}))), shown(log))).read_text()
    assert "\n".join(["```text", *plan, "```"]) in text
    assert f"| ERROR | {'y' * 80}<br>&nbsp;&nbsp;DETAIL: z |" in text


WORDS = [
    *("pass", "token", "took", "Kill", "writes on", "press Enter", "реплика", "отстаёт", "7001", "8 s", "45%|", "1."),
    *("-", "#", "*a*", "_b_", "`c`", "$1", "<d>", "&amp;", "[e](f)", "\\", "\\|", "~~", "---", ">", "www.a.org/_b"),
    "http://127.0.0.1/search?first_name=Jo&ids[]=1",
]
UNCLOSED = ["", "```sql\nSELECT 1", "~~~", "<!-- a", "<pre>", "<table><tr><td>", "<details>", "<style>", "$$", "1. a"]


def generate_cells(rng):
    def phrase(words=WORDS):
        return " ".join([*rng.choices(words, k=rng.randint(1, 4)), str(rng.randrange(10**6))])

    for _ in range(25):
        image = rng.choice(["![](attachment:a)", "![][a]\n\n[a]: attachment:a", "<img src=attachment:a width=9>"])
        table = f"| a | b |\n|-|-|\n| **{phrase(WORDS[:10])}** | `x \\| y` |"
        source = "\n\n".join([f"## {phrase(WORDS[:10])}", image, table, rng.choice(UNCLOSED)])
        yield new_markdown_cell(source, attachments={"a": picture(rng.randbytes(9)).data})
        frame = pd.DataFrame({phrase(): [phrase(), phrase()], rng.choice(WORDS): [rng.random(), rng.random()]})
        ending = rng.choice([".\n", "\n"])
        text = printed(phrase() + ending + phrase() + ending, rng.choice(["stdout", "stderr"]))
        yield code(*rng.sample([text, shown(frame), picture(rng.randbytes(9))], 3), source='input("Kill")')


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "name"), [(1, "a.md"), (2, "a.md"), (3, "a.html")])
def test_every_line_table_cell_heading_and_picture_is_rendered(tmp_path, seed, name):
    nbformat.write(new_notebook(cells=list(generate_cells(random.Random(seed)))), tmp_path / "a.ipynb")
    items = list(compare_hand_in(tmp_path / "a.ipynb", tmp_path / "report" / name))
    assert {kind for _, _, kind, _ in items} == {"line", "table cell", "heading", "picture"}
    assert [item for item in items if item[0] != "shown"] == []


def test_markdown_keeps_its_structure(export):
    source = "3. a **b:** *c*\n   - [`d`](https://a.org/?a&b)\n4. e\n   ```sql\n   f\n\n   g\n   ```\n\n> h  \n> ~~i~~"
    source += "\n\n- [x] j\n- [ ] k"
    pages = render_hand_in(export(new_markdown_cell(source))), render_on_github(source)
    actual, expected = ([(tag.name, tag.attrs, tag.text.split()) for tag in page.select(":not(p)")] for page in pages)
    assert actual == expected


@pytest.mark.parametrize("name", ["a.md", "a.html"])
def test_words_in_angle_brackets_stay_text_and_html_keeps_working(export, name):
    words = "List<User>, /<id>/<int:id>/<path>, List<Object>, <title>, <user id=1>Ann</user>, List<?> and Map<?>"
    markup = {
        "<B>fast</B><!-- <note> -->": "fast",
        "<center>Map<String, User> <address>here</address></center>": "Map<String, User> here",
        "<User>\n*alone*": "<User> alone",
        "`<id>` $a<b>c<id>$ <https://example.org>": "<id> $a<b>c<id>$ https://example.org",
        "```\n<id>\n```": "<id>",
        '<svg viewBox="0 0 9 9"><path d="M0 0"/></svg> <path>': "<path>",
    }
    page = render_hand_in(export(*map(new_markdown_cell, [words, *markup]), name=name))
    assert " ".join(page.text.split()).endswith(" ".join([words, *markup.values()]))
    assert page.select_one("b, strong").text == "fast"
    assert [link["href"] for link in page("a")] == ["https://example.org"]
    assert page.img
    assert not export.stderr


@pytest.mark.parametrize("name", ["a.md", "a.html"])
def test_backticks_in_values_and_names_stay_in_lab_6s_finding(export, name):
    names, plan = ["`a", "b``*c*", " d "], Plan('Index Scan using "`a" on users')
    plan.bindings = "$1 = 'O`Neil', $2 = '<id>'"
    use = IndexUse([Index(1, each, "", 1, 1) for each in names], scans=0, searches=1, collation="C")
    lines = {"Plan": index_finding._describe_plans("Seq Scan on users", plan, use)}
    finding = lab_report.build_finding_list(lines, {}, index_finding.describe_ignored_index(use))
    page = render_hand_in(export(code(displayed(finding.data)), name=name))
    expected = [*names, plan.bindings, "Seq Scan on users", 'Index Scan using "`a"']
    assert [element.text for element in page("code")] == expected


@pytest.mark.parametrize("name", ["a.md", "a.html"])
def test_formulas_json_and_svg_are_kept(export, name):
    output = export(
        new_markdown_cell("$N = X*R*k$ costs $5.\n\nSo\n$$\na \\\\\n- b\n=\nc\n$$"),
        new_markdown_cell(r"So \begin{cases}a*b*c\\d\end{cases}"),
        new_markdown_cell("| a | b |\n|-|-|\n| $|x|$ | 7 |"),
        code(displayed({"text/latex": r"$\{x\}$"}), displayed({"application/json": {"lost": 4}})),
        code(displayed({"text/html": '<div><svg viewBox="0 0 9 9"><text>я</text></svg></div>'})),
        name=name,
    )
    page = render_hand_in(output)
    for text in ("$N = X*R*k$ costs $5.", r"a \\ - b = c", r"$\{x\}$", '"lost": 4', "$|x|$ 7", r"a*b*c\\d"):
        assert text in " ".join(page.text.split())
    assert page.img
    assert not export.stderr


def test_names_omissions_and_masks_only_on_stderr(export):
    cells = [
        code(displayed({"application/vnd.plotly.v1+json": {}})),
        code(displayed({"text/html": "<div></div><script>draw()</script>"})),
        new_markdown_cell("![](missing.png)"),
        new_markdown_cell("![](https://example.org/a.png)"),
        code(printed("password=Zq7x-1")),
        code(displayed({"application/vnd.plotly.v1+json": {}, **picture(b"static").data})),
        code(printed("cell 1: left out"), source="# Export\n!labkit hand-in a.ipynb"),
    ]
    assert not re.search("left out|Zq7x", export(*cells, name="a.html").read_text())
    assert re.findall(r"(?m)^cell (\d)", export.stderr) == list("123457")
    assert "Zq7x" not in export.stderr
    assert "Zq7x" in export(*cells, options=["--no-mask"]).read_text()


def test_text_beside_a_picture_formula_or_export_is_kept_or_named(export):
    text = r"3$\times$ faster, 5$\pm$1 ms"
    output = export(
        new_markdown_cell(text),
        code(displayed({"image/png": "AAAA", "text/html": '<p>lost 3</p><img src="data:image/png;base64,AAAA">'})),
        code(printed("7001 rps"), source="!./bench && labkit hand-in a.ipynb"),
    )
    assert render_hand_in(output).text.split() == f"{text} lost 3".split()
    assert export.stderr.startswith("cell 3: left out the printed text")


def test_odd_input_neither_blocks_the_export_nor_controls_the_terminal(tmp_path):
    os.mkfifo(tmp_path / "pipe.png")
    table = displayed({"text/html": "<table><tr><td colspan=5000 rowspan=5000>a"})
    cells = [new_markdown_cell("![](pipe.png) ![](a%1bc.png)"), code(printed("\udcff.csv"), table)]
    (tmp_path / "a.ipynb").write_text(json.dumps(new_notebook(cells=cells)))
    assert r"a\x1bc.png" in run_hand_in(tmp_path / "a.ipynb").stderr
    page = render_hand_in(tmp_path / "a.md")
    assert r"\udcff.csv" in page.text
    assert len(page("th")) == 1000


def test_only_unanswered_questions_are_left_out(export):
    def question(text, answer=""):
        return new_markdown_cell(text + answer, metadata={"tags": ["question"], "labkit": {"question": text}})

    cells = question("A?"), question("B?", " b"), question("C?"), new_markdown_cell("c"), question("D?")
    assert render_hand_in(export(*cells, new_markdown_cell(""))).text.split() == ["B?", "b", "C?", "c"]
    assert re.findall(r"(?m)^cell (\d)", export.stderr) == ["1", "5"]
    cells = question("A?"), new_markdown_cell("## Next"), question("B?"), new_markdown_cell("## Answer\nb")
    assert render_hand_in(export(*cells)).text.split() == ["Next", "B?", "Answer", "b"]


def tagged(tag, cell, **labkit):
    cell = new_markdown_cell(cell) if isinstance(cell, str) else cell
    cell.metadata.update(tags=[tag], labkit=labkit)
    return cell


def test_summary_and_its_heading_move_below_the_title(export):
    output = export(
        tagged("instructions", "# Title\n\nRun all.\n\n## Load"),
        code(printed("Evidence.")),
        tagged("instructions", "## Empty"),
        code(displayed({"text/html": "<h2>Warnings</h2>Lag."})),
        tagged("instructions", "## Finding"),
        tagged("summary", code(printed("Faster."))),
        new_markdown_cell("End."),
    )
    assert " ".join(render_hand_in(output).text.split()) == "Title Finding Faster. Load Evidence. Warnings Lag. End."


@pytest.mark.parametrize(
    ("answer", "next_cell", "expected"),
    [
        ("*Write.*", "", ""),
        ("*Write.*", "## Next\nText", "Next Text"),
        ("CPU", "", "Why? CPU"),
        ("*Write.*\n\nCPU", "", "Why? CPU"),
        ("*Write. CPU*", "", "Why? CPU"),
        ("*Write.*", "CPU", "Why? CPU"),
    ],
)
def test_placeholder_is_no_answer_and_never_appears(export, answer, next_cell, expected):
    cells = tagged("question", "Why?", question="Why?"), tagged("answer", answer, placeholder="*Write.*")
    assert render_hand_in(export(*cells, new_markdown_cell(next_cell))).text.split() == expected.split()


PLACEHOLDERS = ["*Double-click here, and write your answer.*", "*Click here, press Enter, and write your answer.*"]


@pytest.mark.parametrize("shown", PLACEHOLDERS)
@pytest.mark.parametrize("recorded", PLACEHOLDERS)
def test_placeholder_of_any_release_is_no_answer(export, shown, recorded):
    cells = tagged("question", "Why?", question="Why?"), tagged("answer", shown, placeholder=recorded)
    assert render_hand_in(export(*cells)).text.split() == []


@pytest.mark.parametrize(("answer", "expected"), [("", []), ("\nCPU", ["Why?", "CPU"]), (" CPU?", ["Why?", "CPU?"])])
def test_keeps_answer_below_the_hint_of_a_saved_lab(export, answer, expected):
    hint = tagged("instructions", f"Hint: which resource?{answer}\n\n## Clean up\n\nThis deletes the cluster.")
    assert render_hand_in(export(tagged("question", "Why?", question="Why?"), hint)).text.split() == expected


@pytest.mark.parametrize(
    ("source", "answer", "expected"),
    [
        ("Why?\n\nHint: which limit? See `bars(x)`.", "", ""),
        ("Why?", "", ""),
        ("Why?\n\nHint: which\nlimit? See `bars(x)`.", "CPU", "Why? CPU"),
        ("Why?\nA\nHint: which limit? B. See `bars(x)`.    C\n\nD", "", "Why? A B. C D"),
        ("Why?\n\nHint: mine\n\nHint: which limit?", "Hint: too", "Why? Hint: mine Hint: too"),
        ("Why?\n\nHint: which (CPU) limit? See `bars(x)`.", "", "Why? Hint: which (CPU) limit?"),
    ],
)
def test_hint_is_left_out_and_the_students_text_stays(export, source, answer, expected):
    question = tagged("question", source, question="Why?\n\nHint: which limit? See `bars(x)`.")
    assert render_hand_in(export(question, tagged("answer", answer))).text.split() == expected.split()


@pytest.mark.parametrize("lab", lab_notebooks.list_lab_notebooks(), ids=lambda lab: lab.stem)
def test_no_lab_hands_in_a_hint(export, lab):
    cells = [cell for cell in nbformat.read(lab, as_version=4).cells if cell.cell_type == "markdown"]
    answers = [cell for cell in cells if "answer" in cell.metadata.get("tags", [])]
    for cell in answers:
        cell.source = "Мой ответ."
    text = export(*cells).read_text()
    assert text.count("Мой ответ.") == len(answers)
    assert not re.search(r"(?i)\bhint\b", text)


@pytest.mark.parametrize("name", ["a.md", "a.html"])
def test_expected_error_is_shown_as_masked_text(export, name):
    error = new_output("error", ename="OSError", evalue="<b>\n```\npostgres://a:xK39fjq2Lp@db", traceback=["frame"])
    page = render_hand_in(export(tagged("raises-exception", code(error)), code(printed("xK39fjq2Lp")), name=name))
    assert page.pre.text.startswith("OSError: <b>\n```\npostgres://a:")
    assert not re.search("xK39fjq2Lp|frame|incomplete", page.text)


def test_allow_errors_names_failed_and_unrun_cells(export):
    output = export(
        tagged("papermill-error-cell-tag", "An Exception was encountered"),
        new_markdown_cell("# Title"),
        code(printed("Result."), new_output("error", ename="KeyError", evalue="'pg4'", traceback=[])),
        new_code_cell("1"),
        options=["--allow-errors"],
    )
    assert export.stderr.splitlines() == ["cell 3: failed with KeyError", "cell 4: has not been run"]
    assert [line for line in render_hand_in(output).text.splitlines() if line] == [
        "Title",
        "This report is incomplete. Cell 3 failed with KeyError. Cells that have not been run: 4.",
        "Cell 3 failed with KeyError.",
        "Result.",
        "KeyError: 'pg4'",
        "Cell 4 has not been run.",
    ]


@pytest.mark.parametrize(
    ("first_count", "last_tags", "not_run"), [(None, [], []), (None, ["summary"], [4]), (1, [], [2, 4])]
)
def test_stripped_execution_counts_do_not_mean_that_cells_were_not_run(export, first_count, last_tags, not_run):
    cells = [new_code_cell("a = 1", execution_count=first_count), new_code_cell("b = 2")]
    cells += [new_code_cell("print(a)", outputs=[printed("Result.")]), new_code_cell("c", metadata={"tags": last_tags})]
    assert "Result." in export(*cells, options=["--allow-errors"]).read_text()
    assert find_incomplete_cells(cells).not_run == not_run
    assert ("not been run" in export.stderr) == bool(not_run)


def test_columns_of_quantities_are_right_aligned(export):
    frame = pd.DataFrame({"a": ["1,024", "3.5 ms"], "b": ["−2 % (−5 to +1)", ""], "c": ["2 replicas", "1"]})
    assert "| --: | --: | --- |\n" in export(code(shown(frame))).read_text()


@pytest.mark.parametrize("lab", [1, 2, 4])
def test_all_questions_of_an_untouched_lab_are_unanswered(export, lab):
    cells = nbformat.read(lab_notebooks.list_lab_notebooks()[lab - 1], as_version=4).cells
    export(*(cell if cell.cell_type == "markdown" else code(picture(b"chart")) for cell in cells))
    assert (
        export.stderr.count("unanswered question") == sum("question" in c.metadata.get("tags", []) for c in cells) > 0
    )


@pytest.mark.parametrize("level", [0, 1, 2])
def test_keeps_an_old_picture_that_another_document_shows(export, level):
    output = export(code(picture(b"first")), name="report/a.md")
    (chart,) = output.parent.glob("*/*.png")
    (output.parents[level] / "README.md").write_text(f"![](<{chart.relative_to(output.parents[level])}>)")
    export(code(picture(b"second")), name="report/a.md")
    assert chart.exists()
