"""Detection of a lab that has run again since its notebook was saved."""

import contextlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from pydantic import AwareDatetime, BaseModel

from labkit._internal import paths
from labkit.errors import RunUnreadable
from labkit.labs.hand_in.outdated import read_records
from labkit.results import layout, sanitize

SAVE_FIRST = "If you have run the notebook again, save it first (File > Save Notebook), and repeat the export"


class _Epoch(BaseModel):
    utc: AwareDatetime


class _RunOrigin(BaseModel):
    """The fields of run.json that say where a run comes from. Reading only these is faster than opening the run."""

    epoch: _Epoch
    cluster: str
    measured_by_lab: int | None = None


def describe_newer_runs(notebooks: Mapping[Path, Any]) -> dict[Path, str]:
    """Return a warning for each notebook whose lab has a run on the same cluster that no notebook shows yet.

    A notebook whose own runs are not in the data folder, such as one from another machine, gets no warning.
    """
    try:
        folders = {f"{path.parent.name}/{path.name}": path for path in layout.list_runs(paths.runs_folder())}
    except OSError:
        return {}
    # A document may hold an older copy of a lab on purpose, so only the copy with the newest run counts.
    newest_shown: dict[tuple[int, str], tuple[_RunOrigin, Path, Path]] = {}
    for file, notebook in notebooks.items():
        for lab, origin, folder in _list_shown_runs(notebook, folders):
            known = newest_shown.get((lab, origin.cluster))
            if known is None or origin.epoch.utc > known[0].epoch.utc:
                newest_shown[lab, origin.cluster] = origin, folder, file
    warnings = {}
    for (lab, _), (origin, folder, file) in newest_shown.items():
        newer = _find_newer_run(lab, origin, folder, folders)
        if newer and not _is_saved_in_folder(newer, file.parent):
            warnings[file] = f"lab {lab} has a newer run, {newer}, than the saved notebook shows. {SAVE_FIRST}"
    return warnings


def _list_shown_runs(notebook: Any, folders: Mapping[str, Path]) -> Iterable[tuple[int, _RunOrigin, Path]]:
    shown = {(record.lab, run.id) for record in read_records(notebook.cells).values() for run in record.runs}
    for lab, run_id in shown:
        if run_id in folders and (origin := _read_origin(folders[run_id])):
            yield lab, origin, folders[run_id]


def _find_newer_run(lab: int, shown: _RunOrigin, shown_folder: Path, folders: Mapping[str, Path]) -> str:
    """Return the id of the lab's newest run on the cluster of `shown`, if it started later; otherwise ""."""
    shown_second = shown_folder.name.partition("-")[0]
    newest_id, newest = "", shown  # The names of the folders do not order the runs of one second.
    for run_id, folder in reversed([*folders.items()]):
        if folder.name < shown_second:
            break
        origin = _read_origin(folder)
        is_of_lab = origin and (origin.measured_by_lab, origin.cluster) == (lab, shown.cluster)
        if origin and is_of_lab and origin.epoch.utc > newest.epoch.utc:
            newest_id, newest = run_id, origin
    return newest_id


def _is_saved_in_folder(run_id: str, folder: Path) -> bool:
    """Return whether a notebook in the folder names the run, as a copy of the lab does after the student ran it."""
    for file in folder.glob("*.ipynb"):
        with contextlib.suppress(OSError):
            if file.is_file() and run_id.encode() in file.read_bytes():
                return True
    return False


def _read_origin(folder: Path) -> _RunOrigin | None:
    with contextlib.suppress(OSError, ValueError, RunUnreadable):
        sanitize.check_directory_entry(file := folder / layout.RECORD)
        return _RunOrigin.model_validate_json(file.read_bytes())
    return None
