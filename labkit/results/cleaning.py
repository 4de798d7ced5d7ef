"""Deleting old runs."""

from __future__ import annotations

import datetime as dt
import json
import re
import shutil
from pathlib import Path

from labkit._internal import files, paths
from labkit.errors import RunUnreadable
from labkit.results import foreign, layout

_NAME = re.compile(r"\d{8}T\d{6}Z-[0-9a-f]{6}")


def older(age: dt.timedelta) -> list[Path]:
    """One's own runs that began longer ago, oldest first.

    None of them is running, is a sample, lies behind a link, was given another name, or was moved to another folder.
    """
    before = f"{dt.datetime.now(dt.UTC) - age:%Y%m%dT%H%M%SZ}"
    found = [
        path
        for path in paths.runs().resolve().glob("*/*/")
        if _NAME.fullmatch(path.name)
        and path.name < before
        and path.resolve() == path
        and not path.is_relative_to(paths.sample_runs().resolve())
        and not files.is_locked(path / layout.DRIVEN)
        and _experiment(path) == path.parent.name
    ]
    return sorted(found, key=lambda path: path.name)


def _experiment(run: Path) -> object:
    """What its record says; None if that cannot be read."""
    try:
        foreign.check_entry(run / layout.RECORD)
        return json.loads((run / layout.RECORD).read_bytes())["experiment"]
    except (OSError, ValueError, KeyError, TypeError, RunUnreadable):
        return None


def size_bytes(run: Path) -> int:
    """The bytes that deleting a run frees."""
    return sum(file.lstat().st_size for file in run.rglob("*"))


def delete(run: Path) -> None:
    """Delete a run, and the link `latest` if it leads there. Nothing is written: the disk may be full."""
    shutil.rmtree(run)
    if (latest := run.parent / layout.LATEST).is_symlink() and not latest.exists():
        latest.unlink(missing_ok=True)
