"""A run may be anybody's: what its directory must not hold, and what its texts must not bring to a terminal."""

from __future__ import annotations

import contextlib
import json
import os
import re
import stat
from pathlib import Path
from typing import TYPE_CHECKING, Any

from labkit._internal.remedies import advice
from labkit._internal.units import GIB, MIB
from labkit._internal.wording import printable
from labkit.errors import RunUnreadable
from labkit.results import layout

if TYPE_CHECKING:
    import pandas as pd

_MOST_MIB = 64
_SPARSE_FROM_BYTES, _SPARSE_TIMES = GIB, 10  # a file system that compresses also stores less than a file's length
_READ_WHOLE = (layout.RECORD, layout.EVENTS, layout.SUMMARY)
_NAMES = frozenset({"experiment", "workload", "arm", "name", "node", "nodes", "old", "new", "cluster", "fault"})
_MAY_HOLD_CONTROL = re.compile(rb"\\|\x7f|\xc2[\x80-\x9f]")


def check_folder(folder: Path) -> None:
    """Raises RunUnreadable if a run holds a link, a pipe, a device, sparse files, or a record that is too large.

    labkit makes none of these. A link may lead to the reader's own files, and the others may never end.
    """
    _check_name(f"{folder.parent.name}/{folder.name}", folder)
    folders, length, stored = [folder], 0, 0
    try:
        while folders:
            # A run that is under way removes files of its own.
            with contextlib.suppress(FileNotFoundError), os.scandir(folders.pop()) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(Path(entry.path))
                        continue
                    if entry.name in _READ_WHOLE or not entry.is_file(follow_symlinks=False):
                        check_entry(Path(entry.path))
                    with contextlib.suppress(FileNotFoundError):
                        found = entry.stat(follow_symlinks=False)
                        length, stored = length + found.st_size, stored + found.st_blocks * 512
    except OSError as error:
        raise RunUnreadable(f"{error.filename} cannot be read: {error.strerror}") from error
    if length > max(_SPARSE_FROM_BYTES, _SPARSE_TIMES * stored):
        raise RunUnreadable(f"{folder} holds sparse files: {length:,} bytes, of which {stored:,} are on disk")


def check_entry(path: Path) -> None:
    """The same for one file or folder, if it is there."""
    try:
        found = path.lstat()
    except FileNotFoundError:
        return
    if stat.S_IFMT(found.st_mode) not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFSOCK):
        what = "a link, which is not followed in a run" if stat.S_ISLNK(found.st_mode) else "a pipe or a device"
        raise RunUnreadable(f"{path} is {what}", remedy=advice("remove it, or put a copy of the file in its place"))
    if found.st_size > _MOST_MIB * MIB:
        raise RunUnreadable(f"{path} is larger than {_MOST_MIB} MiB, the limit for such a file")


def harmless(content: bytes, where: Path | str) -> bytes:
    """JSON with the control characters of its texts written out: a server's message or log may hold some.

    Raises RunUnreadable if a name holds one.
    """

    def escaped(value: Any, key: str) -> Any:
        if isinstance(value, dict):
            free = key == "parameters"  # as they were written, with the end of a line perhaps
            return {_check_name(name, where): escaped(each, "" if free else name) for name, each in value.items()}
        if isinstance(value, list):
            return [escaped(each, key) for each in value]
        if isinstance(value, str):
            return _check_name(value, where) if key in _NAMES else printable(value)
        return value

    return json.dumps(escaped(json.loads(content), "")).encode() if _MAY_HOLD_CONTROL.search(content) else content


def checked(rows: pd.DataFrame, part: Path) -> pd.DataFrame:
    """Rows of a table, whose texts are all names. Raises RunUnreadable if one holds a control character."""
    for kind in rows.dtypes:
        for name in kind.categories.tolist() if hasattr(kind, "categories") else ():
            _check_name(name, part)
    return rows


def _check_name(name: str, where: Path | str) -> str:
    if printable(name, keep="") != name:
        raise RunUnreadable(f"{where}: the name {name!r:.80} holds a control character")
    return name
