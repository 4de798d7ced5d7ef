"""Finds the runs that a site shows, and the machine that each run belongs to."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from labkit._internal import paths
from labkit._internal.error_text import escape_control_characters
from labkit.analysis import run_kinds
from labkit.errors import BadInput, LabkitError
from labkit.experiments import catalogue
from labkit.results.layout import RECORD
from labkit.results.store import Run, open_run, read_run

LOCAL_MACHINE = "this machine"
SAMPLES_MACHINE = "samples"
# These folder names occur on every machine, so they cannot serve as a machine's name.
_STANDARD_FOLDERS = {"data", "runs", *catalogue.EXPERIMENTS}


@dataclass(frozen=True)
class RunWithMachineName:
    """A run and the machine name under which the site lists it, such as the name of a student's folder."""

    run: Run
    machine: str

    @property
    def path(self) -> Path:
        return self.run.path


@dataclass(frozen=True)
class UnreadableRun:
    """A run or folder that cannot be read, with the machine to list it under and the reason."""

    path: Path
    machine: str
    reason: str


def collect_runs(names: Sequence[str]) -> list[RunWithMachineName | UnreadableRun]:
    """Return labkit's sample runs, followed by the runs that `names` refers to.

    Each name is a run name that `open_run` accepts, or a folder of runs. Each subfolder of such a folder counts as one
    machine (`class/ann`, `class/ben`). If a run inside a folder cannot be read, it is returned as an UnreadableRun.
    Raises BadInput listing every name that is neither a readable run nor a folder with runs.
    """
    entries = _find_runs(paths.sample_runs_folder())
    problems: list[str] = []
    for name in names:
        folder = Path(name).expanduser()
        try:
            if folder.is_dir() and not (folder / RECORD).exists():
                below = _find_runs(folder)
                if not below:
                    problems.append(f"{name} holds no run: there is no run.json in it or its subfolders")
                entries += below
            else:
                run = _require_known_experiment(open_run(name))
                runs_folder = run.path.resolve().parent
                entries.append(RunWithMachineName(run, _infer_machine_name(runs_folder, runs_folder)))
        except LabkitError as error:
            problems.append(error.reason)
        except OSError as error:
            problems.append(f"{name} cannot be read: {error.strerror}")
    if problems:
        raise BadInput(problems, subject="command")
    return _deduplicate_runs(entries)


def _try_read_run(path: Path, machine: str) -> RunWithMachineName | UnreadableRun:
    try:
        return RunWithMachineName(_require_known_experiment(read_run(path)), machine)
    except Exception as error:
        return UnreadableRun(path, machine, describe_run_error(error))


def describe_run_error(error: Exception) -> str:
    """Describe why a run cannot be shown. Accepts any exception, because an untrusted run may raise anything."""
    if isinstance(error, OSError) and error.strerror:
        return error.strerror  # omit the path, which may be one of the build's temporary files
    return error.reason if isinstance(error, LabkitError) else f"{type(error).__name__}: {error}"


def _require_known_experiment(run: Run) -> Run:
    """Return the run. Raises BadInput if this version of labkit does not have its experiment."""
    run_kinds.get_run_kind(run)
    return run


def _deduplicate_runs(
    entries: Sequence[RunWithMachineName | UnreadableRun],
) -> list[RunWithMachineName | UnreadableRun]:
    """Remove duplicate runs. A run may be named twice, and `scp -r` turns the `latest` symlink into a second copy."""
    directories = {entry.path: entry for entry in entries}
    runs: dict[object, RunWithMachineName | UnreadableRun] = {}
    for path, entry in directories.items():
        identity = (entry.machine, entry.run.record.epoch) if isinstance(entry, RunWithMachineName) else path
        runs.setdefault(identity, entry)
    return list(runs.values())


def _find_runs(folder: Path) -> list[RunWithMachineName | UnreadableRun]:
    """Return every run below a folder, oldest first, and every subfolder that cannot be read.

    Symlinks are not followed, because one in a student's folder may point to someone else's runs. They are reported as
    unreadable, unless they point inside the folder, as `latest` does.
    """
    folder = folder.resolve()
    entries: list[RunWithMachineName | UnreadableRun] = []

    def add_unreadable(path: Path, reason: str | None) -> None:
        runs_folder = path.parent if path.parent.name in catalogue.EXPERIMENTS else path
        entries.append(UnreadableRun(path, _infer_machine_name(folder, runs_folder), str(reason)))

    for name, folders, names in os.walk(
        folder, onerror=lambda error: add_unreadable(Path(error.filename), error.strerror)
    ):
        directory = Path(name)
        if RECORD in names:
            entries.append(_try_read_run(directory, _infer_machine_name(folder, directory.parent)))
            folders.clear()
        for link in (directory / child for child in folders if (directory / child).is_symlink()):
            if not (target := link.resolve()).is_relative_to(folder):
                add_unreadable(link, f"this path is a link, and links are not followed; specify {target} as well")
    return sorted(entries, key=lambda entry: entry.path.name)


def _infer_machine_name(root: Path, runs_folder: Path) -> str:
    """Derive a machine name from the path of `runs_folder`. `root` is the folder that the user specified.

    Use the name of the first folder below `root`, skipping generic names such as `data` and `runs`. With the root
    `class`, the path `class/ann/data/runs` gives `ann`. If every folder below `root` has a generic name, try `root`
    itself and then its parents.
    """
    for known_folder, machine in ((paths.sample_runs_folder(), SAMPLES_MACHINE), (paths.runs_folder(), LOCAL_MACHINE)):
        if runs_folder.is_relative_to(known_folder.resolve()):
            return machine
    candidates = [*runs_folder.relative_to(root).parts, *(above.name for above in (root, *root.parents))]
    folder_name = next((name for name in candidates if name and name not in _STANDARD_FOLDERS), root.name)
    return escape_control_characters(folder_name, keep="")
