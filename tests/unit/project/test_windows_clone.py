"""A clone that Git for Windows makes has the same files as any other."""

import subprocess

import pytest

from labkit._internal import paths


def test_repository_has_no_symlink_and_no_file_that_would_get_crlf():
    root = paths.project_folder()
    if not (root / ".git").exists():
        pytest.skip("not a clone")
    entries = subprocess.check_output(["git", "ls-files", "--stage", "--eol"], cwd=root, text=True).splitlines()
    assert [entry for entry in entries if entry.startswith("120000")] == []
    assert [entry for entry in entries if "eol=lf" not in entry and "attr/-text" not in entry] == []
