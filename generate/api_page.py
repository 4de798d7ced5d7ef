"""The API reference in docs/api.md, rendered from signatures and docstrings."""

import functools
import inspect
import operator
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any

import click

import labkit
from generate.api_index import render_index
from generate.docstrings import convert_to_markdown
from generate.markdown import format_heading_link
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.providers.compose.containers import ServiceContainer
from labkit.kit.http_api import ApiRequest, ApiResponse, HttpApi
from labkit.labs.control_experiment import ControlExperiment
from labkit.labs.index_job import IndexJob
from labkit.labs.lab_job import LabJob
from labkit.labs.own_stack.homework_job import HomeworkJob
from labkit.labs.own_stack.stack_job import StackJob


@dataclass(frozen=True)
class DocumentedClass:
    """A class of the reference. `variable` names an instance in the headings, and `omitted` members are left out."""

    cls: type
    variable: str
    omitted: Collection[str] = ()


FUNCTIONS = {
    "Starting and finding clusters": ("up", "down", "cluster", "compose", "seed", "start_lab"),
    "Measuring": ("load_test", "background_load", "http", "record", "audit", "run", "explain"),
    "Checking your backend": ("find_backend", "fit_users", "check_reads"),
    "Analysing runs": (
        *("open_run", "runs", "from_requests", "compare", "compare.arms", "expect", "verdicts", "reference"),
        "collect",
        *("frames.faults", "frames.errors", "frames.not_measured"),
        *("frames.side_by_side", "tables.side_by_side", "plots.side_by_side", "plots.by_users"),
        *("frames.saturation", "plots.cpu_shares"),
    ),
}
_RUN_STORAGE_MEMBERS = (
    *("open_table_writer", "record_blocks", "record_event", "set_status", "update"),
    *("epoch_ns", "find_damaged_files", "has_table", "iter_table_batches", "notebook_path"),
    *("hold_lock", "now_ns", "report_path", "summary"),
)
CLASSES = (
    DocumentedClass(labkit.Cluster, "cluster", ("partitioned", "wait_streaming")),
    DocumentedClass(labkit.TemporaryCluster, "cluster", dir(labkit.Cluster)),
    DocumentedClass(ComposeCluster, "stack"),
    DocumentedClass(ServiceContainer, "container", set(dir(ServiceContainer)) - {"kill", "start", "stop"}),
    DocumentedClass(labkit.Node, "node", ("is_frozen", "session")),
    DocumentedClass(HttpApi, "api", ("has_login", "has_same_session", "repeat_login", "delete", "patch", "put")),
    DocumentedClass(ApiRequest, "request", ("prepare_for_load",)),
    DocumentedClass(ApiResponse, "response"),
    DocumentedClass(labkit.Backend, "backend"),
    DocumentedClass(labkit.BackgroundLoad, "load"),
    DocumentedClass(labkit.Recording, "recording", ("run", "start", "stop")),
    DocumentedClass(labkit.RowAudit, "audit"),
    DocumentedClass(labkit.Run, "run", _RUN_STORAGE_MEMBERS),
    DocumentedClass(LabJob, "job"),
    DocumentedClass(ControlExperiment, "control_kill", ("mode_by_hand",)),
    DocumentedClass(HomeworkJob, "job", ("parameters", "show_conditions")),
    DocumentedClass(IndexJob, "job", set(dir(StackJob))),
    DocumentedClass(labkit.Answer, "answer", set(dir(labkit.Answer)) - {"heading"}),
)
_PROPERTY_TYPES = (property, functools.cached_property)


def render_reference() -> str:
    """Render the table of contents, the functions, the classes and the index."""
    sections = {
        title: _render_entries({f"labkit.{name}": operator.attrgetter(name)(labkit) for name in names})
        for title, names in FUNCTIONS.items()
    }
    classes = {documented.cls.__name__: _render_class(documented) for documented in CLASSES}
    parts = [
        f"- Functions: {', '.join(format_heading_link(title, title) for title in sections)}\n"
        f"- Classes: {', '.join(format_heading_link(name, name) for name in classes)}\n"
        "- [Index](#index): one line for each other function and class, and for each exception"
    ]
    for title, paragraphs in (sections | classes | {"Index": render_index()}).items():
        parts += [f"## {title}", *paragraphs]
    return "\n\n".join(parts)


def _render_class(documented: DocumentedClass) -> list[str]:
    """Render a class's docstring and members, except those that the section of its base class describes."""
    cls = documented.cls
    base = next((other.cls for other in CLASSES if other.cls in cls.__bases__), None)
    members = {}
    for name in dir(cls):
        member = inspect.getattr_static(cls, name, None)
        if isinstance(member, staticmethod):
            member = member.__func__
        is_public = not name.startswith("_") and name not in documented.omitted
        if is_public and (inspect.isfunction(member) or isinstance(member, _PROPERTY_TYPES)):
            inherited = inspect.getattr_static(base, name, None)
            if inherited is None or inspect.getdoc(inherited) != inspect.getdoc(member):
                members[f"{documented.variable}.{name}"] = member
    paragraphs = [_render_docstring(cls.__name__, cls)]
    if base:
        paragraphs.append(f"This class extends {format_heading_link(base.__name__, base.__name__)}.")
    return [*paragraphs, *_render_entries(members)]


def _render_entries(entries: Mapping[str, Any]) -> list[str]:
    """Render functions, methods or properties, after an index if there are more than three."""
    paragraphs = []
    if len(entries) > 3:
        paragraphs.append(", ".join(format_heading_link(name.partition(".")[2], name) for name in entries))
    for name, value in entries.items():
        paragraphs.append(f"### {name}")
        if not isinstance(value, _PROPERTY_TYPES):
            paragraphs.append(f"`{name}({_format_parameters(value)})`")
        paragraphs.append(_render_docstring(name, value))
    return paragraphs


def _render_docstring(name: str, value: object) -> str:
    if not (docstring := inspect.getdoc(value)):
        raise click.ClickException(f"{name} is in the API reference, so it needs a docstring")
    if value is labkit.background_load:
        docstring = _replace_option_table(name, docstring)
    return convert_to_markdown(docstring.strip())


def _replace_option_table(name: str, docstring: str) -> str:
    """Refer to `help` in place of the last two paragraphs: a table that repeats `load_test`'s, and its introduction."""
    *description, _introduction, _table = docstring.split("\n\n")
    return "\n\n".join([*description, f"`help({name})` lists the options and their defaults."])


def _format_parameters(function: Callable[..., object]) -> str:
    """Format the names and defaults. Annotations are left out, because many of them are internal aliases."""
    parts: list[str] = []
    for name, parameter in inspect.signature(function).parameters.items():
        if parameter.kind is parameter.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        if parameter.default is not parameter.empty:
            parts.append(f"{name}={_format_default(parameter.default)}")
        elif name != "self":
            parts.append(str(parameter.replace(annotation=parameter.empty)))
    return ", ".join(parts)


def _format_default(value: object) -> str:
    """Format a literal. Other values become `...`, because their repr can differ between processes."""
    is_literal = value is None or isinstance(value, str | int | float | tuple)
    return repr(value).replace("'", '"') if is_literal else "..."
