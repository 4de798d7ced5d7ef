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
from labkit import frames, plots, tables
from labkit.analysis.report import sentences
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
            patterns.add(f"`{name}`")
        elif name.rpartition(".")[0] in ("job", "lab", "plan"):
            patterns.add(f"### {name}\n")
        elif isinstance(function, ast.Attribute):
            definitions = script.goto(function.end_lineno, function.end_col_offset - 1)
            if any(each.module_name.startswith("labkit") for each in definitions):
                patterns.add(rf"### \w+\.{function.attr}\n")
    assert len(patterns) > 10
    assert [pattern for pattern in patterns if not re.search(pattern, page)] == []


def test_index_describes_every_public_name_once() -> None:
    index = PAGE.read_text(encoding="utf-8").partition("\n## Index\n")[2]
    listed = re.findall(r"(?m)^\| \[?`labkit\.([\w.]+)`\S* \| \w", index)  # | [`labkit.up`](#labkitup) | Start …
    public = {*labkit.__all__, "tables.side_by_side"}
    for name, module in {"frames": frames, "plots": plots, "sentences": sentences, "tables": tables}.items():
        statements = ast.parse(inspect.getsource(module)).body
        defined = [each.name for each in statements if isinstance(each, ast.FunctionDef | ast.ClassDef)]
        members = getattr(module, "__all__", defined)
        public.update(f"{name}.{member}" for member in members if not member.startswith("_"))
    assert public - set(listed) == set()
    assert len(listed) == len(set(listed))


def test_sections_become_lists_and_only_prose_is_escaped() -> None:
    docstring = (
        "Read <a>\nor `<b>`::\n\n    f()\n\n    g()\n\nArgs:\n    x, y: one\n        more: two.\n    z: docs/load.md."
    )
    assert docstrings.convert_to_markdown(docstring) == (
        "Read \\<a> or `<b>`:\n\n```python\nf()\n\ng()\n```\n\n"
        "Arguments:\n\n- `x`, `y`: one more: two.\n- `z`: [load.md](load.md)."
    )
