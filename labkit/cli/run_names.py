"""The shortest way to name a run or a file on the command line."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable
from pathlib import Path

from labkit._internal import paths
from labkit.results import layout


def near(path: Path) -> str:
    """A path from the current folder, if that is shorter."""
    return min(str(path), os.path.relpath(path), key=len)


def namer() -> Callable[[Path], str]:
    """What gives a run's directory the shortest name by which `labkit report` finds that run and no other."""
    every = [*layout.runs(paths.runs()), *layout.runs(paths.sample_runs())]
    known = [(f"{path.parent.name}/{path.name}", path.resolve()) for path in every]

    def name(path: Path) -> str:
        for part in (path.name.rpartition("-")[2], path.name):
            if [found for run_id, found in known if part in run_id] == [path.resolve()] and not Path(part).is_dir():
                return part
        return shlex.quote(near(path))

    return name
