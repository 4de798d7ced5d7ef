"""A script whose wait for synchronous replication is cancelled has an unknown outcome, on every kind of connection."""

import pytest

import labkit
from labkit.clusters.waiting import wait_until
from labkit.loadgen.generator import records

INSERT = "INSERT INTO notes VALUES (1);\n"
SCRIPTS = {
    "lookup": INSERT,
    "presampled": f"BEGIN;\n{INSERT}COMMIT;\nSELECT 1;\nSELECT 2;",
    "interpreted": f"{INSERT}SELECT :client_id;\nDO $$ BEGIN RAISE WARNING 'harmless'; END $$;",
    "pipeline": f"\\startpipeline\n{INSERT}\\endpipeline",
}
WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.fixture(scope="module")
def cluster(lab_data):
    del lab_data
    with labkit.cluster(replicas=0, settings={"synchronous_commit": "on"}) as cluster:
        yield cluster


@pytest.mark.parametrize("kind", SCRIPTS)
def test_only_the_cancelled_commit_is_unknown(cluster, kind):
    primary = cluster.primary()
    primary.sql("DROP TABLE IF EXISTS notes; CREATE TABLE notes (id int)")

    def count_rows():
        return primary.sql("SELECT count(*) AS n FROM notes").n[0]

    def require_standby(name):
        primary.sql(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        primary.sql("SELECT pg_reload_conf()")

    with labkit.background_load(cluster, SCRIPTS[kind], vus=1, think_s=0.01, timeout_s=60) as load:
        wait_until(lambda: count_rows() > 5, 30, "the first commits")
        require_standby("absent")
        wait_until(lambda: len(primary.sql(f"SELECT pid {WAITING}")), 30, "a waiting commit")
        rows = count_rows()
        primary.sql(f"SELECT pg_cancel_backend(pid) {WAITING}")
        wait_until(lambda: count_rows() > rows, 30, "the local commit")
        require_standby("")
        wait_until(lambda: count_rows() > rows + 5, 30, "further commits")
    ops = load.run.table("ops")
    assert ops.query("outcome != 'ok'")[["outcome", "sqlstate"]].to_numpy().tolist() == [
        ["unknown", records.COMMIT_WARNING]
    ]
    assert len(ops) == count_rows()
