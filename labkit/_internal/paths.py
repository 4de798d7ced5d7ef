"""Where things are: the checkout's own folders, or the copies that an installed package carries."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]
"""The folder of the `labkit` package."""
OWN_NOTEBOOKS = "my_notebooks"
"""The folder, in the one that somebody works in, of their copies of the notebooks; git ignores it."""
LABS = "labs"
"""The folder of the labs, among the original notebooks and among the copies."""
_WORKED_IN = (OWN_NOTEBOOKS, "data/clusters/.*.lock", "data/clusters/*/cluster.json", "data/runs/*/*/run.json")
_fixed_data: ContextVar[Path | None] = ContextVar("data", default=None)


def home() -> Path:
    """The folder that holds configs/, notebooks/ and data/."""
    checkout = PACKAGE.parent
    return checkout if (checkout / "pyproject.toml").exists() else PACKAGE / "_project"


def configs() -> Path:
    return home() / "configs"


def notebooks() -> Path:
    """The originals: what batch runs and reports execute."""
    return home() / "notebooks"


def docs() -> Path:
    return home() / "docs"


def from_here(path: Path) -> Path:
    """A path as it is, or from the project's folder where it exists only there: `configs/experiments/quick/…`."""
    return home() / path if not (is_in_reach(path) and path.exists()) and (home() / path).exists() else path


def is_in_reach(path: Path) -> bool:
    """False for a relative path if the current folder is closed to this user, as a teacher's is after `sudo -u`."""
    return path.is_absolute() or os.access(os.curdir, os.X_OK)


def workplace() -> Path:
    """What JupyterLab shows: the checkout, with its README and docs; else the folder that one works in.

    A notebook's own folder is the one that contains it: for a copy, the working folder is the one above.
    """
    if home() == PACKAGE.parent:
        return home()
    folder = Path.cwd().parent if Path.cwd().name == LABS else Path.cwd()
    return folder.parent if folder.name == OWN_NOTEBOOKS else Path.cwd()


def reference() -> Path:
    """The original report's figures and the project's own recorded results."""
    return home() / "data" / "reference"


def sample_runs() -> Path:
    """Small recorded runs that come with the project."""
    return home() / "data" / "sample"


def data() -> Path:
    """Where runs/ and clusters/ are written: $LABKIT_DATA; else data/ in the checkout, in a folder that `labkit lab`
    has set up, or in one that has labkit's runs or clusters there already; else `users_data`."""
    if chosen := _fixed_data.get() or os.environ.get("LABKIT_DATA"):
        return Path(chosen).expanduser().resolve()
    place = workplace()
    if place == home() or (os.access(place, os.X_OK) and any(next(place.glob(sign), None) for sign in _WORKED_IN)):
        return place / "data"
    return users_data() or place / "data"


@contextlib.contextmanager
def data_in(folder: Path) -> Iterator[None]:
    """Have `data` be this folder for this thread, whatever the environment and the current folder have become."""
    before = _fixed_data.set(folder)
    try:
        yield
    finally:
        _fixed_data.reset(before)


def users_data() -> Path | None:
    """The user's one data folder, by the XDG Base Directory Specification; None without a home to write to."""
    shared = Path(os.environ.get("XDG_DATA_HOME", ""))
    if not shared.is_absolute():
        own = Path(os.path.expanduser("~"))  # noqa: PTH111  Path.home() raises for a user id without a name
        if not own.is_absolute() or not os.access(own, os.W_OK):
            return None
        shared = own / ".local" / "share"
    return (shared / "labkit").resolve()


def runs() -> Path:
    return data() / "runs"


def clusters() -> Path:
    return data() / "clusters"
