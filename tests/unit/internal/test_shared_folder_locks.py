"""Locks in a clone where flock excludes nobody, as on a folder that Docker Desktop shares from macOS."""

import fcntl
import os

import pytest

from labkit._internal import files, paths
from labkit.cli import lab_container
from labkit.errors import LabkitError


@pytest.fixture
def lock(tmp_path, monkeypatch):
    (tmp_path / "volume").mkdir()
    monkeypatch.setenv(paths.CLUSTERS_VARIABLE, str(tmp_path / "volume"))
    (tmp_path / "a.lock").touch()
    return tmp_path / "a.lock"


def test_two_containers_exclude_each_other_without_flock_in_the_clone(lock, tmp_path, monkeypatch):
    flock = fcntl.flock
    monkeypatch.setattr(fcntl, "flock", lambda fd, how: os.path.samestat(os.fstat(fd), lock.stat()) or flock(fd, how))
    with (
        lab_container._claim_clusters_folder(tmp_path / "volume", wait=False) as first,
        lab_container._claim_clusters_folder(tmp_path / "volume", wait=False) as second,
    ):
        monkeypatch.setenv(paths.CLUSTERS_VARIABLE, str(first))
        with files.hold_lock(lock, LabkitError, holder="lab 1"):
            for clusters in (first, second):
                monkeypatch.setenv(paths.CLUSTERS_VARIABLE, str(clusters))
                assert files.is_locked(lock)
                assert not files.is_locked(tmp_path / "other" / lock.name)
                with pytest.raises(LabkitError, match="lab 1"), files.hold_lock(lock, LabkitError):
                    pass
        assert not files.is_locked(lock)


def test_plain_flock_of_an_earlier_release_excludes_and_is_excluded(lock):
    with lock.open() as earlier:
        with files.hold_lock(lock, LabkitError), pytest.raises(BlockingIOError):
            fcntl.flock(earlier, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(earlier, fcntl.LOCK_EX)
        assert files.is_locked(lock)
        with pytest.raises(LabkitError), files.hold_lock(lock, LabkitError):
            pass
