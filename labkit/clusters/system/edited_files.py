"""Configuration files that labkit installs at every start, and that the user may edit in between."""

import contextlib
import hashlib
from collections import defaultdict
from difflib import SequenceMatcher
from pathlib import Path

from labkit.clusters.system.server_account import ServerAccount
from labkit.clusters.system.server_account_files import replace_file


def install_keeping_edits(file: Path, content: bytes, account: ServerAccount | None = None) -> None:
    """Write `content` to `file`, with the lines that were added, changed or deleted there since the last call.

    The edits are found by comparison with a baseline, a copy of the previous `content` that is stored beside `file`.
    An empty file or baseline is no edit: earlier releases left one if they were killed while writing.
    """
    baseline = file.with_name(f"{file.name}.installed")

    # Two files cannot be replaced in one step. So the new baseline is staged under a name that identifies the matching
    # version of `file`. Otherwise, after a kill in between, labkit's own changes would count as the user's edits.
    def get_staged_baseline(version: bytes) -> Path:
        return file.with_name(f"{baseline.name}-{hashlib.sha256(version).hexdigest()[:12]}")

    edited = file.read_bytes() if file.exists() else b""
    with contextlib.suppress(FileNotFoundError):
        get_staged_baseline(edited).replace(baseline)
    previous = baseline.read_bytes() if baseline.exists() else None
    merged = content
    if edited and previous is not None:
        merged = merge_edits(previous or content, edited, content, last_line_wins=file.name != "pg_hba.conf")
    if content != previous:
        replace_file(get_staged_baseline(merged), content, account)
    replace_file(file, merged, account)
    with contextlib.suppress(FileNotFoundError):  # nothing is staged if the baseline is current
        get_staged_baseline(merged).replace(baseline)


def merge_edits(baseline: bytes, edited: bytes, new: bytes, *, last_line_wins: bool = False) -> bytes:
    """Apply the differences between `baseline` and `edited` to `new`, line by line.

    In pg_hba.conf the first matching rule wins. So an added line precedes the lines that `new` has added in the same
    place, and every rule that it preceded before. With `last_line_wins` (postgresql.conf), appended lines stay last.
    """
    old_lines, edited_lines, new_lines = baseline.splitlines(), edited.splitlines(), new.splitlines()
    new_position = {
        block.a + offset: block.b + offset
        for block in SequenceMatcher(None, old_lines, new_lines, autojunk=False).get_matching_blocks()
        for offset in range(block.size)
    }
    added: dict[int, list[bytes]] = defaultdict(list)
    deleted: set[int] = set()
    for kind, start, end, first, last in SequenceMatcher(None, old_lines, edited_lines, autojunk=False).get_opcodes():
        if kind == "equal":
            continue
        deleted.update(new_position[index] for index in range(start, end) if index in new_position)
        # Insert after the last preceding line that `new` still has.
        limit = end if last_line_wins else start
        position = max((after + 1 for before, after in new_position.items() if before < limit), default=0)
        if not last_line_wins:
            later_rules = {line for line in old_lines[start:] if line.partition(b"#")[0].strip()}
            later_rules -= set(old_lines[:start])
            position = min([position, *(index for index, line in enumerate(new_lines) if line in later_rules)])
        elif end == len(old_lines):
            position = len(new_lines)
        added[position] += edited_lines[first:last]
    merged = []
    for index, line in enumerate(new_lines):
        merged += added[index]
        if index not in deleted:
            merged.append(line)
    return b"".join(line + b"\n" for line in [*merged, *added[len(new_lines)]])
