"""The same configuration and operations on every other PostgreSQL version installed on this machine."""

from pathlib import Path

import pytest
from fixtures.clusters import MakeCluster
from fixtures.new_cluster_checks import check_folds_case_and_sorts_bytes

from labkit.clusters.providers.embedded import creation
from labkit.clusters.system import binaries
from labkit.errors import ClusterError


@pytest.fixture
def make_cluster(initdb_cluster: MakeCluster) -> MakeCluster:
    """Use initdb instead of a prepared cluster, because these tests cover cluster creation."""
    return initdb_cluster


def system_installations() -> list[Path]:
    return [folder for folder, source in binaries._iter_candidate_folders() if source == "system folder"]


@pytest.mark.long
@pytest.mark.parametrize("folder", system_installations(), ids=str)
def test_each_installed_version_fails_over_and_rejects_binaries_of_another_major(
    folder: Path, make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LABKIT_PG_BIN", str(folder))
    version = binaries.read_postgres_version(folder)
    monkeypatch.setattr(creation, "CTYPE_LOCALES", ("xx_XX.UTF-8", *creation.CTYPE_LOCALES))  # a missing one is skipped
    made = make_cluster(settings={"fsync": "off"})
    check_folds_case_and_sorts_bytes(made.primary())
    assert made.version == version
    assert made.binaries == str(folder)
    with made.primary().connect() as connection:
        assert connection.execute("SHOW server_version_num").fetchone() is not None
        connection.execute("CREATE TABLE kept AS SELECT 1 AS id")
        assert connection.execute("SHOW data_checksums").fetchone() == ("on",)
    made.wait_for_catchup(20)
    made.node("pg1").control.stop()
    made.node("pg2").promote(30)
    made.node("pg3").repoint(made.node("pg2"), 30)
    with made.node("pg3").connect("app") as connection:
        assert connection.execute("SELECT id FROM kept").fetchall() == [(1,)]

    monkeypatch.delenv("LABKIT_PG_BIN")
    if binaries.find_binaries().major != int(version.split(".")[0]):
        with pytest.raises(ClusterError, match=r"data directory.*PostgreSQL"):
            make_cluster()
