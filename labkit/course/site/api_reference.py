"""The API reference pages, generated from the docstrings of labkit's public names."""

import inspect
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import labkit
from labkit import errors
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.kit.parameters.base import Parameters

_SECTIONS = {
    "Functions": "The functions to call from a notebook or a script.",
    "Classes": "The types that the functions take and return.",
    "Parameters of experiments": "The parameters of `labkit.run(name, …)` for each experiment.",
    "Modules": "Groups of functions: `labkit.frames.rounds(run)`.",
    "Errors": "All errors derive from `LabkitError`.",
}


def render_pages() -> dict[str, str]:
    """Return one MyST Markdown page per section, by file name. Sphinx reads the docstrings during the build."""
    parts: dict[str, list[str]] = {section: [] for section in _SECTIONS}
    error_names = [name for name, value in vars(errors).items() if isinstance(value, type) and hasattr(labkit, name)]
    for name in sorted({*dir(labkit), *error_names}, key=str.lower):
        section, text = _render_reference_entry(name, getattr(labkit, name))
        parts[section].append(text)
    for name, experiment in EXPERIMENTS.items():
        parts["Parameters of experiments"].append(
            f"## {name}\n\n{experiment.question}\n\n{_render_parameter_table(experiment.parameters)}"
        )
    return {
        f"{section.split()[0].lower()}.md": f"# {section}\n\n{_SECTIONS[section]}\n\n" + "\n\n".join(texts)
        for section, texts in parts.items()
    }


def _render_reference_entry(name: str, value: Any) -> tuple[str, str]:
    """Return the section that a public name belongs in, and the Markdown that documents it."""
    if isinstance(value, ModuleType):
        summary = inspect.cleandoc(value.__doc__ or "").split("\n\n")[0]
        text = f"## labkit.{name}\n\n{summary}\n\n" + "\n".join(
            _format_autodoc_directive("function", f"labkit.{name}.{member}")
            for member in _iter_public_function_names(value)
        )
        return "Modules", text
    if not isinstance(value, type):
        return "Functions", _format_autodoc_directive("function", f"labkit.{name}")
    if issubclass(value, Exception):
        return "Errors", _format_autodoc_directive("exception", f"labkit.{name}")
    options = [":members:"]
    if value is labkit.Run:  # Run inherits its analysis methods
        options.append(":inherited-members:")
    return "Classes", _format_autodoc_directive("class", f"labkit.{name}", *options)


def _format_autodoc_directive(kind: str, name: str, *options: str) -> str:
    lines = "".join(f"   {option}\n" for option in options)
    return f"```{{eval-rst}}\n.. auto{kind}:: {name}\n{lines}```\n"


def _iter_public_function_names(module: ModuleType) -> Iterator[str]:
    """Iterate over the names of the functions in a module's `__all__`."""
    return (name for name in module.__all__ if inspect.isfunction(getattr(module, name)))


def _render_parameter_table(parameters: type[Parameters]) -> str:
    rows = [
        f"| `{row['name']}` | `{row['default']!r}` | {row['range']} | {row['meaning']} |" for row in parameters.table()
    ]
    return "\n".join(["| name | default | range | meaning |", "|---|---|---|---|", *rows])
