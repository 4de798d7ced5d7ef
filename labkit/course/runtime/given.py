"""The parameters of a lesson: its cell, what a student changed there, and what a batch was given."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from labkit._internal.progress import in_report, notice, watched
from labkit.course.runtime.declared import Lesson
from labkit.experiments import cells, from_caller, quick
from labkit.experiments.server_parameters import OnServers

_RECORDED = "This reads a recorded run, which has its own parameters."


def parameters(lesson: Lesson, namespace: Mapping[str, Any]) -> OnServers:
    """Check the parameters, all at once, and print the values that the cell leaves open. Raises BadInput.

    A line that nobody changed counts as a default, so other parameters may override it: `rate` overrides `vus`.
    """
    kind = lesson.parameters
    if (checked := kind.checked_before()) is not None:
        return checked
    given = cells.read(namespace, ["quick", *(row["name"] for row in kind.table())])
    values = {name: value for name, value in given.values.items() if name not in given.stale}
    from_caller.refuse(values, "a notebook's parameters")
    recorded = bool(values.get("run_id") or values.get("resume"))
    in_person = watched() and not given.injected and not recorded
    cell: Mapping[str, Any] = lesson.cell()
    if given.is_earlier_copy:
        cell = {} if in_person else lesson.earlier_cell()
    unchanged = {name for name, value in cell.items() if values.get(name) == value} - given.injected
    values = {name: value for name, value in values.items() if name not in unchanged}
    if values.get("quick") is None:
        values["quick"] = in_person and not given.is_earlier_copy
    asked = quick.shortened(kind, values, lesson.short())
    own = {**lesson.defaults, **(lesson.in_person if in_person else {})}
    made = kind.model_validate(
        own | {name: value for name, value in asked.items() if value is not None or name not in own},
        context=given.injected,
    )
    made.warn_of_ignored(values.keys(), given.injected)
    if not in_report():
        notice(_RECORDED if recorded else _describe(made, values["quick"], given))
    return made


def _describe(p: OnServers, is_short: object, given: cells.Given) -> str:
    """Name the version, and each value that differs from its line in the parameter cell."""
    values = p.as_dict()
    lines = [name for name in values if name in given.in_cell - given.injected and given.values[name] != values[name]]
    version = "short" if quick.is_asked(is_short) else "full"
    listed = ", ".join(f"{name} = {values[name]!r}" for name in lines)
    return f"This is the {version} version{f', with {listed}' * bool(listed)}."
