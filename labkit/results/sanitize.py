"""Safety checks for runs that are shared between people.

A run may come from an untrusted source, so its files and strings are checked when it is read. Local paths are
anonymized when it is written.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import stat
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from labkit._internal import paths
from labkit._internal.error_text import escape_control_characters
from labkit._internal.number_formatting import GIB, MIB
from labkit._internal.remedies import make_text_remedy
from labkit.errors import RunUnreadable
from labkit.results import layout

if TYPE_CHECKING:
    import pandas as pd

_MAX_MIB = 64
# A sparse file takes less disk space than its size. File system compression has the same effect, so only extreme cases
# count as sparse.
_SPARSE_MIN_BYTES, _SPARSE_RATIO = GIB, 10
_LOADED_INTO_MEMORY = (layout.RECORD, layout.EVENTS, layout.SUMMARY)
_NAME_FIELDS = frozenset({"experiment", "workload", "arm", "name", "node", "nodes", "old", "new", "cluster", "fault"})
_MAY_HOLD_CONTROL = re.compile(rb"\\|\x7f|\xc2[\x80-\x9f]")


def check_run_folder(folder: Path) -> None:
    """Raise RunUnreadable if a run contains a symlink, a pipe, a device, sparse files, or an oversized JSON file.

    labkit creates none of these. A symlink could expose the reader's own files, and reading the other kinds could hang.
    """
    _check_name(f"{folder.parent.name}/{folder.name}", folder)
    folders, length, stored = [folder], 0, 0
    try:
        while folders:
            # A file may vanish during the scan, because a run in progress deletes some of its own files.
            with contextlib.suppress(FileNotFoundError), os.scandir(folders.pop()) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(Path(entry.path))
                        continue
                    if entry.name in _LOADED_INTO_MEMORY or not entry.is_file(follow_symlinks=False):
                        check_directory_entry(Path(entry.path))
                    with contextlib.suppress(FileNotFoundError):
                        info = entry.stat(follow_symlinks=False)
                        length += info.st_size
                        stored += info.st_blocks * 512 if hasattr(info, "st_blocks") else info.st_size  # not on Windows
    except OSError as error:
        raise RunUnreadable(f"{error.filename} cannot be read: {error.strerror}") from error
    if length > max(_SPARSE_MIN_BYTES, _SPARSE_RATIO * stored):
        raise RunUnreadable(f"{folder} holds sparse files: {length:,} bytes, of which {stored:,} are on disk")


def check_directory_entry(path: Path) -> None:
    """Raise RunUnreadable if the path is a symlink, a pipe or a device, or is too large. A missing path passes."""
    try:
        info = path.lstat()
    except FileNotFoundError:
        return
    if stat.S_IFMT(info.st_mode) not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFSOCK):
        what = "a link, which is not followed in a run" if stat.S_ISLNK(info.st_mode) else "a pipe or a device"
        raise RunUnreadable(
            f"{path} is {what}", remedy=make_text_remedy("remove it, or put a copy of the file in its place")
        )
    if info.st_size > _MAX_MIB * MIB:
        raise RunUnreadable(f"{path} is larger than {_MAX_MIB} MiB, the limit for such a file")


def escape_control_characters_in_json(content: bytes, where: Path | str) -> bytes:
    """Return the JSON with control characters in its strings escaped; server messages and logs may contain some.

    Raises RunUnreadable if a control character is in a JSON key or in a name, such as that of a node or arm.
    """

    def escape_value(value: Any, key: str) -> Any:
        if isinstance(value, dict):
            is_free_text = key == "parameters"  # Parameters are stored verbatim, and may contain a newline.
            return {
                _check_name(name, where): escape_value(item, "" if is_free_text else name)
                for name, item in value.items()
            }
        if isinstance(value, list):
            return [escape_value(item, key) for item in value]
        if isinstance(value, str):
            return _check_name(value, where) if key in _NAME_FIELDS else escape_control_characters(value)
        return value

    return json.dumps(escape_value(json.loads(content), "")).encode() if _MAY_HOLD_CONTROL.search(content) else content


def check_text_columns(rows: pd.DataFrame, part: Path) -> pd.DataFrame:
    """Return the rows unchanged, or raise RunUnreadable if a text column contains a control character."""
    for kind in rows.dtypes:
        for name in kind.categories.tolist() if hasattr(kind, "categories") else ():
            _check_name(name, part)
    return rows


def _check_name(name: str, where: Path | str) -> str:
    if escape_control_characters(name, keep="") != name:
        raise RunUnreadable(f"{where}: the name {name!r:.80} holds a control character")
    return name


def anonymize_paths(text: str) -> str:
    """Shorten the paths in a text, so that a shared run reveals neither local folders nor the user name.

    Paths become relative to the project folder, $LABKIT_DATA, $VIRTUAL_ENV or ~.
    """
    prefixes = {
        str(paths.data_folder()): "$LABKIT_DATA/",
        str(paths.project_folder()): "",
        sys.prefix: "$VIRTUAL_ENV/" if sys.prefix != sys.base_prefix else None,
        os.path.expanduser("~"): "~/",  # noqa: PTH111  (Path.home raises for a user without a name)
    }
    for folder, name in prefixes.items():
        if name is not None and Path(folder).name:
            text = re.sub(rf"(?<![\w./~-]){re.escape(folder)}/", name, text)
    return text
