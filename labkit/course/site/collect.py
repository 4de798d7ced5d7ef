"""Which runs a site shows, and whose they are: those named, and in a folder all that lie below it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from labkit._internal import paths
from labkit._internal.wording import printable
from labkit.errors import BadInput, LabkitError
from labkit.experiments import catalogue
from labkit.results.layout import RECORD
from labkit.results.store import Run, open_run, read_run

HERE = "this machine"
SAMPLES = "samples"
_EVERYBODY_S = {"data", "runs", *catalogue.EXPERIMENTS}  # folders that runs lie in, whosever they are


@dataclass(frozen=True)
class CollectedRun:
    """A run, and the machine that it is shown under: the name of a folder where runs of several were collected."""

    run: Run
    machine: str

    @property
    def path(self) -> Path:
        return self.run.path


@dataclass(frozen=True)
class Unreadable:
    """A run, or a folder that may hold some, that cannot be read; the machine that it is shown under, and why."""

    path: Path
    machine: str
    reason: str


def collect(names: Sequence[str]) -> list[CollectedRun | Unreadable]:
    """The samples, then what `names` say: runs as `open_run` takes them, and folders that hold runs.

    A folder of folders is a class: each of them is a machine (`class/ann`, `class/ben`). What cannot be read in a
    folder keeps nothing else from being shown. Raises BadInput with every name that is no run and holds none, or is
    that of a run that cannot be read.
    """
    found = _below(paths.sample_runs())
    problems: list[str] = []
    for name in names:
        folder = Path(name).expanduser()
        try:
            if folder.is_dir() and not (folder / RECORD).exists():
                below = _below(folder)
                if not below:
                    problems.append(f"{name} holds no run: no run.json lies in it, or below it")
                found += below
            else:
                run = _known(open_run(name))
                holds_runs = run.path.resolve().parent
                found.append(CollectedRun(run, _machine(holds_runs, holds_runs)))
        except LabkitError as error:
            problems.append(error.reason)
        except OSError as error:
            problems.append(f"{name} cannot be read: {error.strerror}")
    if problems:
        raise BadInput(problems, subject="command")
    return _each_once(found)


def _read(path: Path, machine: str) -> CollectedRun | Unreadable:
    try:
        return CollectedRun(_known(read_run(path)), machine)
    except Exception as error:
        return Unreadable(path, machine, reason_of(error))


def reason_of(error: Exception) -> str:
    """Why one run is not shown. It may be anybody's and raise anything, which must not keep the others off the site."""
    if isinstance(error, OSError) and error.strerror:
        return error.strerror  # its path may be one of the site's own
    return error.reason if isinstance(error, LabkitError) else f"{type(error).__name__}: {error}"


def _known(run: Run) -> Run:
    """The run, if this labkit has its experiment. Raises BadInput."""
    catalogue.kind_of(run)
    return run


def _each_once(found: Sequence[CollectedRun | Unreadable]) -> list[CollectedRun | Unreadable]:
    """Without what was named twice, and without a copy beside its run: `scp -r` makes a folder of the link `latest`."""
    directories = {each.path: each for each in found}
    runs: dict[object, CollectedRun | Unreadable] = {}
    for path, each in directories.items():
        begun = (each.machine, each.run.record.epoch) if isinstance(each, CollectedRun) else path
        runs.setdefault(begun, each)
    return list(runs.values())


def _below(folder: Path) -> list[CollectedRun | Unreadable]:
    """Every run below a folder, oldest first, and every folder that could not be looked into.

    Links are not followed: those in a student's folder may lead to anybody's runs. One that leads to a place that is
    looked into anyway, as `latest` does, is not mentioned.
    """
    folder = folder.resolve()
    found: list[CollectedRun | Unreadable] = []

    def closed(path: Path, reason: str | None) -> None:
        holds_runs = path.parent if path.parent.name in catalogue.EXPERIMENTS else path
        found.append(Unreadable(path, _machine(folder, holds_runs), str(reason)))

    for name, folders, names in os.walk(folder, onerror=lambda error: closed(Path(error.filename), error.strerror)):
        here = Path(name)
        if RECORD in names:
            found.append(_read(here, _machine(folder, here.parent)))
            folders.clear()
        for link in (here / each for each in folders if (here / each).is_symlink()):
            if not (there := link.resolve()).is_relative_to(folder):
                closed(link, f"it is a link, which is not followed; name {there} as well")
    return sorted(found, key=lambda each: each.path.name)


def _machine(named: Path, holds_runs: Path) -> str:
    """Whose the runs in a folder are: the first one below the named folder that says so, else the nearest above."""
    for ours, machine in ((paths.sample_runs(), SAMPLES), (paths.runs(), HERE)):
        if holds_runs.is_relative_to(ours.resolve()):
            return machine
    downwards = [*holds_runs.relative_to(named).parts, *(above.name for above in (named, *named.parents))]
    return printable(next((name for name in downwards if name and name not in _EVERYBODY_S), named.name), keep="")
