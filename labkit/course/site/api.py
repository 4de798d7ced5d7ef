"""The reference of labkit's public names, written from their docstrings."""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import labkit
from labkit import errors
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.experiments.parameters import Parameters

_KINDS = {
    "Functions": "What a notebook or a script calls.",
    "Classes": "What they take and return.",
    "Parameters of experiments": "What `labkit.run(name, …)` takes for each experiment.",
    "Modules": "Groups of functions: `labkit.frames.rounds(run)`.",
    "Errors": "All are a `LabkitError`.",
}


def pages() -> dict[str, str]:
    """File name -> a page in MyST's Markdown, one for each kind; Sphinx reads the docstrings as it builds."""
    parts: dict[str, list[str]] = {kind: [] for kind in _KINDS}
    raised = [name for name, kind in vars(errors).items() if isinstance(kind, type) and hasattr(labkit, name)]
    for name in sorted({*dir(labkit), *raised}, key=str.lower):
        kind, text = _entry(name, getattr(labkit, name))
        parts[kind].append(text)
    for name, experiment in EXPERIMENTS.items():
        parts["Parameters of experiments"].append(
            f"## {name}\n\n{experiment.question}\n\n{_table(experiment.parameters)}"
        )
    return {
        f"{kind.split()[0].lower()}.md": f"# {kind}\n\n{_KINDS[kind]}\n\n" + "\n\n".join(texts)
        for kind, texts in parts.items()
    }


def _entry(name: str, value: Any) -> tuple[str, str]:
    if isinstance(value, ModuleType) and callable(value):  # Sphinx would not find its signature
        arguments = inspect.signature(value)
        plain = [each.replace(annotation=each.empty) for each in arguments.parameters.values()]
        head = f".. py:function:: labkit.{name}{inspect.Signature(plain)}"
        return "Functions", f"```{{eval-rst}}\n{head}\n\n{textwrap.indent(inspect.getdoc(value) or '', '   ')}\n```\n"
    if isinstance(value, ModuleType):
        text = f"## labkit.{name}\n\n{_summary(value)}\n\n" + "\n".join(
            _documented("function", f"labkit.{name}.{member}") for member in _functions(value)
        )
        return "Modules", text
    if not isinstance(value, type):
        return "Functions", _documented("function", f"labkit.{name}")
    if issubclass(value, Exception):
        return "Errors", _documented("exception", f"labkit.{name}")
    inherited = [":inherited-members:"] * (value is labkit.Run)  # what can be asked of a run is in a base of it
    return "Classes", _documented("class", f"labkit.{name}", ":members:", *inherited)


def _documented(kind: str, name: str, *options: str) -> str:
    lines = "".join(f"   {option}\n" for option in options)
    return f"```{{eval-rst}}\n.. auto{kind}:: {name}\n{lines}```\n"


def _summary(value: Any) -> str:
    """The first paragraph of its own docstring."""
    return (inspect.cleandoc(value.__doc__ or "")).split("\n\n")[0]


def _functions(module: ModuleType) -> Iterator[str]:
    """Those that a module offers: written in it, or in a module of its package."""
    for name, value in sorted(vars(module).items()) if hasattr(module, "__path__") else vars(module).items():
        if inspect.isfunction(value) and value.__module__.startswith(module.__name__) and not name.startswith("_"):
            yield name


def _table(parameters: type[Parameters]) -> str:
    rows = [
        f"| `{row['name']}` | `{row['default']!r}` | {row['range']} | {row['meaning']} |" for row in parameters.table()
    ]
    return "\n".join(["| name | default | range | meaning |", "|---|---|---|---|", *rows])
