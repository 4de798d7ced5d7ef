"""Paths as a run keeps them: it is handed on, and should not reveal the machine's folders or its user."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

from labkit._internal import paths


def place(text: str) -> str:
    """A text with its paths written from the project's folder, the data folder, Python's environment or the home."""
    known = {
        str(paths.data()): "$LABKIT_DATA/",
        str(paths.home()): "",
        sys.prefix: "$VIRTUAL_ENV/" if sys.prefix != sys.base_prefix else None,
        os.path.expanduser("~"): "~/",  # noqa: PTH111  (Path.home raises for a user without a name)
    }
    for folder, name in known.items():
        if name is not None and Path(folder).name:
            text = re.sub(rf"(?<![\w./~-]){re.escape(folder)}/", name, text)
    return text
