"""The shortest way to name a run or a file on the command line."""

import os
import shlex
from collections.abc import Callable
from pathlib import Path

from labkit._internal import paths
from labkit.results import layout


def format_shortest_path(path: Path) -> str:
    """Return `path` relative to the current folder if that is shorter, and unchanged otherwise."""
    return min(str(path), os.path.relpath(path), key=len)


def make_run_name_shortener() -> Callable[[Path], str]:
    """Return a function that gives the shortest unambiguous name of a run, for use in `labkit report NAME`.

    That function takes the run's directory. It returns the first of these that identifies the run: the part of the
    directory's name after the last "-", the whole name, or the path.
    """
    all_runs = [*layout.list_runs(paths.runs_folder()), *layout.list_runs(paths.sample_runs_folder())]
    ids_and_folders = [(f"{path.parent.name}/{path.name}", path.resolve()) for path in all_runs]

    def find_shortest_run_name(path: Path) -> str:
        for part in (path.name.rpartition("-")[2], path.name):
            matches = [folder for run_id, folder in ids_and_folders if part in run_id]
            if matches == [path.resolve()] and not Path(part).is_dir():
                return part
        return shlex.quote(format_shortest_path(path))

    return find_shortest_run_name
