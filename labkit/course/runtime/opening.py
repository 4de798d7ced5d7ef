"""`labkit.lesson`, apart from what it loads: that takes seconds, and a student is told so first."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from labkit._internal.progress import waiting

if TYPE_CHECKING:
    from labkit.course.runtime.taken import TakenLesson


def lesson(number: str, namespace: Mapping[str, Any]) -> TakenLesson:
    """The lesson of that number, with the parameters that its notebook's cells have set; pass `globals()`.

    Raises BadInput with all that is wrong, misspelt names too.
    """
    is_loaded = f"{__package__}.taken" in sys.modules
    with contextlib.nullcontext() if is_loaded else waiting("loading the lesson", about_s=3):
        from labkit.course.runtime.declared import declared, notebook_of
        from labkit.course.runtime.taken import TakenLesson

        declared(notebook := notebook_of(number))
    return TakenLesson(notebook, namespace)
