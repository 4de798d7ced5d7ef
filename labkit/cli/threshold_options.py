"""The options --expect, --no-strict and --junit, shared by `run`, `import`, `report` and `compare`.

Modules that read runs are slow to load, so they are imported inside the functions.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from labkit.analysis.thresholds import parser
from labkit.analysis.thresholds.parser import Threshold
from labkit.errors import BadInput

if TYPE_CHECKING:
    from labkit.analysis.thresholds.results import ThresholdReport
    from labkit.results.store import Run


@dataclass(frozen=True)
class ThresholdOptions:
    """The parsed threshold options. `problems` lists the errors that were found while parsing them."""

    thresholds: Sequence[Threshold]
    problems: Sequence[str]
    strict: bool
    junit: Path | None

    def open_run(self, name: str) -> Run:
        """Open a recorded run. With --expect, `name` must match only one run. Raises RunNotFound, RunUnreadable."""
        from labkit.results import run_selection, store

        return run_selection.open_exact_run(name) if self.thresholds else store.open_run(name)

    def validate(self, runs: Sequence[Run], against: Sequence[Run] = ()) -> None:
        """Raise BadInput listing every invalid option, and every --expect threshold that does not apply to `runs`."""
        from labkit.analysis.thresholds import run_checks

        inapplicable = (
            run_checks.find_threshold_problems_in_runs(self.thresholds, runs, against) if self.thresholds else []
        )
        if problems := [*self.problems, *inapplicable]:
            raise BadInput(problems, subject="command")

    def evaluate(self, runs: Sequence[Run], against: Sequence[Run] = ()) -> ThresholdReport | None:
        """Evaluate the thresholds and write the JUnit file. Return None without thresholds. Raises BadInput."""
        if not self.thresholds:
            return None
        from labkit.analysis.thresholds import evaluation

        report = evaluation.evaluate_thresholds(self.thresholds, runs, against, strict=self.strict)
        if self.junit:
            report.junit(self.junit)
        return report


def add_threshold_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add --expect, --no-strict and --junit to a command, which receives them as the argument `expectations`."""

    @click.option(
        "--expect",
        multiple=True,
        metavar="THRESHOLD",
        help="Exit with 1 unless THRESHOLD held; repeatable. Examples: 'p99 < 500 ms', 'errors < 0.1 %', 'lost = 0', "
        "'outage < 5 s', or a change: 'requests/s > -30 %'.",
    )
    @click.option("--strict/--no-strict", default=None, help="With --no-strict, an inconclusive threshold passes.")
    @click.option("--junit", type=click.Path(dir_okay=False, path_type=Path), help="Write the verdicts as JUnit XML.")
    @functools.wraps(command)
    def call_with_threshold_options(
        *, expect: tuple[str, ...], strict: bool | None, junit: Path | None, **others: Any
    ) -> None:
        thresholds, problems = parser.parse_thresholds(expect)
        if not expect:
            given = {"--strict": strict is True, "--no-strict": strict is False, "--junit": junit}
            problems += [f"{name} needs --expect" for name, value in given.items() if value]
        if junit and (reason := _explain_unwritable_junit_file(junit)):
            problems.append(f"--junit: {reason}")
        elif junit:
            junit.unlink(missing_ok=True)  # if the command fails, CI must not read a stale file
        command(expectations=ThresholdOptions(thresholds, problems, strict is not False, junit), **others)

    return call_with_threshold_options


def _explain_unwritable_junit_file(file: Path) -> str:
    """Return why the JUnit file cannot be written; empty if it can.

    Missing folders are no problem, since they will be created. An existing file must be empty or a JUnit file.
    """
    folder = next(parent for parent in file.absolute().parents if os.path.exists(parent))  # noqa: PTH110
    if not folder.is_dir() or not os.access(folder, os.W_OK | os.X_OK):
        return f"no file can be written in {folder}"
    if file.exists() and not (file.is_file() and _is_empty_or_junit(file)):
        return f"{file} exists and is not a JUnit file; choose another name"
    return ""


def _is_empty_or_junit(file: Path) -> bool:
    with file.open("rb") as opened:
        head = opened.read(1024)
    return not head or b"<testsuite" in head
