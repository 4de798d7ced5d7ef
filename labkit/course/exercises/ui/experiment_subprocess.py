"""Runs the short experiment that an exercise needs, in a child process that exits when its parent does."""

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

from labkit._internal import files, interrupts, paths
from labkit.course.exercises.recorded_runs.grading import RecordedRunExercise
from labkit.errors import BadInput, LabkitError
from labkit.experiments import catalogue, quick_preset, run_by_name
from labkit.results.store import Run, read_run

_RESULT_PREFIX = "labkit-ended "
"""Prefix of the output line in which the child reports the run's path or an error, as JSON."""


@contextlib.contextmanager
def prepare_run_parameters(task: RecordedRunExercise, filled: Mapping[str, str]) -> Iterator[dict[str, object]]:
    """Yield the run's parameters, built from the student's input. Temporary SQL files are deleted on exit.

    Raises BadInput.
    """
    parameter_class = catalogue.get_experiment(task.experiment).parameters
    values: dict[str, object] = quick_preset.load_preset(parameter_class)
    values |= dict(_parse_assignment(assignment) for assignment in (*task.parameters, *task.preset_overrides))
    with tempfile.TemporaryDirectory(prefix="labkit-") as folder:
        for blank in task.parameter_fields:
            text = filled.get(blank.parameter, "").strip()
            if blank.file and text:
                values[blank.parameter] = str(Path(folder) / blank.file)
                (Path(folder) / blank.file).write_text(f"{text}\n", encoding="utf-8", errors="replace")
            elif text:
                values |= dict([(blank.parameter, text) if blank.parameter else _parse_assignment(text)])
        named_fields = [blank for blank in task.parameter_fields if blank.parameter]
        if named_fields and not any(blank.parameter in values for blank in named_fields):
            raise BadInput("fill in your answer first: a prediction must be made before the run")
        parameter_class.build(values)
        yield values


def _parse_assignment(text: str) -> tuple[str, str]:
    name, is_pair, value = text.partition("=")
    if not is_pair:
        raise BadInput(f"{text!r} is not name=value, such as connections=2")
    return name.strip(), value.strip()


class ExperimentSubprocess:
    """A child process that executes one run. `stop` may be called from any thread."""

    def __init__(self) -> None:
        self._stop_pipe: list[int] = []
        self._is_stopped = False

    def run_experiment(self, experiment: str, values: Mapping[str, object], on_progress: Callable[[str], None]) -> Run:
        """Execute the run and return it, passing each progress line to `on_progress`. Raises LabkitError."""
        read_end, write_end = os.pipe()
        self._stop_pipe.append(write_end)
        outcome, last_line = None, ""
        try:
            with (
                files.drop_descriptor_on_fork(write_end),
                subprocess.Popen(
                    [sys.executable, "-P", "-m", __name__, experiment, json.dumps(values)],
                    env=os.environ | {"LABKIT_DATA": str(paths.data_folder())},
                    stdin=read_end,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    text=True,
                    errors="replace",
                    start_new_session=True,  # interrupting a notebook cell must not stop the run
                ) as process,
            ):
                for line in process.stdout or ():
                    if line.startswith(_RESULT_PREFIX):
                        outcome = json.loads(line.removeprefix(_RESULT_PREFIX))
                    elif line.strip():
                        on_progress(last_line := line.strip())
        finally:
            os.close(read_end)
            with contextlib.suppress(IndexError):
                os.close(self._stop_pipe.pop())
        if isinstance(outcome, str):
            return read_run(Path(outcome))
        if self._is_stopped:
            raise LabkitError("the run was stopped")
        raise LabkitError.from_dict(outcome) if outcome else LabkitError(f"the run ended early: {last_line}")

    def stop(self) -> None:
        self._is_stopped = True
        for descriptor in self._stop_pipe:
            with contextlib.suppress(OSError):  # the child has just exited
                os.write(descriptor, b"\n")


def _run_in_child_process(experiment: str, values: str) -> None:
    def terminate_when_parent_exits() -> None:
        os.read(0, 1)
        os.kill(os.getpid(), signal.SIGTERM)

    outcome: object
    with interrupts.raise_on_sigterm():
        threading.Thread(target=terminate_when_parent_exits, daemon=True).start()
        try:
            outcome = str(run_by_name.run(experiment, **json.loads(values)).path)
        except LabkitError as error:
            outcome = error.as_dict()
    print(f"\n{_RESULT_PREFIX}{json.dumps(outcome)}", flush=True)


if __name__ == "__main__":
    _run_in_child_process(*sys.argv[1:])
