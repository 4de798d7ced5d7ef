"""Configuration files that labkit installs at every start, and that the user may edit in between."""

from __future__ import annotations

from collections import defaultdict
from difflib import SequenceMatcher
from pathlib import Path


def install_keeping_edits(file: Path, content: bytes) -> None:
    """Write `content` to `file`, with the lines that were added, changed or deleted there since the last call.

    The edits are found by comparison with a baseline, a copy of the previous `content` that is stored beside `file`.
    """
    baseline = file.with_name(f"{file.name}.installed")
    has_both = baseline.exists() and file.exists()
    file.write_bytes(merge_edits(baseline.read_bytes(), file.read_bytes(), content) if has_both else content)
    baseline.write_bytes(content)


def merge_edits(baseline: bytes, edited: bytes, new: bytes) -> bytes:
    """Apply the differences between `baseline` and `edited` to `new`, line by line.

    An added line keeps its place, because the order of pg_hba.conf's rules matters.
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
        position = max((after + 1 for before, after in new_position.items() if before < end), default=0)
        added[len(new_lines) if end == len(old_lines) else position] += edited_lines[first:last]
    merged = []
    for index, line in enumerate(new_lines):
        merged += added[index]
        if index not in deleted:
            merged.append(line)
    return b"".join(line + b"\n" for line in [*merged, *added[len(new_lines)]])
