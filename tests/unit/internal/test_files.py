"""Atomic file replacement and lock files."""

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from labkit._internal import files
from labkit.clusters.providers import startup_checks
from labkit.errors import LabkitError, WaitTimeout


@pytest.mark.parametrize("durable", [True, False])
def test_atomic_write_replaces_the_file_and_leaves_no_temporary_file(tmp_path: Path, durable: bool) -> None:
    file = tmp_path / "record.json"
    (tmp_path / "record.json.tmp").write_text("cut off", encoding="utf-8")
    files.write_atomically(file, "eins, zwei, drei: ä\n", durable=durable)
    files.write_atomically(file, b"\x00\xff", durable=durable)
    assert file.read_bytes() == b"\x00\xff"
    assert list(tmp_path.iterdir()) == [file]


def test_atomic_write_applies_the_umask_to_the_requested_mode(tmp_path: Path) -> None:
    before = os.umask(0o027)
    try:
        files.write_atomically(tmp_path / "open", "x")
        files.write_atomically(tmp_path / "closed", "x", mode=0o600)
    finally:
        os.umask(before)
    modes = [stat.S_IMODE((tmp_path / name).stat().st_mode) for name in ("open", "closed")]
    assert modes == [0o640, 0o600]


def test_failed_atomic_write_keeps_the_old_content(tmp_path: Path) -> None:
    file = tmp_path / "record.json"
    files.write_atomically(file, "old")
    with pytest.raises(UnicodeEncodeError):
        files.write_atomically(file, "\udc80")
    assert file.read_text(encoding="utf-8") == "old"
    assert list(tmp_path.iterdir()) == [file]


def test_waiting_for_a_held_cluster_lock_times_out_and_names_the_holder(tmp_path: Path) -> None:
    with (
        startup_checks.lock_cluster(tmp_path, "lab", 0),
        startup_checks.lock_cluster(tmp_path, "another", 0),
        pytest.raises(WaitTimeout, match=r"0\.2 s .*process \d+"),
        startup_checks.lock_cluster(tmp_path, "lab", 0.2),
    ):
        pytest.fail("the lock was acquired twice")
    with startup_checks.lock_cluster(tmp_path, "lab", 0.2):
        pass


def test_lock_is_released_when_its_holder_is_killed(tmp_path: Path) -> None:
    """The lock file remains, but its existence does not mean that the lock is held."""
    lock = tmp_path / "a folder" / ".lock"
    assert not files.is_locked(lock)
    script = (
        "import os, sys, time; from pathlib import Path; from labkit._internal import files\n"
        f"with files.hold_lock(Path({str(lock)!r}), lambda _: SystemExit(1)): print('held', flush=True); time.sleep(60)"
    )
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "held\n"
        assert files.is_locked(lock)
        with pytest.raises(LabkitError, match=str(process.pid)), files.hold_lock(lock, LabkitError):
            pytest.fail("the lock was acquired twice")
        process.kill()
    assert lock.exists()
    assert not files.is_locked(lock)
    with files.hold_lock(lock, LabkitError):
        assert lock.read_text(encoding="utf-8") == f"{os.getpid()}\n"
