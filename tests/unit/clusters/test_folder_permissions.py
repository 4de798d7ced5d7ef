"""A data folder whose file system ignores or refuses chmod, such as /mnt/c in WSL2, is detected by trying chmod."""

import errno
import os
from pathlib import Path

import pytest

import labkit
from labkit._internal import paths
from labkit.cli import doctor
from labkit.errors import ProviderUnavailable


def ignore_chmod(path: Path, _mode: int) -> None:
    os.chmod(path, 0o777)  # noqa: PTH101


def refuse_chmod(_path: Path, _mode: int) -> None:
    raise OSError(errno.EPERM, "Operation not permitted")


@pytest.mark.parametrize(("chmod", "status"), [(Path.chmod, "ok"), (ignore_chmod, "fail"), (refuse_chmod, "fail")])
def test_doctor_tries_chmod_and_leaves_nothing_behind(tmp_path, monkeypatch, chmod, status):
    monkeypatch.setattr(Path, "chmod", chmod)
    with paths.override_data_folder(tmp_path / "mnt" / "c"):
        check = doctor._run_check(doctor._check_permissions)
    assert (check.name, check.status) == ("permissions", status)
    assert not any(tmp_path.iterdir())


def test_up_reports_the_same_cause_as_doctor_before_it_creates_a_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "chmod", ignore_chmod)
    with paths.override_data_folder(tmp_path):
        with pytest.raises(ProviderUnavailable) as refusal:
            labkit.up("refused", replicas=0)
        assert refusal.value.reason == doctor._run_check(doctor._check_permissions).found
        assert not (paths.clusters_folder() / "refused").exists()
