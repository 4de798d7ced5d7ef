"""A user's edits of an installed configuration file survive the next installation."""

import errno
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


@pytest.mark.parametrize(("emptied", "expected"), [("pg_hba.conf", "a\n"), ("pg_hba.conf.installed", "U\na\n")])
def test_empty_file_is_not_an_edit(tmp_path: Path, emptied: str, expected: str) -> None:
    file = tmp_path / "pg_hba.conf"
    install_keeping_edits(file, b"a\n")
    file.write_text("U\na\n")
    (tmp_path / emptied).write_text("")
    install_keeping_edits(file, b"a\n")
    assert file.read_text() == expected


@pytest.mark.parametrize("renames", range(3))
def test_interrupted_installation_is_not_an_edit(tmp_path: Path, renames: int) -> None:
    file, replace, allowed = tmp_path / "pg_hba.conf", Path.replace, iter(range(renames))
    install_keeping_edits(file, b"a\nb\n")
    file.write_text("U\na\nb\n")

    def replace_or_exit(source: Path, target: Path) -> None:
        if source.exists() and next(allowed, None) is None:
            raise SystemExit
        replace(source, target)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "replace", replace_or_exit)
        with pytest.raises(SystemExit):
            install_keeping_edits(file, b"a\nx\n")
    install_keeping_edits(file, b"a\ny\n")
    assert file.read_text() == "U\na\ny\n"


def test_symlink_and_bind_mount_stay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, own, replace = tmp_path / "pg_hba.conf", tmp_path / "own.conf", Path.replace
    file.symlink_to(own)
    install_keeping_edits(file, b"a\nb\n")
    assert (file.is_symlink(), own.read_text()) == (True, "a\nb\n")

    def replace_unless_mounted(source: Path, target: Path) -> None:
        if target == own:
            raise OSError(errno.EBUSY, "Device or resource busy")
        replace(source, target)

    monkeypatch.setattr(Path, "replace", replace_unless_mounted)
    install_keeping_edits(file, b"x\n")
    assert (own.read_text(), len(list(tmp_path.iterdir()))) == ("x\n", 3)
