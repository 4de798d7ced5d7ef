"""The entry point `labkit.lesson()`. Its imports take seconds, so it defers them and shows a progress message."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from labkit._internal.progress import waiting

if TYPE_CHECKING:
    from labkit.course.runtime.taken import TakenLesson


def lesson(number: str, namespace: Mapping[str, Any]) -> TakenLesson:
    """Open the lesson with this number, using the parameters that its notebook has set. Pass `globals()`.

    Raises BadInput with all problems, including misspelt parameter names.
    """
    is_loaded = f"{__package__}.session" in sys.modules
    with contextlib.nullcontext() if is_loaded else waiting("loading the lesson", about_s=3):
        from labkit.course.runtime.declared import declared, notebook_of
        from labkit.course.runtime.taken import TakenLesson

        declared(notebook := notebook_of(number))
    return TakenLesson(notebook, namespace)
