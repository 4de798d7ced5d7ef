"""No export of a notebook shows the value of a parameter that is declared secret."""

import ast
import json
from pathlib import Path
from urllib.parse import quote_plus

import nbformat
import pytest
from fixtures.hand_ins import run_hand_in
from nbformat.v4 import new_code_cell, new_markdown_cell, new_notebook, new_output
from papermill.translators import PythonTranslator

import labkit
from labkit._internal.notice_records import FIGURES_MIME
from labkit._internal.secret_masking import SECRET_PARAMETERS
from labkit.kit.backend.discovery.backend_api import BackendApi
from labkit.labs.hand_in.masking import MASK, SecretMasker

# No field has a secret's name, so only the parameter's declaration can cause the masking.
MAKE_VALUE = {
    "basic_auth": lambda password: f"ann:{password}",
    "login_json": lambda password: {"id": 1, "pin": password},
    "register_json": lambda password: {"name": "{first}", "account": {"codes": [password]}},
}
TYPED, PASSED = "Wint3rKey77", "Summ3rKey88"
RUN = {"run": "a", "experiment": "load-test", "valid": True, "problems": [], "figures": [], "resources": []}


def write_notebook(path, name, *, by_papermill):
    outputs = [new_output("stream", text=f"sent {TYPED}\n"), new_output("display_data", {FIGURES_MIME: RUN})]
    source = f"vus = 7\n{name} = {MAKE_VALUE[name](TYPED)!r}"
    notebook = new_notebook(cells=[new_code_cell(source, metadata={"tags": ["parameters"]}, execution_count=1)])
    if by_papermill:
        passed = {name: MAKE_VALUE[name](PASSED)}
        notebook.metadata["papermill"] = {"parameters": passed, "end_time": "2026-01-01T00:00:00"}
        notebook.cells.append(new_code_cell(PythonTranslator.codify(passed), execution_count=2))
    notebook.cells += [new_code_cell("load()", outputs=outputs, execution_count=3), new_markdown_cell(f"`{source}`")]
    nbformat.write(notebook, path)


@pytest.mark.parametrize("by_papermill", [False, True])
@pytest.mark.parametrize("name", SECRET_PARAMETERS)
def test_a_secret_parameter_is_in_no_export(tmp_path, name, by_papermill):
    write_notebook(notebook := tmp_path / "saved_copy.ipynb", name, by_papermill=by_papermill)
    exports = {
        "collect": labkit.collect(tmp_path).to_csv(),
        "collect with resources": labkit.collect(tmp_path, resources=True).to_csv(),
        "the block that find_backend prints": str(BackendApi({name: MAKE_VALUE[name](TYPED)})),
    }
    for file, *options in (["text.md"], ["text.html"], ["code.md", "--code"], ["code.html", "--code"]):
        result = run_hand_in(notebook, "-o", tmp_path / file, *options)
        assert result.exit_code == 0, result.output
        exports[file] = result.output + (tmp_path / file).read_text()
    assert [export for export, text in exports.items() if TYPED in text or PASSED in text] == []
    assert "vus = 7" in exports["code.md"]
    assert (name if by_papermill else "vus") in exports["collect"]


@pytest.mark.parametrize(
    ("source", "template", "secret"),
    [
        *((f"{name} = {make(TYPED)!r}", "the backend rejected §", TYPED) for name, make in MAKE_VALUE.items()),
        (f'url = "postgresql://ann:{TYPED}@db/app"', "invalid literal for int(): '§'", TYPED),
        ("", "Command '['psql', 'postgresql://ann:§@db/app']' failed", "admin"),
        ("", "cannot connect to host=db password=§ user=ann", "admin"),
        ("", 'the response was {"token": "§"}', TYPED),
        ('password = "user"', 'password authentication failed for user "ann"', ""),
        ("", '{"password": "§"}', "12345"),
        ("", '{"password":"§"}', "admin"),
        ("", "curl -u ann:§ x", "admin"),
        ('dsn="host=db password=hunter2x"', "rejected §", "hunter2x"),
        ("%env PGPASSWORD=hunter2x", "rejected §", "hunter2x"),
        ('password = "connect"', "connection refused", ""),
        ("", "connect(password=None, port=1)", ""),
        ('login_json = {"pin": "My-Secret!"}', "rejected §", "My-Secret!"),
        ('login_json = dict(pin="4821")', "pin=§&id=4821 spin=4821 pin=48210", "4821"),
        ('login_json["pin"] = "4821"', "{'pin': '§'}", "4821"),
        ('login_json = {"pin": os.getenv("PIN", "4821")}', r'"{\"pin\":\"§\"}"', "4821"),
        ("vus = 7", "2 problems:\n- vus: 0 is out of range\n- users: 1 is out of range", ""),
    ],
)
def test_collect_masks_only_the_secrets_in_an_exception(tmp_path, source, template, secret):
    error = new_output("error", ename="ValueError", evalue=template.replace("§", secret), traceback=[])
    cells = [new_code_cell(source), new_code_cell("load()", outputs=[error])]
    nbformat.write(new_notebook(cells=cells), tmp_path / "failed.ipynb")
    assert labkit.collect(tmp_path).problem.tolist() == [f"ValueError: {template.replace('§', MASK)}"]


