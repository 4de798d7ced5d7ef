"""Deletion of old runs."""

import contextlib
import datetime as dt
import re
import shutil
from pathlib import Path

from labkit._internal import files, paths
from labkit._internal.untrusted_json import parse_json
from labkit.errors import RunUnreadable
from labkit.results import layout, sanitize

_RUN_NAME = re.compile(r"\d{8}T\d{6}Z-[0-9a-f]{6}")


def find_runs_older_than(age: dt.timedelta) -> list[Path]:
    """Return the user's runs that started more than `age` ago, oldest first.

    Runs that are in progress, are samples, are behind a symlink, or were renamed or moved are left out.
    """
    cutoff = f"{dt.datetime.now(dt.UTC) - age:%Y%m%dT%H%M%SZ}"
    old_runs = [
        path
        for path in paths.runs_folder().resolve().glob("*/*/")
        if _RUN_NAME.fullmatch(path.name)
        and path.name < cutoff
        and path.resolve() == path
        and not path.is_relative_to(paths.sample_runs_folder().resolve())
        and not files.is_locked(path / layout.LOCK_FILE)
        and _read_experiment(path) == path.parent.name
    ]
    return sorted(old_runs, key=lambda path: path.name)


def _read_experiment(run: Path) -> object:
    """Return the experiment named in run.json; None if the file cannot be read."""
    try:
        sanitize.check_directory_entry(run / layout.RECORD)
        return parse_json((run / layout.RECORD).read_bytes())["experiment"]
    except OSError, ValueError, KeyError, TypeError, RunUnreadable:
        return None


def measure_run_bytes(run: Path) -> int:
    """Return the number of bytes that deleting a run frees."""
    return sum(file.lstat().st_size for file in run.rglob("*"))


def delete_run(run: Path) -> None:
    """Delete a run, and the `latest` symlink if it points there. Write nothing, because the disk may be full."""
    shutil.rmtree(run)
    if (latest := run.parent / layout.LATEST).is_symlink() and not latest.exists():
        latest.unlink(missing_ok=True)


def discard_new_run(run: Path) -> None:
    """Delete a run that was just created, and point `latest` back to the previous run."""
    delete_run(run)
    with contextlib.suppress(OSError):  # the link exists and points to a concurrent run, or symlinks are unsupported
        for earlier in [path for path in layout.list_runs(run.parents[1]) if path.parent == run.parent][-1:]:
            run.with_name(layout.LATEST).symlink_to(earlier.name)
