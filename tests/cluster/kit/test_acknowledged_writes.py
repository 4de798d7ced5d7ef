"""`wait_for_acknowledged` of a background load, checked against the servers' own counts."""

import numpy as np
import pytest
from fixtures.api_server import serve_api

import labkit
from labkit.errors import BadInput, LoadError, WaitTimeout


@pytest.mark.parametrize(("workload", "processes"), [("insert", 1), ("INSERT INTO awaited VALUES (1)", 2)])
def test_only_new_writes_count(cluster, workload, processes):
    primary, table = cluster.primary(), "labkit_inserts" if workload == "insert" else "awaited"
    primary.sql("CREATE TABLE awaited (id int); GRANT ALL ON awaited TO PUBLIC")
    with labkit.background_load(cluster, workload, rate=100, connections=2, processes=processes) as writes:
        for count in (20, np.int64(10)):
            before = len(primary.sql(f"SELECT 1 FROM {table}"))
            writes.wait_for_acknowledged(count)
            assert len(primary.sql(f"SELECT 1 FROM {table}")) >= before + count
        with primary.connect() as connection, connection.transaction():
            connection.execute(f"LOCK {table}")
            with pytest.raises(WaitTimeout):
                writes.wait_for_acknowledged(deadline_s=0.3)
    primary.sql("DROP TABLE awaited")
    with pytest.raises(LoadError, match="ended"):
        writes.wait_for_acknowledged()


def test_http_reads_and_rejected_writes_do_not_count(cluster):
    with serve_api() as server:
        api, server.responses["/register"] = labkit.http(server.url), (409, b"", [])
        requests = [api.get("/status/200"), api.post("/status/500"), api.post("/register", expect=[200, 409])]
        with labkit.background_load(cluster, requests, rate=100) as writes:
            with pytest.raises(WaitTimeout):
                writes.wait_for_acknowledged(deadline_s=0.5)
            server.responses["/register"] = (200, b"", [])
            writes.wait_for_acknowledged(5)


def test_a_wait_that_cannot_succeed_fails_before_its_deadline(cluster):
    reads = labkit.background_load(cluster, "SELECT 1", rate=10)
    with pytest.raises(BadInput, match=r"(?s)count.*deadline_s"):
        reads.wait_for_acknowledged(0, "soon")
    waits = reads.wait_for_acknowledged, reads.wait_for_commit_at_risk
    for wait in waits:
        with pytest.raises(LoadError, match="not started"):
            wait()
    with reads:
        for wait in waits:
            with pytest.raises(LoadError, match="only reads"):
                wait()
    with labkit.background_load(cluster, "insert", rate=50, duration_s=0.5) as brief, pytest.raises(LoadError):
        brief.wait_for_acknowledged(10_000, 60)
