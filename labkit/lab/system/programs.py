"""Programs whose output labkit reads say the same everywhere, whatever language and time zone their user has."""

from __future__ import annotations

import os

FIXED = {"LC_ALL": "C", "TZ": "UTC"}


def environment() -> dict[str, str]:
    """This process's environment, set so that a program writes English and gives times in UTC."""
    return {**os.environ, **FIXED}
