"""Redaction of cluster passwords from pytest's reports and logs."""

import logging
import re
from collections.abc import Collection
from typing import Any

import pytest

_MIN_FRAGMENT_LENGTH = 8
"""pytest truncates long values, so any fragment of a password with at least this many characters is redacted too."""
_WORD = re.compile(rf"[\w-]{{{_MIN_FRAGMENT_LENGTH},}}", re.ASCII)


def redact(value: Any, passwords: Collection[str]) -> Any:
    """Replace each password with *** in a string, or in the strings within a list, tuple or traceback."""
    joined_passwords, full_password = "\n".join(passwords), re.compile("|".join(map(re.escape, passwords)))

    def redact_value(value: Any) -> Any:
        if isinstance(value, str):
            return _WORD.sub(
                lambda word: "***" if word[0] in joined_passwords else word[0], full_password.sub("***", value)
            )
        if type(value) in (list, tuple):
            return type(value)(map(redact_value, value))
        if type(value).__module__.startswith("_pytest._code"):  # the parts of a traceback
            vars(value).update({name: redact_value(part) for name, part in vars(value).items()})
        return value

    return redact_value(value)


def redact_report(report: pytest.TestReport, passwords: Collection[str]) -> None:
    """Redact a report's traceback, captured output, recorded properties, and skip or xfail reason."""
    for part in ("longrepr", "sections", "user_properties", "wasxfail"):
        if hasattr(report, part):
            setattr(report, part, redact(getattr(report, part), passwords))


class _RedactingFormatter(logging.Formatter):
    def __init__(self, plain: logging.Formatter, passwords: Collection[str]) -> None:
        super().__init__()
        self._plain, self._passwords = plain, passwords

    def format(self, record: logging.LogRecord) -> str:
        return str(redact(self._plain.format(record), self._passwords))


def redact_logs(config: pytest.Config, passwords: Collection[str]) -> None:
    """Redact the live log and the log file. The log records stay unchanged, for `caplog`."""
    plugin = config.pluginmanager.get_plugin("logging-plugin")
    for name in ("log_cli_handler", "log_file_handler"):
        if (handler := getattr(plugin, name, None)) and handler.formatter:
            handler.setFormatter(_RedactingFormatter(handler.formatter, passwords))
