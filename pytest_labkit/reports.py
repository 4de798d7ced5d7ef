"""Reports of tests without passwords."""

from __future__ import annotations

import logging
import re
from collections.abc import Collection
from typing import Any

import pytest

_LEAST = 8
"""pytest shortens long values. A part of a password is hidden if it has so many characters."""
_WORD = re.compile(rf"[\w-]{{{_LEAST},}}", re.ASCII)


def without(value: Any, passwords: Collection[str]) -> Any:
    """Text, or what holds text, with *** for each password."""
    known, whole = "\n".join(passwords), re.compile("|".join(map(re.escape, passwords)))

    def hidden(value: Any) -> Any:
        if isinstance(value, str):
            return _WORD.sub(lambda word: "***" if word[0] in known else word[0], whole.sub("***", value))
        if type(value) in (list, tuple):
            return type(value)(map(hidden, value))
        if type(value).__module__.startswith("_pytest._code"):  # the parts of a traceback
            vars(value).update({name: hidden(part) for name, part in vars(value).items()})
        return value

    return hidden(value)


def hide(report: pytest.TestReport, passwords: Collection[str]) -> None:
    """In the traceback, the captured output, the recorded properties and the reason of a skip or an xfail."""
    for part in ("longrepr", "sections", "user_properties", "wasxfail"):
        if hasattr(report, part):
            setattr(report, part, without(getattr(report, part), passwords))


class _Hiding(logging.Formatter):
    def __init__(self, plain: logging.Formatter, passwords: Collection[str]) -> None:
        super().__init__()
        self._plain, self._passwords = plain, passwords

    def format(self, record: logging.LogRecord) -> str:
        return str(without(self._plain.format(record), self._passwords))


def hide_in_logs(config: pytest.Config, passwords: Collection[str]) -> None:
    """In the live log and the log file. The records stay as they are, for `caplog`."""
    plugin = config.pluginmanager.get_plugin("logging-plugin")
    for name in ("log_cli_handler", "log_file_handler"):
        if (handler := getattr(plugin, name, None)) and handler.formatter:
            handler.setFormatter(_Hiding(handler.formatter, passwords))
