"""The parameters of a lesson: its few lines, what a student added to them, and what a batch was given."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from labkit.experiments import cells, from_caller, quick
from labkit.experiments.server_parameters import OnServers
from labkit.experiments.teaching.declared import Lesson
from labkit.progress import notice, watched


def parameters(lesson: Lesson, namespace: Mapping[str, Any]) -> OnServers:
    """Checked, all at once. Raises BadInput.

    The cell comes with the values of a first look. A batch starts from the full version, and a recorded run has its
    own values: for both, only those lines count that somebody changed or added.
    """
    kind = lesson.parameters
    if (checked := kind.checked_before()) is not None:
        return checked
    given = cells.read(namespace, ["quick", *(row["name"] for row in kind.table())])
    values = {name: value for name, value in given.values.items() if name not in given.stale}
    from_caller.refuse(values, "a notebook's parameters")
    recorded = bool(values.get("run_id") or values.get("resume"))
    in_person = watched() and not given.injected and not recorded
    if not in_person:
        came = {name for name, value in lesson.cell().items() if values.get(name) == value} - given.injected
        values = {name: value for name, value in values.items() if name not in came}
        if "quick" in came and not recorded:
            notice("This batch runs the full version. For the short one, give it `quick`: -p quick True")
    asked = quick.shortened(kind, values, lesson.short())
    own = {**lesson.defaults, **(lesson.in_person if in_person else {})}
    made = kind.model_validate(
        own | {name: value for name, value in asked.items() if value is not None or name not in own},
        context=given.injected,
    )
    made.warn_of_ignored(values.keys(), given.injected)
    return made
