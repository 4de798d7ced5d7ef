"""The guard for a reading that only describes the machine, a process or a container.

Such a reading may fail with any exception, for example after an update of the operating system. It then costs only its
figure. Never guard what labkit needs in order to act safely: whether a server runs, which process it is, or its role.
"""

import contextlib
import json
import os
import sys
import traceback
from pathlib import Path
from typing import Self

from labkit.errors import LabkitError

UNEXPECTED_ERRORS_VARIABLE = "LABKIT_TEST_READING_ERRORS"
"""Names the file in which labkit's tests collect unexpected exceptions, so that the guard hides no bug from them."""


class OptionalReading:
    """A context manager that suppresses every exception except an interrupt.

    Afterwards, `failure` holds the exception's type and text. It is empty if the reading succeeded.
    """

    def __init__(self) -> None:
        self.failure = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        if not isinstance(error, Exception):
            return False
        self.failure = _describe_failure(error)
        if not _is_expected(error):
            _report_to_tests(error)
        return True


def _describe_failure(error: Exception) -> str:
    """Return an exception's type and text in one line, without the advice and the server log of a LabkitError."""
    text = " ".join((error.reason if isinstance(error, LabkitError) else str(error)).split())
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def _is_expected(error: Exception) -> bool:
    psutil = sys.modules.get("psutil")  # A load generator starts faster without importing it.
    return isinstance(error, LabkitError | OSError) or bool(psutil and isinstance(error, psutil.Error))


def _report_to_tests(error: Exception) -> None:
    if path := os.environ.get(UNEXPECTED_ERRORS_VARIABLE):
        entry = {"type": type(error).__name__, "traceback": "".join(traceback.format_exception(error))}
        with contextlib.suppress(OSError), Path(path).open("a", encoding="utf-8") as file:
            file.write(json.dumps(entry) + "\n")
