"""A user's edits of an installed configuration file survive the next installation."""

from __future__ import annotations

from pathlib import Path

import pytest

from labkit.clusters.system.edited_files import install_keeping_edits


@pytest.mark.parametrize(
    ("edited", "new", "expected"),
    [
        ("abc", "cxa", "cxa"),
        ("UabcV", "abc", "UabcV"),
        ("UabcV", "xabcy", "UxabcVy"),
        ("abU", "abx", "abUx"),
        ("aUc", "axbc", "aUxc"),
        ("abUc", "cab", "Ucab"),
        ("aUbc", "axc", "aUxc"),
        ("ac", "abcx", "acx"),
        ("aUc", "xabc", "xaUc"),
        ("cab", "abc", "cab"),
    ],
)
def test_edits_keep_their_place_and_are_not_repeated(tmp_path: Path, edited: str, new: str, expected: str) -> None:
    """Each letter is a line."""
    file = tmp_path / "pg_hba.conf"
    install_keeping_edits(file, b"a\nb\nc\n")
    file.write_text("\n".join(edited))
    for _ in range(2):
        install_keeping_edits(file, "\n".join(new).encode())
        assert file.read_text().splitlines() == list(expected)


def test_appended_setting_stays_last_in_postgresql_conf(tmp_path: Path) -> None:
    file = tmp_path / "postgresql.conf"
    install_keeping_edits(file, b"a\n")
    file.write_text("a\nU\n")
    install_keeping_edits(file, b"a\nx\n")
    assert file.read_text() == "a\nx\nU\n"
