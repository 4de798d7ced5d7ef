"""docs/api.md renders docstrings as Markdown, and its examples match the signatures."""

import ast
import inspect
import operator
import re

import jedi
import nbformat
import pytest
from fixtures import manual_pages

import labkit
from generate import api_page, docstrings
from labkit.labs import lab_notebooks

PAGE = manual_pages.ROOT / "docs" / "api.md"


def test_examples_call_existing_functions_with_valid_arguments() -> None:
    owners = {"labkit": labkit, **{each.variable: each.cls for each in reversed(api_page.CLASSES)}}
    program = ast.parse("\n".join(code for _, code in manual_pages.read_code_blocks(PAGE)))
    checked = set()
    for call in (node for node in ast.walk(program) if isinstance(node, ast.Call)):
        owner, _, name = ast.unparse(call.func).partition(".")
        if owner in owners and name.removeprefix("plots.").isidentifier():
            arguments = call.args if owner == "labkit" else [None, *call.args]
            keywords = {keyword.arg: None for keyword in call.keywords if keyword.arg}
            inspect.signature(operator.attrgetter(name)(owners[owner])).bind(*arguments, **keywords)
            checked.add(owner)
    assert checked >= {"labkit", "cluster", "stack", "node", "api", "run"}


@pytest.mark.long
@pytest.mark.parametrize("lab", lab_notebooks.list_lab_notebooks(), ids=lambda lab: lab.stem)
def test_everything_that_a_lab_calls_is_in_the_reference(lab, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(jedi.settings, "cache_directory", str(tmp_path))  # workers would read half-written files
    code = "\n".join(cell.source for cell in nbformat.read(lab, as_version=4).cells if cell.cell_type == "code")
    script = jedi.Script(code, environment=jedi.InterpreterEnvironment())
    page, patterns = PAGE.read_text(encoding="utf-8"), set()
    for function in (node.func for node in ast.walk(ast.parse(code)) if isinstance(node, ast.Call)):
        name = ast.unparse(function)
        if re.fullmatch(r"labkit[.\w]+", name):
            patterns.add(f"`{name}[`(]")
        elif name.rpartition(".")[0] in ("job", "lab", "plan"):
            patterns.add(f"### {name}\n")
        elif isinstance(function, ast.Attribute):
            definitions = script.goto(function.end_lineno, function.end_col_offset - 1)
            if any(each.module_name.startswith("labkit") for each in definitions):
                patterns.add(rf"### \w+\.{function.attr}\n")
    assert len(patterns) > 10
    assert [pattern for pattern in patterns if not re.search(pattern, page)] == []


def list_described_names() -> list[str]:
    """List the names that have an entry or a row of the index, without the prefix `labkit.`."""
    page = PAGE.read_text(encoding="utf-8")
    functions = re.findall(r"(?m)^(?:### |\| `)labkit\.([\w.]+)", page)  # `### labkit.up` or "| `labkit.replay` | …"
    return [*functions, *(name for name in re.findall(r"(?m)^## (\w+)$", page) if name in labkit.__all__)]


def test_no_name_is_described_twice() -> None:
    described = list_described_names()
    assert {"up", "Cluster", "replay", "BadInput"} <= set(described)
    assert len(described) == len(set(described))


def test_every_public_function_that_a_page_notebook_or_example_calls_is_described() -> None:
    root = manual_pages.ROOT
    files = [*manual_pages.DOCS, root / "README.md", *root.glob("notebooks/**/[0-9]*.ipynb")]
    text = "\n".join(file.read_text(encoding="utf-8") for file in (*files, *root.glob("examples/*/*.py")))
    called = set(re.findall(r"\blabkit\.([\w.]+)\(", text))
    public = {name for name in called if name.partition(".")[0] in labkit.__all__}
    assert len(public) > 30
    assert public - set(list_described_names()) == set()


def test_options_are_tabulated_once() -> None:
    page = PAGE.read_text(encoding="utf-8")
    assert page.count("| option | default | meaning |") == 1
    assert "In this table of" not in page


def test_sections_become_lists_and_only_prose_is_escaped() -> None:
    docstring = (
        "Read <a>\nor `<b>`::\n\n    f()\n\n    g()\n\nArgs:\n    x, y: one\n        more: two.\n    z: docs/load.md."
    )
    assert docstrings.convert_to_markdown(docstring) == (
        "Read \\<a> or `<b>`:\n\n```python\nf()\n\ng()\n```\n\n"
        "Arguments:\n\n- `x`, `y`: one more: two.\n- `z`: [load.md](load.md)."
    )
