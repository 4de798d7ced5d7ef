"""Exercises in a lesson on real servers: the model solution is typed into the card."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.course.exercises.on_servers import psql_console
from labkit.course.exercises.ui import registry
from labkit.course.exercises.ui.controller import CardController, Click
from labkit.course.exercises.ui.workspaces import ClusterWorkspace


@pytest.fixture
def desk(lab_data: Path) -> Iterator[CardController]:
    assert paths.data().is_relative_to(lab_data)
    yield CardController(registry.get_exercise("promote-by-hand").lesson, None, lambda _: None)
    ClusterWorkspace.end()


@pytest.mark.long
def test_a_replica_is_promoted_without_leaving_the_page(desk: CardController) -> None:
    def typed(server: str, lines: str) -> str:
        desk.click(Click("sql", server, {"sql": lines}))
        return desk.view().printed[0].text

    before = set(paths.clusters().glob("*tmp-of-*"))
    desk.click(Click("open", "promote-by-hand"))
    desk.click(Click("start"))
    ports = {server.name: server.port for server in desk.view().servers if server.is_running}
    assert "not running" in typed("pg1", "SELECT 1")
    behind, best = sorted(ports, key=lambda name: int(typed(name, "SELECT count(*) FROM exercise").split()[2]))
    typed(best, f"SELECT pg_promote();\nSELECT pg_create_physical_replication_slot('{behind}');")
    desk.click(Click("check"))
    assert [remark.is_right for remark in desk.view().remarks] == [True, True, True, False]
    told = typed(behind, "SHOW primary_conninfo").splitlines()[2].strip()
    told = re.sub(r"port=\d+", f"port={ports[best]}", re.sub(r"host=\S+", "host=127.0.0.1", told))
    typed(behind, f"ALTER SYSTEM SET primary_conninfo = $${told}$$;\nSELECT pg_reload_conf();")
    desk.click(Click("check"))
    assert desk.view().reward is not None, desk.view()
    desk.click(Click("end"))
    assert set(paths.clusters().glob("*tmp-of-*")) == before


def test_psql_is_bounded_in_time_and_in_what_it_prints(cluster: Cluster) -> None:
    primary = cluster.primary()
    assert "Cancelled after 0.5 s" in psql_console.run_psql(primary, "SELECT pg_sleep(60)", patience_s=0.5)
    assert psql_console.run_psql(primary, "SELECT generate_series(1, 100000000)").endswith("left out.")
    assert "syntax error" in psql_console.run_psql(primary, "SELEC 1")
