"""Git ignores labkit's working files, which can hold passwords."""

import shutil
import subprocess

import pytest

from labkit._internal import paths
from labkit.clusters.system.private_folders import create_private_folder

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="needs git")


def list_unignored(repository, files):
    for name in files:
        (repository / "data" / name).parent.mkdir(parents=True, exist_ok=True)
        (repository / "data" / name).touch()
    subprocess.run(["git", "init", "-q"], cwd=repository, check=True)
    command = ["git", "ls-files", "--others", "--exclude-standard", "--exclude=.gitignore"]
    return subprocess.check_output(command, cwd=repository / "data", text=True).split()


def test_a_clone_tracks_only_the_shipped_data(tmp_path):
    shutil.copy(paths.project_folder() / ".gitignore", tmp_path)
    shipped = ["README.md", "reference/a.csv", "sample/a/run.json"]
    assert list_unignored(tmp_path, [*shipped, "compose/a/1.failover.json", "attach/a", "new"]) == shipped


@pytest.mark.parametrize("own_rules", ["", "*.log\n"])
def test_a_students_repository_tracks_only_the_students_files(tmp_path, own_rules):
    (data := tmp_path / "data").mkdir()
    if own_rules:
        (data / ".gitignore").write_text(own_rules)
    with paths.override_data_folder(data):
        for name in ("compose", "clusters"):
            create_private_folder(data / name)
    assert list_unignored(tmp_path, ["compose/a/1.failover.json", "clusters/a/b", "people.csv"]) == ["people.csv"]
    assert not own_rules or (data / ".gitignore").read_text() == own_rules
