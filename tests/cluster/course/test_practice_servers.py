"""Exercises in a lesson on real servers: the model solution is typed into the card."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from fixtures.process_state import interrupt_process_start

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.course.exercises.live_cluster import psql_console
from labkit.course.exercises.ui import registry
from labkit.course.exercises.ui.controller import ButtonClick, ExerciseCardController
from labkit.course.exercises.ui.workspaces import ClusterExerciseWorkspace


@pytest.fixture
def card(lab_data: Path) -> Iterator[ExerciseCardController]:
    assert paths.data_folder().is_relative_to(lab_data)
    yield ExerciseCardController(registry.get_exercise("promote-by-hand").lesson, None, lambda _: None)
    ClusterExerciseWorkspace.delete_cluster()


@pytest.mark.long
def test_manual_promotion_exercise_can_be_solved_in_the_notebook_widget(card: ExerciseCardController) -> None:
    def typed(server: str, lines: str) -> str:
        card.handle_click(ButtonClick("sql", server, {"sql": lines}))
        return card.build_view().printed[0].text

    before = set(paths.clusters_folder().glob("*tmp-of-*"))
    card.handle_click(ButtonClick("open", "promote-by-hand"))
    card.handle_click(ButtonClick("start"))
    ports = {server.name: server.port for server in card.build_view().servers if server.is_running}
    assert "not running" in typed("pg1", "SELECT 1")
    behind, best = sorted(ports, key=lambda name: int(typed(name, "SELECT count(*) FROM exercise").split()[2]))
    typed(best, f"SELECT pg_promote();\nSELECT pg_create_physical_replication_slot('{behind}');")
    card.handle_click(ButtonClick("check"))
    assert [remark.is_right for remark in card.build_view().remarks] == [True, True, True, False]
    conninfo = typed(behind, "SHOW primary_conninfo").splitlines()[2].strip()
    conninfo = re.sub(r"port=\d+", f"port={ports[best]}", re.sub(r"host=\S+", "host=127.0.0.1", conninfo))
    typed(behind, f"ALTER SYSTEM SET primary_conninfo = $${conninfo}$$;\nSELECT pg_reload_conf();")
    card.handle_click(ButtonClick("check"))
    assert card.build_view().reward is not None, card.build_view()
    card.handle_click(ButtonClick("end"))
    assert set(paths.clusters_folder().glob("*tmp-of-*")) == before


@pytest.mark.before_release
def test_psql_console_leaves_no_process_if_it_is_interrupted_while_starting(cluster):
    primary = cluster.primary()
    with interrupt_process_start("--dbname"):
        psql_console.run_psql(primary, r"SELECT 1 \watch 1")


@pytest.mark.before_release
def test_psql_console_limits_run_time_and_output(cluster: Cluster) -> None:
    primary = cluster.primary()
    assert "Cancelled after 0.5 s" in psql_console.run_psql(primary, "SELECT pg_sleep(60)", patience_s=0.5)
    assert psql_console.run_psql(primary, "SELECT generate_series(1, 100000000)").endswith("left out.")
    assert "syntax error" in psql_console.run_psql(primary, "SELEC 1")
