"""The short run that an exercise needs, made in a process of its own, which ends when its parent does."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from labkit._internal import forks, interrupts, paths
from labkit.course.exercises.on_runs.judging import RunExercise
from labkit.errors import BadInput, LabkitError
from labkit.experiments import by_name, catalogue, quick
from labkit.results.store import Run, read_run

_ENDED = "labkit-ended "
"""Begins the line in which the process says what came of it."""


@contextlib.contextmanager
def parameters(task: RunExercise, filled: Mapping[str, str]) -> Iterator[dict[str, object]]:
    """Of the run for what the student has `filled` in; its files are there within the block. Raises BadInput."""
    kind = catalogue.experiment(task.experiment).parameters
    values: dict[str, object] = quick.preset(kind)
    values |= dict(_pair(each) for each in (*task.parameters, *task.shorter))
    with tempfile.TemporaryDirectory(prefix="labkit-") as folder:
        for blank in task.blanks:
            text = filled.get(blank.parameter, "").strip()
            if blank.file and text:
                values[blank.parameter] = str(Path(folder) / blank.file)
                (Path(folder) / blank.file).write_text(f"{text}\n", encoding="utf-8", errors="replace")
            elif text:
                values |= dict([(blank.parameter, text) if blank.parameter else _pair(text)])
        needed = [blank for blank in task.blanks if blank.parameter]
        if needed and not any(blank.parameter in values for blank in needed):
            raise BadInput("fill in your answer first: it has to be given before the run")
        kind.build(values)
        yield values


def _pair(text: str) -> tuple[str, str]:
    name, is_pair, value = text.partition("=")
    if not is_pair:
        raise BadInput(f"{text!r} is not name=value, such as connections=2")
    return name.strip(), value.strip()


class RunMaker:
    """Makes one run. `stop` may be called from any thread."""

    def __init__(self) -> None:
        self._lifeline: list[int] = []
        self._is_stopped = False

    def make(self, experiment: str, values: Mapping[str, object], says: Callable[[str], None]) -> Run:
        """`says` is given each line about its progress. Raises LabkitError."""
        theirs, ours = os.pipe()
        self._lifeline.append(ours)
        ended, last = None, ""
        try:
            with (
                forks.not_inherited(ours),
                subprocess.Popen(
                    [sys.executable, "-P", "-m", __name__, experiment, json.dumps(values)],
                    env=os.environ | {"LABKIT_DATA": str(paths.data())},
                    stdin=theirs,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    text=True,
                    errors="replace",
                    start_new_session=True,  # an interrupt of a cell is not meant for it
                ) as process,
            ):
                for line in process.stdout or ():
                    if line.startswith(_ENDED):
                        ended = json.loads(line.removeprefix(_ENDED))
                    elif line.strip():
                        says(last := line.strip())
        finally:
            os.close(theirs)
            with contextlib.suppress(IndexError):
                os.close(self._lifeline.pop())
        if isinstance(ended, str):
            return read_run(Path(ended))
        if self._is_stopped:
            raise LabkitError("the run was stopped")
        raise LabkitError.from_dict(ended) if ended else LabkitError(f"the run ended early: {last}")

    def stop(self) -> None:
        self._is_stopped = True
        for descriptor in self._lifeline:
            with contextlib.suppress(OSError):  # it has just ended
                os.write(descriptor, b"\n")


def _main(experiment: str, values: str) -> None:
    def end_with_parent() -> None:
        os.read(0, 1)
        os.kill(os.getpid(), signal.SIGTERM)

    ended: object
    with interrupts.sigterm():
        threading.Thread(target=end_with_parent, daemon=True).start()
        try:
            ended = str(by_name.run(experiment, **json.loads(values)).path)
        except LabkitError as error:
            ended = error.as_dict()
    print(f"\n{_ENDED}{json.dumps(ended)}", flush=True)


if __name__ == "__main__":
    _main(*sys.argv[1:])
