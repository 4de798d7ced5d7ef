"""The parameter cell of a lesson, with each parameter's default, meaning and choices."""

from __future__ import annotations

import json
from typing import get_origin

from generate.markdown import listed
from labkit.course.runtime.lesson_spec import Lesson
from labkit.errors import BadInput
from labkit.experiments.parameters import Parameters


def parameter_cell(lesson: Lesson) -> str:
    """List every parameter, since papermill warns of a name that the cell lacks. The lesson's own come first."""
    versions = f"True: the short version, about {lesson.quick_s} s; False: the full one"
    lines = [f"quick = None  # {versions}; None: short in JupyterLab, full in papermill"]
    lines += [_line(lesson, name, value) for name, value in lesson.cell_values().items() if name != "quick"]
    first = 1 + len(lesson.shown)
    return "\n".join([*lines[:first], "", "# This lesson needs no change below this line.", *lines[first:]])


def _line(lesson: Lesson, name: str, value: object) -> str:
    comment = lesson.shown.get(name) or _meaning(lesson.parameters, name)
    if value is None:
        first, second = ("JupyterLab", "papermill") if name in lesson.in_person else ("short", "full")
        first_look = lesson.interactive_values()[name]
        comment = f"[{first}: {_literal(first_look)}, {second}: {_literal(lesson.full_values()[name])}] {comment}"
    return f"{name} = {_literal(value)}  # {comment}"


def _meaning(kind: type[Parameters], name: str) -> str:
    return f"{kind.model_fields[name].description}{_choices(kind, name)}"


def _literal(value: object) -> str:
    if isinstance(value, str):
        return json.dumps(value, ensure_ascii=False)
    is_round = isinstance(value, int | float) and value >= 10_000 and 0 in (value % 1000, value % 1024)
    return f"{value:_}" if is_round else repr(value)


def _choices(kind: type[Parameters], name: str) -> str:
    words = [said for word in kind.choices().get(name, ()) if (said := _offered(kind, name, word))]
    if not words:
        return ""
    if get_origin(kind.model_fields[name].annotation) is tuple:
        return f" (any of {', '.join(words)})"
    # "a or b with c" would say that a needs c too.
    return f" ({', '.join(words) if ' with ' in words[-1] else listed(words, 'or')})"


def _offered(kind: type[Parameters], name: str, word: str) -> str:
    """A choice, with the provider that it needs; a provider with the choice that it needs, or empty if none helps."""
    if _possible(kind, {name: word}):
        return word
    for other, choices in kind.choices().items():
        if (name == "provider") != (other == "provider"):
            for choice in choices:
                if _possible(kind, {name: word, other: choice}):
                    return f"{word} with {other} {choice}"
    return "" if name == "provider" else word


def _possible(kind: type[Parameters], values: dict[str, str]) -> bool:
    try:
        kind.model_validate(values)  # not `build`, which asks the environment for attached servers
    except BadInput:
        return False
    return True
