"""Reports of tests without passwords."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

import pytest

_LEAST = 8
"""pytest shortens long values. A part of a password is hidden if it has so many characters."""
_WORD = re.compile(rf"[\w-]{{{_LEAST},}}", re.ASCII)


def hide(report: pytest.TestReport, passwords: Collection[str]) -> None:
    """Write *** for each password in the traceback and in the captured output."""
    known, whole = "\n".join(passwords), re.compile("|".join(map(re.escape, passwords)))

    def without(value: Any) -> Any:
        if isinstance(value, str):
            return _WORD.sub(lambda word: "***" if word[0] in known else word[0], whole.sub("***", value))
        if type(value) in (list, tuple):
            return type(value)(map(without, value))
        if type(value).__module__.startswith("_pytest._code"):  # the parts of a traceback
            vars(value).update({name: without(part) for name, part in vars(value).items()})
        return value

    report.longrepr, report.sections = without(report.longrepr), without(report.sections)
