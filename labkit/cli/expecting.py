"""--expect, --strict and --junit, which `run`, `report` and `compare` share. What reads runs is loaded late."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from labkit.analysis.thresholds import written
from labkit.analysis.thresholds.written import Threshold
from labkit.errors import BadInput

if TYPE_CHECKING:
    from labkit.analysis.thresholds.results import Decisions
    from labkit.results.store import Run


@dataclass(frozen=True)
class Demands:
    """What the options say, and what is wrong with them by themselves."""

    thresholds: Sequence[Threshold]
    problems: Sequence[str]
    strict: bool
    junit: Path | None

    def open(self, name: str) -> Run:
        """A recorded run. One that is to be judged is not guessed. Raises RunNotFound, RunUnreadable."""
        from labkit.results import finding, store

        return finding.exactly(name) if self.thresholds else store.open_run(name)

    def checked(self, runs: Sequence[Run], against: Sequence[Run] = ()) -> None:
        """Raises BadInput with all that is wrong with them for recorded runs."""
        from labkit.experiments import expecting

        unfit = expecting.unfit(self.thresholds, runs, against) if self.thresholds else []
        if problems := [*self.problems, *unfit]:
            raise BadInput(problems, subject="command")

    def judged(self, runs: Sequence[Run], against: Sequence[Run] = ()) -> Decisions | None:
        """The verdicts, which go into the JUnit file too; None without thresholds. Raises BadInput."""
        if not self.thresholds:
            return None
        from labkit.analysis.thresholds import judging

        found = judging.judged(self.thresholds, runs, against, strict=self.strict)
        if self.junit:
            found.junit(self.junit)
        return found


def options(command: Callable[..., None]) -> Callable[..., None]:
    """The command gets them as `demands`."""

    @click.option(
        "--expect",
        multiple=True,
        metavar="THRESHOLD",
        help="Exit with 1 if it is broken; repeatable. Such as 'p99 < 50 ms', 'errors < 0.1 %', 'lost = 0', "
        "'outage < 5 s', or a change: 'requests/s > -5 %'.",
    )
    @click.option("--strict", is_flag=True, help="Exit with 1 also where the range cannot tell.")
    @click.option("--junit", type=click.Path(dir_okay=False, path_type=Path), help="Write the verdicts as JUnit XML.")
    @functools.wraps(command)
    def with_demands(*, expect: tuple[str, ...], strict: bool, junit: Path | None, **others: Any) -> None:
        thresholds, problems = written.read(expect)
        if not expect:
            problems += [
                f"{name} needs --expect" for name, given in (("--strict", strict), ("--junit", junit)) if given
            ]
        if junit and (why := _unwritable(junit)):
            problems.append(f"--junit: {why}")
        elif junit:
            junit.unlink(missing_ok=True)  # CI would take an older one for the result of a command that then fails
        command(demands=Demands(thresholds, problems, strict, junit), **others)

    return with_demands


def _unwritable(file: Path) -> str:
    """Missing folders are made. A file that holds something else is not replaced."""
    folder = next(each for each in file.absolute().parents if os.path.exists(each))  # noqa: PTH110
    if not folder.is_dir() or not os.access(folder, os.W_OK | os.X_OK):
        return f"no file can be written in {folder}"
    if file.exists() and not (file.is_file() and _is_replaceable(file)):
        return f"{file} is there already, and is no JUnit file; name another"
    return ""


def _is_replaceable(file: Path) -> bool:
    with file.open("rb") as opened:
        head = opened.read(1024)
    return not head or b"<testsuite" in head
