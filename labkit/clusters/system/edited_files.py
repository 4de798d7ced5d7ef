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
    merged = content
    if baseline.exists() and file.exists():
        last_line_wins = file.name != "pg_hba.conf"
        merged = merge_edits(baseline.read_bytes(), file.read_bytes(), content, last_line_wins=last_line_wins)
    file.write_bytes(merged)
    baseline.write_bytes(content)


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
