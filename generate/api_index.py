"""The index at the end of docs/api.md: one line for each exception, and for each function or class without an entry."""

import inspect
import operator
import re

import click

import labkit
from generate.docstrings import convert_to_markdown
from generate.markdown import format_table

_NAMES = (
    *("changes_chart", "command", "DatasetSpec", "exercises", "Failover", "FailoverDrill", "FailoverSteps"),
    *("frames.interleaved", "frames.per_second", "frames.resources", "frames.rounds"),
    *("lesson", "over_time", "playground", "replay", "sides_of"),
    *("tables.bottleneck", "tables.headline", "tables.two_runs", "throughput_chart"),
)
"""The names that a page, a notebook or an example uses, and that have no entry."""


def render_index() -> list[str]:
    """Render the tables of further functions and classes, and of the exceptions."""
    exceptions = sorted(name for name in vars(labkit)["__all__"] if _is_exception(getattr(labkit, name)))
    return [
        "For the arguments and columns of these names, use `help`, as in `help(labkit.frames.rounds)`. "
        "`help` also describes the rest of `labkit.__all__`, and the other helpers in `labkit.frames`, "
        "`labkit.tables` and `labkit.plots`. The [glossary](glossary.md) defines *arm*, *round* and *block*.",
        "### Other functions and classes",
        format_table(["name", "description"], map(_describe, _NAMES)),
        "### Exceptions",
        format_table(["name", "description"], map(_describe, exceptions)),
    ]


def _is_exception(value: object) -> bool:
    return inspect.isclass(value) and issubclass(value, Exception)


def _describe(name: str) -> tuple[str, str]:
    """Return a row of the index: the qualified name, and the first paragraph of its docstring."""
    if not (docstring := operator.attrgetter(name)(labkit).__doc__):
        raise click.ClickException(f"labkit.{name} is in the API reference, so it needs a docstring")
    first_paragraph = inspect.cleandoc(docstring).partition("\n\n")[0]
    return f"`labkit.{name}`", convert_to_markdown(re.sub(r":+$", ".", first_paragraph))