@pytest.mark.parametrize("secret", ["ann:admin", "ann:1", "ann:it's two words", ":x"])
@pytest.mark.parametrize(
    "template",
    [
        'basic_auth = "§"  # "user:password", for Basic authentication\nget_path = "/user"',
        'basic_auth: str | None = """§"""',
        'basic_auth = (\n    "§"\n)',
        'basic_auth = os.getenv("LOGIN", "§")',
        'basic_auth = user + "§"; mode = "async"',
        'login_json["pin"] = "§"',
        'basic_auth = basic_auth or "§"',
        'basic_auth = os.environ["LOGIN"] if batch else "§"\nmode = "async"',
        'basic_auth = getpass.getpass("Login? ")',
        'execute(parameters={"basic_auth": "§", "mode": "async"})',
        'execute(parameters=dict(basic_auth="§", mode="async"))',
        'login_json = {\n    "id": None,  # Ann\'s\n    "pin": "§",\n}\nmode = "async"',
        '# papermill a.ipynb b.ipynb -p basic_auth "§" -p mode "ANY 1"',
        'basic_auth = None  # "user:password"\nprint("basic_auth:", "unset")',
        'basic_auth = "{new.login}:{new.password}"',
    ],
)
def test_only_the_text_of_a_secret_parameter_is_masked(template, secret):
    source, masker = template.replace("§", secret), SecretMasker(new_notebook())
    assert masker.mask_code(source) == masker.mask_text(source) == template.replace("§", MASK)
    ast.parse(masker.mask_code(source))


def test_the_password_of_an_f_string_is_masked_in_outputs():
    masker = SecretMasker(new_notebook(cells=[new_code_cell('basic_auth = f"{user}:Wint3rKey77"')]))
    assert masker.mask_text("sent Wint3rKey77") == f"sent {MASK}"


@pytest.mark.parametrize(
    ("cell", "error", "problem"),
    [
        ({"source": ""}, {"evalue": None}, "ValueError"),
        ({"source": None}, {"data": None}, "ValueError"),
        ({}, {"evalue": "no rows"}, "ValueError: no rows"),
        ({"source": 1}, {}, "the notebook cannot be read"),
        ({"metadata": None}, {}, "the notebook cannot be read"),
    ],
)
def test_a_malformed_notebook_does_not_abort_collect(tmp_path, cell, error, problem):
    cells = [{"cell_type": "code", "metadata": {}, "outputs": [{"ename": "ValueError"} | error]} | cell]
    (tmp_path / "malformed.ipynb").write_text(json.dumps({"metadata": {}, "cells": cells}))
    assert labkit.collect(tmp_path).problem.item().startswith(problem)


@pytest.mark.parametrize("path_type", [str, Path])
def test_collect_reads_only_the_notebook_that_it_is_given(tmp_path, path_type):
    for run in ("a", "b"):
        output = new_output("display_data", {FIGURES_MIME: RUN | {"run": run, "figures": [{"value": 7}]}})
        nbformat.write(new_notebook(cells=[new_code_cell(outputs=[output])]), tmp_path / f"{run}.ipynb")
    table = labkit.collect(path_type(tmp_path / "b.ipynb"))
    assert table[["notebook", "run", "value"]].to_numpy().tolist() == [["b.ipynb", "b", 7]]
    (tmp_path / "notes.txt").touch()
    for name in ("missing.ipynb", "notes.txt"):
        with pytest.raises(labkit.BadInput, match="no notebook"):
            labkit.collect(path_type(tmp_path / name))


@pytest.mark.parametrize("name", ["login_json", "register_json"])
@pytest.mark.parametrize("secret", ["My-Secret!", "4821", "sunflower", "two words"])
def test_a_parameter_value_is_masked_after_its_field_name(tmp_path, name, secret):
    template = 'sent: POST /login {{"pin": "{0}"}} or pin={1}&id=1 or /login?pin={1}'
    error = new_output("error", ename="BadInput", evalue=template.format(secret, quote_plus(secret)), traceback=[])
    notebook = new_notebook(cells=[new_code_cell(f'{name} = {{"pin": "{secret}"}}', outputs=[error])])
    nbformat.write(notebook, tmp_path / "failed.ipynb")
    assert labkit.collect(tmp_path).problem.item() == f"BadInput: {template.format(MASK, MASK)}"
    assert SecretMasker(notebook).mask_text(error.evalue) == template.format(MASK, MASK)


@pytest.mark.parametrize("value", ["Moscow", "male", "1990-01-01", "4821", "Rostov-on-Don", "Hello!", "a@example.com"])
def test_an_ordinary_parameter_value_stays_in_prose_and_tables(value):
    masker = SecretMasker(new_notebook(cells=[new_code_cell(f'register_json = {{"about": "{value}"}}')]))
    prose = f"Most rows have {value} in the column about: {value}"
    assert masker.mask_markdown(prose) == prose
    assert masker.mask_table(["about"], [[value]]) == (["about"], [[value]])


def test_the_values_that_lab_4_proposes_stay_in_other_outputs():
    proposal = new_output("stream", text="register_json = {'city': 'Moscow'}")
    masker = SecretMasker(new_notebook(cells=[new_code_cell("register_json = None", outputs=[proposal])]))
    assert masker.mask_text('{"city": "Moscow"}') == '{"city": "Moscow"}'
