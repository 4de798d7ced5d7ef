"""The index at the end of docs/api.md: one line for each public name."""

import inspect
import re
from collections.abc import Collection
from types import ModuleType

import click

import labkit
from generate.docstrings import convert_to_markdown
from generate.markdown import format_heading_link, format_table

_MODULES = ("frames", "tables", "plots", "sentences")
_MAIN, _EXPERIMENTS, _ERRORS = "Functions and classes", "Experiments", "Exceptions"
_PANELS = "Panels"
_INTRODUCTIONS = {
    _MAIN: "",
    _EXPERIMENTS: "A class holds the parameters of an [experiment](experiments.md), and a function runs it.",
    _ERRORS: "",
    "labkit.frames": "These functions return a run's data for analysis, most of them as a DataFrame.",
    "labkit.tables": "The tables are DataFrames of text. In a comparison, A is the baseline and B the candidate.",
    "labkit.plots": "`side_by_side`, `by_users` and `cpu_shares` take runs. The other functions take DataFrames.",
    _PANELS: "Pass these to `labkit.plots.beside`.",
    "labkit.sentences": "A is the baseline, and B is the candidate.",
}
_CONSTANTS = {
    "labkit.__version__": "The version of labkit, as a string.",
    "labkit.plots.ORIGINAL": "The panels of [the original report](homework.md#the-original-report), by title.",
    "labkit.tables.FIGURES": "The heading that `figures` gives each column, by the column's name.",
}
"""Descriptions of the values that have no docstring at run time."""


def render_index(documented: Collection[str]) -> list[str]:
    """Render a table for each group of names. A name links to its full entry if `documented` has that heading."""
    groups: dict[str, list[tuple[str, str]]] = {title: [] for title in _INTRODUCTIONS}
    for name, value in sorted(_collect_public_names().items(), key=lambda item: item[0].lower().replace("_", "")):
        heading = name.removeprefix("labkit.") if inspect.isclass(value) else name
        has_section = heading in documented or heading in _INTRODUCTIONS
        label = format_heading_link(f"`{name}`", heading) if has_section else f"`{name}`"
        groups[_choose_group(name, value)].append((label, _summarize(name, value)))
    paragraphs = [
        "For the arguments and columns of a name without a link, use `help`, as in `help(labkit.frames.rounds)`. "
        "The [glossary](glossary.md) defines *arm*, *round* and *block*."
    ]
    for title, rows in groups.items():
        paragraphs += [f"### {title}", _INTRODUCTIONS[title], format_table(["name", "description"], rows)]
    return [paragraph for paragraph in paragraphs if paragraph]


def _collect_public_names() -> dict[str, object]:
    modules: dict[str, ModuleType] = {"labkit": labkit} | {f"labkit.{name}": getattr(labkit, name) for name in _MODULES}
    return {
        f"{prefix}.{name}": getattr(module, name)
        for prefix, module in modules.items()
        for name in _list_exports(module)
    }


def _list_exports(module: ModuleType) -> list[str]:
    """Return `__all__`, or else the public functions and classes that the module itself defines."""
    if hasattr(module, "__all__"):
        return list(module.__all__)
    defined = (name for name, value in vars(module).items() if inspect.getmodule(value) is module)
    return [name for name in defined if not name.startswith("_")]


def _choose_group(name: str, value: object) -> str:
    if isinstance(value, labkit.plots.Panel):
        return _PANELS
    if (module := name.rpartition(".")[0]) != "labkit":
        return module
    if inspect.isclass(value) and issubclass(value, Exception):
        return _ERRORS
    is_experiment = getattr(value, "__module__", "").endswith((".parameters", ".runner"))
    return _EXPERIMENTS if is_experiment else _MAIN


def _summarize(name: str, value: object) -> str:
    """Return the first paragraph of a docstring, or the description of a constant."""
    if name in _CONSTANTS:
        return _CONSTANTS[name]
    if isinstance(value, labkit.plots.Panel):
        return f"{value.title[0].upper()}{value.title[1:]}."
    has_own_docstring = callable(value) or inspect.ismodule(value)
    if not (has_own_docstring and value.__doc__):
        raise click.ClickException(f"{name} is public, so it needs a docstring, or a line in generate/api_index.py")
    first_paragraph = inspect.cleandoc(value.__doc__).partition("\n\n")[0]
    return convert_to_markdown(re.sub(r":+$", ".", first_paragraph))
