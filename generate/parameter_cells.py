"""The parameter cell of a lesson: the few values that the lesson invites the reader to change."""

import json

from generate.markdown import join_words
from labkit.course.runtime.lesson_spec import Lesson
from labkit.kit.parameters.sensitive_parameters import CALLER_ONLY_PARAMETERS


def render_parameter_cell(lesson: Lesson) -> str:
    """Render a lesson's parameter cell: `quick`, the parameters that the lesson discusses, and `run_id`."""
    versions = f"True: short, about {lesson.quick_s} s; False: full"
    values = lesson.parameter_cell_values()
    refused = [name for name in CALLER_ONLY_PARAMETERS if name in values]
    exceptions = f", except {join_words(refused)}" if refused else ""
    return "\n".join(
        [
            f"quick = None  # {versions}; None: short in JupyterLab, full in papermill",
            *(_format_assignment(lesson, name, values[name]) for name in (*lesson.main_parameters, "run_id")),
            f"# You can add any other parameter that `labkit run {lesson.experiment} --help` lists{exceptions}.",
        ]
    )


def _format_assignment(lesson: Lesson, name: str, value: object) -> str:
    comment = lesson.main_parameters.get(name) or lesson.parameter_class.model_fields[name].description
    if value is None:
        first, second = ("JupyterLab", "papermill") if name in lesson.interactive_defaults else ("short", "full")
        interactive_value = lesson.interactive_parameters()[name]
        full_value = lesson.full_run_parameters()[name]
        comment = f"{comment} [{first}: {_format_literal(interactive_value)}, {second}: {_format_literal(full_value)}]"
    return f"{name} = {_format_literal(value)}  # {comment}"


def _format_literal(value: object) -> str:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)
