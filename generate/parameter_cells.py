"""The parameters of a lesson: the few in its cell, and the list of all, with default, meaning and choices."""

from __future__ import annotations

import html
import json
from typing import get_origin

from generate.pages import listed
from labkit.errors import BadInput
from labkit.experiments.parameters import Parameters
from labkit.experiments.teaching.declared import Lesson


def shown_cell(lesson: Lesson) -> str:
    said = {name: comment or _meaning(lesson.parameters, name) for name, comment in lesson.shown.items()}
    said["quick"] = f"the short version, about {lesson.quick_s} s; False: the full one"
    return "\n".join(f"{name} = {_literal(value)}  # {said[name]}" for name, value in lesson.cell().items())


def list_of_all(lesson: Lesson) -> str:
    """Markdown that is folded to one line. It has the tag `parameters`: papermill reads its names line by line, warns
    of none of them, and sets them after it. The last line has an `=`, or papermill would add it to the last default."""
    lines = ["quick = False  # the short version", *_lines(lesson)]
    return "\n".join(
        [
            f"<details><summary>All {len(lines)} parameters: any of them can be added to the cell above</summary><pre>",
            *(html.escape(line, quote=False) for line in lines),
            "</pre>These are the defaults of the full version. What you set wins over <code>quick = True</code>."
            "</details>",
        ]
    )


def _lines(lesson: Lesson) -> list[str]:
    kind = lesson.parameters
    defaults = {row["name"]: row["default"] for row in kind.table()} | dict(lesson.defaults)
    return [f"{name} = {_literal(value)}  # {_meaning(kind, name)}" for name, value in defaults.items()]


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
