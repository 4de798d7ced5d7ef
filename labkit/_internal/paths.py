"""Locations of labkit's folders, in a checkout or in an installed package."""

import contextlib
import os
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]
"""The folder of the `labkit` package."""
USER_NOTEBOOKS = "my_notebooks"
"""The subfolder of the working folder that holds the user's copies of the notebooks. Git ignores it."""
LABS = "labs"
"""The subfolder for the lab exercises, both in the shipped notebooks and in the user's copies."""
CLUSTERS_VARIABLE = "LABKIT_CLUSTERS_FOLDER"
_WORKING_FOLDER_MARKERS = (
    USER_NOTEBOOKS,
    "data/clusters/.*.lock",
    "data/clusters/*/cluster.json",
    "data/runs/*/*/run.json",
)
_data_override: ContextVar[Path | None] = ContextVar("data", default=None)


def project_folder() -> Path:
    """Return the project folder, which holds configs/, notebooks/ and data/."""
    checkout = PACKAGE.parent
    return checkout if (checkout / "pyproject.toml").exists() else PACKAGE / "_project"


def configs_folder() -> Path:
    return project_folder() / "configs"


def notebooks_folder() -> Path:
    """Return the folder of the notebooks that ship with labkit, which batch runs and reports execute."""
    return project_folder() / "notebooks"


def docs_folder() -> Path:
    return project_folder() / "docs"


def resolve_in_project(path: Path) -> Path:
    """Resolve `path` against the project folder if it exists only there. Otherwise return it unchanged."""
    if is_resolvable_from_cwd(path) and path.exists():
        return path
    return project_folder() / path if (project_folder() / path).exists() else path


def is_resolvable_from_cwd(path: Path) -> bool:
    """Return False if `path` is relative and the user may not enter the current folder, as after `sudo -u`."""
    return path.is_absolute() or os.access(os.curdir, os.X_OK)


def jupyter_root_folder() -> Path:
    """Return the root folder for JupyterLab: the checkout, with its README and docs, or else the current folder.

    A notebook's current folder is the one that contains it. If that is `my_notebooks`, which holds the user's copies,
    or its subfolder for labs, this returns the parent of `my_notebooks`.
    """
    if project_folder() == PACKAGE.parent:
        return project_folder()
    folder = Path.cwd().parent if Path.cwd().name == LABS else Path.cwd()
    return folder.parent if folder.name == USER_NOTEBOOKS else Path.cwd()


def reference_data_folder() -> Path:
    """Return data/reference/, which holds CSV results from labkit and from the study that labkit reproduces."""
    return project_folder() / "data" / "reference"


def sample_runs_folder() -> Path:
    """Return the folder of the small sample runs that ship with labkit."""
    return project_folder() / "data" / "sample"


def data_folder() -> Path:
    """Return the folder that holds runs/ and clusters/. The first of these that applies is used:

    1. $LABKIT_DATA.
    2. data/ in the working folder, if that is a checkout, was set up by `labkit lab`, or already has runs or clusters.
    3. `user_data_folder()`.
    """
    if override := _data_override.get() or os.environ.get("LABKIT_DATA"):
        return Path(override).expanduser().resolve()
    folder = jupyter_root_folder()
    if folder == project_folder() or (
        os.access(folder, os.X_OK) and any(next(folder.glob(marker), None) for marker in _WORKING_FOLDER_MARKERS)
    ):
        return folder / "data"
    return user_data_folder() or folder / "data"


@contextlib.contextmanager
def override_data_folder(folder: Path) -> Iterator[None]:
    """Make `data_folder()` return this folder in this thread, regardless of the environment and the current folder."""
    token = _data_override.set(folder)
    try:
        yield
    finally:
        _data_override.reset(token)


def user_data_folder() -> Path | None:
    """Return the user's data folder under the XDG Base Directory Specification; None without a writable home."""
    base = Path(os.environ.get("XDG_DATA_HOME", ""))
    if not base.is_absolute():
        user_home = Path(os.path.expanduser("~"))  # noqa: PTH111  Path.home() raises for a user id without a name
        if not user_home.is_absolute() or not os.access(user_home, os.W_OK):
            return None
        base = user_home / ".local" / "share"
    return (base / "labkit").resolve()


def runs_folder() -> Path:
    return data_folder() / "runs"


def clusters_folder() -> Path:
    """Return the folder of the embedded clusters. The lab's container moves it to a volume."""
    if override := os.environ.get(CLUSTERS_VARIABLE):
        return Path(override).expanduser().resolve()
    return data_folder() / "clusters"
