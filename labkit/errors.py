"""The errors that labkit raises on purpose; everything else that escapes is a bug.

    LabkitError
    ├── BadInput          invalid parameters or arguments; lists every problem before anything starts
    ├── ClusterError      a server or its provider failed
    │   ├── Declined      labkit refused an operation other than a failover; nothing was changed
    │   ├── Refused       a failover that would lose data, or cannot be done; nothing was promoted
    │   ├── WaitTimeout   a condition that did not come true before its deadline
    │   └── ProviderUnavailable   no PostgreSQL binaries or Docker engine; says what to install
    ├── LoadError         the load could not be started or had to be abandoned
    └── RunError          a problem with a run directory
        ├── RunNotFound
        └── RunUnreadable     interrupted before it measured anything, or written by a newer labkit
            └── RunDamaged    a file was changed or lost after it was recorded

An error holds structured fields. _internal/error_text.py formats them, either for Python or for a shell.
These classes are also returned as values, without being raised, to report a cluster's problems and their remedies.

A request that fails under load is recorded as a row in the run, and raises none of these.
"""

import itertools
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from labkit._internal import error_text
from labkit._internal.log_entries import clean_log_text
from labkit._internal.remedies import Remedy

_PACKAGE_FOLDER = Path(__file__).parent


class LabkitError(Exception):
    """The base class of labkit's errors: what happened, where, and what to do next.

    Attributes:
        reason: a clause that describes the problem.
        node: the server concerned, or None.
        remedies: alternative fixes; `remedy` is the first of them, or None.
        log_tail: the last lines of the log of the server or program, without passwords and routine replication
            commands.
        exit_code: the status with which the `labkit` command exits after this error.
    """

    exit_code = 2

    def __init__(
        self,
        reason: str,
        *,
        node: str | None = None,
        remedy: Remedy | Sequence[Remedy] = (),
        log_tail: str = "",
    ) -> None:
        super().__init__(reason)
        self.reason, self.node, self.log_tail = reason, node, clean_log_text(log_tail)
        self.remedies = (remedy,) if isinstance(remedy, Remedy) else tuple(remedy)

    @property
    def remedy(self) -> Remedy | None:
        return self.remedies[0] if self.remedies else None

    @property
    def notes(self) -> list[str]:
        """The notes added with `add_note` while the error propagated (PEP 678)."""
        return list(getattr(self, "__notes__", []))

    def __str__(self) -> str:
        return error_text.format_error(self)

    def __reduce__(self) -> tuple[Any, ...]:
        # Unpickle without calling __init__, because subclasses take different arguments.
        return _unpickle, (type(self), self.args), self.__dict__

    def _render_traceback_(self) -> list[str]:
        """Return the traceback that a notebook shows: the user's call and the error, without labkit's frames."""
        return [*format_caller_line(self), f"{type(self).__name__}: {self}", *self.notes]

    def as_dict(self) -> dict[str, Any]:
        """Return the fields and notes as plain values for `from_dict`."""
        return {
            "reason": self.reason,
            "node": self.node,
            "remedies": [remedy.as_dict() for remedy in self.remedies],
            "log_tail": self.log_tail,
            "notes": self.notes,
            "exit_code": self.exit_code,
        }

    @staticmethod
    def from_dict(plain: Mapping[str, Any]) -> LabkitError:
        """Rebuild an error from `as_dict`. The result is always a plain LabkitError, never a subclass."""
        remedies = [Remedy.from_dict(remedy) for remedy in plain["remedies"]]
        error = LabkitError(plain["reason"], node=plain["node"], remedy=remedies, log_tail=plain["log_tail"])
        error.exit_code = plain["exit_code"]
        for note in plain["notes"]:
            error.add_note(note)
        return error


def format_caller_line(error: BaseException) -> list[str]:
    """Return the line of the user's code that called labkit, as a one-item list; empty if it is unknown."""
    frames = traceback.extract_tb(error.__traceback__)
    user_frames = list(
        itertools.takewhile(lambda frame: not Path(frame.filename).is_relative_to(_PACKAGE_FOLDER), frames)
    )
    return [f"line {frame.lineno}: {frame.line}" for frame in user_frames[-1:] if frame.line]


def _unpickle(error_class: type[LabkitError], args: tuple[Any, ...]) -> LabkitError:
    return error_class.__new__(error_class, *args)


class BadInput(LabkitError):
    """Invalid input. `problems` has one sentence for each problem, and `subject` names the input."""

    def __init__(
        self,
        problems: Sequence[str] | str,
        *,
        subject: str = "parameters",
        remedy: Remedy | Sequence[Remedy] = (),
    ) -> None:
        self.problems = [problems] if isinstance(problems, str) else list(problems)
        self.subject = subject
        listed = "\n".join(f"  - {problem}" for problem in self.problems)
        problem_list = f"{len(self.problems)} problems in the {subject}:\n{listed}"
        super().__init__(self.problems[0] if len(self.problems) == 1 else problem_list, remedy=remedy)


class ClusterError(LabkitError):
    """An operation on a server failed."""


class Declined(ClusterError):
    """labkit refused an operation, for example because a table is in use or commits would hang. Nothing changed."""


class WaitTimeout(ClusterError):
    """A wait timed out. The message names the condition, the node and the time waited."""


class ProviderUnavailable(ClusterError):
    """This machine cannot run servers. The message says what is missing and what to install."""


class LoadError(LabkitError):
    """The load generator could not start, or was aborted because further measurements would be meaningless."""


class RunError(LabkitError):
    """A problem with a run directory."""


class RunInvalid(RunError):
    """A run is not valid, and `fail_if` makes that an error. The message has the reasons."""

    exit_code = 1


class RunNotFound(RunError):
    """No run has that name. The message lists the closest candidates."""


class RunUnreadable(RunError):
    """The directory exists but holds no readable measurement. The message names the file and the reason."""


class RunDamaged(RunUnreadable):
    """A file of a run differs from what was recorded, so no result is derived from it. The message names the file."""

    exit_code = 1
