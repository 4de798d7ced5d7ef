"""The state files of an embedded cluster."""

import stat
from pathlib import Path

import pytest

from labkit.clusters.providers.embedded import state
from labkit.errors import ClusterError


@pytest.mark.parametrize("content", ["", "[]", "{", '{"schema": 99}', '{"schema": 1}', '{"schema": 1, "nodes": [{}]}'])
def test_damaged_cluster_json_error_suggests_a_purge(tmp_path: Path, content: str) -> None:
    (tmp_path / "lab").mkdir()
    (tmp_path / "lab" / "cluster.json").write_text(content, encoding="utf-8")
    with pytest.raises(ClusterError, match=r'cluster\.json .*labkit\.down\("lab", purge=True\)'):
        state.read_cluster_state(tmp_path, "lab")


def test_passwords_are_long_distinct_and_readable_only_by_the_owner(tmp_path: Path) -> None:
    (tmp_path / "lab").mkdir()
    made = state.generate_and_save_passwords(tmp_path, "lab", ["one", "two"])
    file = tmp_path / "lab" / "passwords.json"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert state.read_passwords(tmp_path, "lab") == made
    assert made["one"] != made["two"]
    assert all(len(password) >= 32 for password in made.values())
