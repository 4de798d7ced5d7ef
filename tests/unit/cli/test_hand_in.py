"""`labkit hand-in` on small notebooks. tests/notebooks/test_labs.py runs it on the labs."""

import ast
import base64
import re
from urllib.parse import unquote

import nbformat
import pandas as pd
import pytest
from bs4 import BeautifulSoup
from fixtures.hand_ins import run_hand_in
from nbformat.v4 import new_code_cell, new_markdown_cell, new_notebook, new_output

from labkit._internal.full_text_frame import FullTextFrame


def code(*outputs, source="x"):
    return new_code_cell(source, outputs=list(outputs), execution_count=1)


def printed(text, name="stdout"):
    return new_output("stream", name=name, text=text)


def shown(frame):
    return new_output("display_data", {"text/html": frame._repr_html_()})


def picture(content):
    return new_output("display_data", {"image/png": base64.b64encode(content).decode()})


@pytest.fixture
def export(tmp_path):
    """Return a function that exports cells, and returns the output's path."""

    def run(*cells, name="мой отчёт.md", options=(), exit_code=0):
        notebook, output = tmp_path / "работа.ipynb", tmp_path / "дз (3)" / name
        nbformat.write(new_notebook(cells=list(cells)), notebook)
        result = run_hand_in(notebook, "-o", output, *options)
        assert result.exit_code == exit_code, result.output
        return output

    return run


def test_keeps_headings_own_text_results_and_warnings(export):
    noise = "get-user on api: about 8 s\nget-user on api: 39 %, about 5 s left\nget-user on api: 100 %, took 8 s\n"
    output = export(
        new_markdown_cell("An Exception was encountered", metadata={"tags": ["papermill-error-cell-tag"]}),
        new_markdown_cell("# Отчёт\n\nRun all.\n\n## Empty\n\n## Load", metadata={"tags": ["instructions"]}),
        new_markdown_cell("См. [kit](../../docs/python.md#the-kit), [PG](https://example.org), `[a](1_b.ipynb)`"),
        code(
            printed(noise + "/home/me/x.py:3: UserWarning: pg2 lags.\n  warn()\n", "stderr"),
            printed("Готово? да\nwrites on pg1: a\n12 rows "),
            printed("were lost.\n"),
            new_output("display_data", {"text/html": "<span>✓ load took 8 s</span>"}),
            new_output("display_data", {"text/html": "<b>load</b><progress></progress>"}),
            new_output("display_data", {"application/vnd.jupyter.widget-view+json": {}, "text/plain": "VBox()"}),
            source='input("Готово? ")',
        ),
    )
    assert [line for line in output.read_text().splitlines() if line][:-1] == [
        "# Отчёт",
        "## Load",
        "См. kit, [PG](https://example.org), `[a](1_b.ipynb)`",
        "Warning: pg2 lags.",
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
    export(code(), name="report.pdf", exit_code=2)
    for text in ("", "[]", "{}", '{"nbformat": 4}'):
        (tmp_path / "bad.ipynb").write_text(text)
        assert run_hand_in(tmp_path / "bad.ipynb").exit_code == 2
    export(code(), new_code_cell(""), new_code_cell("1", metadata={"tags": ["skip-execution"]}))


def test_plans_and_log_entries_keep_their_lines_and_indentation(export):
    plan = [f"{' ' * depth}->  Filter: (a || $1 < '{'x' * 60}')" for depth in range(70)]
    log = FullTextFrame({"level": ["ERROR"], "message": [f"{'y' * 80}\n  DETAIL: z"]})
    text = export(code(shown(FullTextFrame({"QUERY PLAN": plan})), shown(log))).read_text()
    assert "\n".join(["```text", *plan, "```"]) in text
    assert f"| ERROR | {'y' * 80}<br>&nbsp;&nbsp;DETAIL: z |" in text
