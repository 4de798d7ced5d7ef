"""Loads on servers with limits or slow responses: limits are honoured, and the run reports which node failed."""

import asyncio
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import labkit
from labkit.analysis import frames
from labkit.analysis.statistics.bottleneck import bottleneck
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.attach.provider import AttachedNode
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput
from labkit.kit.measuring.capacity_checks import query_connection_limit
from labkit.loadgen.generator import server_limits
from labkit.managers.external_cluster import check_free_connections
from labkit.metrics.server_probe import ServerStatisticsProbe
from labkit.results.store import Run

Alter = Callable[[str], None]


@pytest.fixture
def alter(cluster: Cluster) -> Iterator[Alter]:
    """Run a statement that limits the load's role, or its database, until the end of the test."""

    def run(statement: str) -> None:
        with cluster.primary().session() as connection:
            connection.execute(statement.encode())
        cluster.wait_for_catchup(20)

    run("GRANT pg_monitor TO labkit_app")
    yield run
    run(
        "ALTER ROLE labkit_app RESET ALL; ALTER ROLE labkit_app CONNECTION LIMIT -1; "
        "ALTER DATABASE labkit CONNECTION LIMIT -1; REVOKE pg_monitor FROM labkit_app"
    )


def attached(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, script: str, **more: object) -> Run:
    """Run a script for one second on an attached primary, and for one second on a replica."""
    (tmp_path / "servers.yaml").write_text("".join(f'{n.name}: "{n.conninfo("app")}"\n' for n in cluster.nodes[:2]))
    (tmp_path / "a.sql").write_text(script)
    monkeypatch.setenv("LABKIT_ATTACH", str(tmp_path / "servers.yaml"))
    short = {"rounds": 1, "duration_s": 1, "warmup_s": 0, "connections": 4, "interventions_s": 0, "repeat_disturbed": 0}
    asked = {"provider": "attach", "replicas": 1, "workload": str(tmp_path / "a.sql"), "arrival": "constant"}
    return labkit.read_scaling(labkit.ReadScaling.build(short | asked | more))


def test_lowest_connection_limit_is_detected_before_the_load(cluster: Cluster, alter: Alter) -> None:
    primary = cluster.primary()
    assert server_limits.count_free_connections(primary)[1] == "max_connections"
    alter("ALTER DATABASE labkit CONNECTION LIMIT 40")
    assert server_limits.count_free_connections(primary)[1].endswith("database labkit")
    alter("ALTER ROLE labkit_app CONNECTION LIMIT 9")
    wait_until(lambda: query_connection_limit(primary, "attach") == 4, 20, "half of nine")
    with pytest.raises(BadInput, match=r"writers: 4 .*CONNECTION LIMIT.*role labkit_app"):
        check_free_connections(cluster, 4)


@pytest.mark.usefixtures("steady")
def test_stricter_statement_timeout_is_kept_and_makes_the_result_inconclusive(
    cluster: Cluster, alter: Alter, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    alter("ALTER ROLE labkit_app SET statement_timeout = '3s'")
    # The script is tried as client 0 before the load. That client is slow enough not to get every request.
    script = "SELECT pg_sleep(CASE WHEN NOT pg_is_in_recovery() THEN 0 WHEN :client_id > 0 THEN 60 ELSE 0.2 END);"
    run = attached(cluster, monkeypatch, tmp_path, script, rate=8)
    assert re.search(r"statement_timeout.*3 s.*pg1, pg2", capsys.readouterr().out)
    (problem,) = run.answer.problems
    assert "; on pg2: " in problem
    assert "statement timeout" in problem
    assert run.answer.says == "Inconclusive."
    assert run.answer.adds.endswith("replicas failed.")
    assert bottleneck(run).set_index("arm").loc["replicas-round-robin", "limit"] == "unknown"


def test_measurement_blocks_without_any_response_are_reported_as_too_short(
    cluster: Cluster, alter: Alter, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    assert alter
    run = attached(cluster, monkeypatch, tmp_path, "SELECT pg_sleep(1.1);", rate=3, arms="primary-only")
    assert "take longer" in run.answer.problems[0]
    assert frames.per_second(run)["requests_per_s"].sum() == 0


def test_sampler_reconnects_after_idle_session_timeout(cluster: Cluster, alter: Alter) -> None:
    alter("ALTER ROLE labkit_app SET idle_session_timeout = '3s'")
    primary = cluster.primary()
    assert server_limits.list_timeout_warnings([primary], 30)[0].startswith("idle_session_timeout is 3 s on pg1")

    async def samples() -> None:
        probe = ServerStatisticsProbe(AttachedNode("pg1", primary.conninfo("app")), [])
        assert await probe.read()
        with primary.session() as connection:
            there = "SELECT FROM pg_stat_activity WHERE application_name = 'labkit-sampler'"
            wait_until(lambda: connection.execute(there).fetchone() is None, 20, "the server to end it", interval_s=0.1)
        assert await probe.read()
        probe.close()

    asyncio.run(samples())
