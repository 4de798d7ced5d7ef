"""The parameter cell of a lesson, with each parameter's default, meaning and choices."""

from __future__ import annotations

import json
from typing import get_origin

from generate.markdown import join_words
from labkit.course.runtime.lesson_spec import Lesson
from labkit.errors import BadInput
from labkit.kit.parameters.base import Parameters


def render_parameter_cell(lesson: Lesson) -> str:
    """Render a lesson's parameter cell, starting with the parameters that the lesson discusses.

    Every parameter is listed, because papermill warns about any that the cell lacks.
    """
    versions = f"True: the short version, about {lesson.quick_s} s; False: the full one"
    lines = [f"quick = None  # {versions}; None: short in JupyterLab, full in papermill"]
    lines += [
        _format_assignment(lesson, name, value)
        for name, value in lesson.parameter_cell_values().items()
        if name != "quick"
    ]
    first = 1 + len(lesson.main_parameters)
    return "\n".join([*lines[:first], "", "# This lesson needs no change below this line.", *lines[first:]])


def _format_assignment(lesson: Lesson, name: str, value: object) -> str:
    comment = lesson.main_parameters.get(name) or _describe_parameter(lesson.parameter_class, name)
    if value is None:
        first, second = ("JupyterLab", "papermill") if name in lesson.interactive_defaults else ("short", "full")
        interactive_value = lesson.interactive_parameters()[name]
        full_value = lesson.full_run_parameters()[name]
        comment = f"[{first}: {_format_literal(interactive_value)}, {second}: {_format_literal(full_value)}] {comment}"
    return f"{name} = {_format_literal(value)}  # {comment}"


def _describe_parameter(parameter_class: type[Parameters], name: str) -> str:
    return f"{parameter_class.model_fields[name].description}{_describe_choices(parameter_class, name)}"


def _format_literal(value: object) -> str:
    if isinstance(value, str):
        return json.dumps(value, ensure_ascii=False)
    is_round = isinstance(value, int | float) and value >= 10_000 and 0 in (value % 1000, value % 1024)
    return f"{value:_}" if is_round else repr(value)


def _describe_choices(parameter_class: type[Parameters], name: str) -> str:
    descriptions = [
        description
        for value in parameter_class.choices().get(name, ())
        if (description := _describe_choice(parameter_class, name, value))
    ]
    if not descriptions:
        return ""
    if get_origin(parameter_class.model_fields[name].annotation) is tuple:
        return f" (any of {', '.join(descriptions)})"
    # Use commas if the last choice has a condition: "a or b with c" would suggest that a needs c too.
    return f" ({', '.join(descriptions) if ' with ' in descriptions[-1] else join_words(descriptions, 'or')})"


def _describe_choice(parameter_class: type[Parameters], name: str, value: str) -> str:
    """Describe one choice of a parameter, with the provider that it requires, if any.

    For `provider` itself, name the other choice that the provider requires, or return "" if it can never be used.
    """
    if _is_valid(parameter_class, {name: value}):
        return value
    for other, choices in parameter_class.choices().items():
        if (name == "provider") != (other == "provider"):
            for choice in choices:
                if _is_valid(parameter_class, {name: value, other: choice}):
                    return f"{value} with {other} {choice}"
    return "" if name == "provider" else value


def _is_valid(parameter_class: type[Parameters], values: dict[str, str]) -> bool:
    try:
        parameter_class.model_validate(values)  # not `build`, which reads attached servers from the environment
    except BadInput:
        return False
    return True
