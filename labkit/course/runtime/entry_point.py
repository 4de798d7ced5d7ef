"""The entry point `labkit.lesson()`. Its imports take seconds, so it defers them and shows a progress message."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from labkit._internal.progress import show_step_in_notebook

if TYPE_CHECKING:
    from labkit.course.runtime.lesson_session import LessonSession


def lesson(number: str, namespace: Mapping[str, Any]) -> LessonSession:
    """Open the lesson with this number, using the parameters that its notebook has set. Pass `globals()`.

    Raises BadInput with all problems, including misspelt parameter names.
    """
    is_loaded = f"{__package__}.lesson_session" in sys.modules
    with contextlib.nullcontext() if is_loaded else show_step_in_notebook("loading the lesson", about_s=3):
        from labkit.course.runtime.lesson_session import LessonSession
        from labkit.course.runtime.lesson_spec import find_lesson_notebook, load_lesson

        load_lesson(notebook := find_lesson_notebook(number))
    return LessonSession(notebook, namespace)
