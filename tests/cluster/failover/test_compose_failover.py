"""configure, synchronous, promote, repoint and failover on Compose projects. psql in the containers checks them."""

import dataclasses
import logging
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from fixtures.compose_stacks import AWKWARD, PATRONI, UNPUBLISHED, Project, running
from fixtures.optional_programs import needs

import labkit
from labkit._internal.notices import log
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, Declined
from labkit.failover import Refused, log_completeness

pytestmark = [needs("docker"), pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture
def logged() -> Iterator[list[str]]:
    """Collect labkit's warnings."""
    messages: list[str] = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: messages.append(record.getMessage())  # type: ignore[method-assign]
    log.addHandler(handler)
    yield messages
    log.removeHandler(handler)


def insert_row(project: Project, service: str, name: str) -> None:
    project.psql(service, f"INSERT INTO \"{project.layout.table}\" (first_name, second_name) VALUES ('{name}', 'x')")


def count_rows(project: Project, service: str, name: str) -> int:
    return int(project.psql(service, f"SELECT count(*) FROM \"{project.layout.table}\" WHERE first_name = '{name}'"))


def test_failover_without_application_names_fences_and_lowers_the_quorum(tmp_path: Path, logged: list[str]) -> None:
    with running(AWKWARD, tmp_path) as project:
        stack, containers = labkit.compose(project.name), project.compose("ps", "--all", "--quiet")
        old = stack.primary()
        stack.node("dbSlave2").configure({"work_mem": "5MB", "shared_buffers": "8MB"}, restart=True)
        assert project.psql("dbSlave2", "SHOW work_mem; SHOW shared_buffers").split() == ["5MB", "8MB"]
        project.wait_for_replicas(old.name, 2)
        with pytest.raises(BadInput):
            stack.synchronous("ANY", 3)
        assert stack.synchronous("ANY", 2) == {"db-slave1": "quorum", "dbSlave2": "quorum"}
        assert {project.psql(node.name, "SHOW synchronous_standby_names") for node in stack.nodes} == {"ANY 2 (*)"}
        with pytest.raises(ClusterError, match="nothing to fail over"):
            stack.failover()
        insert_row(project, old.name, "before")
        before = project.psql("dbSlave2", "SHOW primary_conninfo")

        old.freeze()
        with closing(labkit.FailoverSteps(stack, old, labkit.Policy(to="db-slave1"))) as steps:
            new = steps.run()

        assert (stack.lost_commits, stack.roles()[old.name], old.control.running()) == (0, None, False)
        assert project.psql(new.name, "SHOW synchronous_standby_names") == "ANY 1 (*)"
        insert_row(project, new.name, "after")  # would hang under ANY 2
        assert count_rows(project, new.name, "before") == 1
        after = project.psql("dbSlave2", "SHOW primary_conninfo")
        assert set(after.replace("'", "").split()) ^ set(before.replace("'", "").split()) == {
            "host=db-master",
            "host=db-slave1",
        }
        assert any("docker compose up -d" in message for message in logged)
        assert AWKWARD.replication_password not in "".join([*logged, stack.node("dbSlave2").control.log_tail(200)])

        project.compose("up", "--detach")
        old._wait_ready()
        assert project.psql(old.name, "SELECT pg_is_in_recovery()") == "t"
        assert stack.primary() is new
        assert sorted(project.compose("ps", "--all", "--quiet").split()) == sorted(containers.split())


@pytest.mark.before_release
def test_quorum_proof_depends_on_no_password_time_zone_or_default_locale(tmp_path: Path) -> None:
    layout = dataclasses.replace(UNPUBLISHED, password="standby", replicas=("pgslave",))
    with running(layout, tmp_path) as project:
        stack = labkit.compose(project.name)
        old, replica = stack.primary(), stack.node("pgslave")
        old.control.run_program("sed", "-i", "/^lc_messages/d", "postgresql.conf")
        old.configure({"log_timezone": "Europe/Moscow", "log_min_messages": "fatal", "log_line_prefix": "%t "})
        (remedy,) = [row.remedy for row in stack.check().itertuples() if "log_min_messages" in row.problem]
        exec("stack" + remedy.split("`")[1], {"stack": stack})
        assert old.settings(["lc_messages"]) == {"lc_messages": ""}
        project.wait_for_replicas(old.name, 1)
        stack.synchronous("ANY", 1)
        insert_row(project, old.name, "replicated")
        names = old.settings(["synchronous_standby_names"])
        replica.stop()
        old.configure({"synchronous_standby_names": ""})
        insert_row(project, old.name, "lost")
        old.configure(names)
        # pg_reload_conf() only signals the postmaster, and Docker receives its log lines later still.
        restored = f'changed to "{names["synchronous_standby_names"]}"'
        wait_until(lambda: log_completeness.read_log_since_start(old).count(restored) == 2, 20, "the logged reload")
        assert not log_completeness.explain_incomplete_log(old, log_completeness.read_log_since_start(old))
        assert "synchronous_********_names" in "".join(old.log("standby")["message"])
        old.kill()
        replica.start()
        stack.failover()
        assert stack.lost_commits == 1


def test_stale_replica_is_not_promoted_and_two_primaries_are_reported(tmp_path: Path, logged: list[str]) -> None:
    with running(UNPUBLISHED, tmp_path) as project:
        stack = labkit.compose(project.name)
        old, stale, current = map(stack.node, ("pgmaster", "pgasyncslave", "pgslave"))
        old.configure({"synchronous_commit": "off"})
        assert stack.synchronous("ANY", 1) == {"pgslave": "quorum", "pgasyncslave": "quorum"}
        assert any("level='off'" in line for line in logged)
        assert project.psql(old.name, "SHOW synchronous_standby_names") == 'ANY 1 ("replica 2", "Replica-1")'
        stale.stop()
        insert_row(project, old.name, "acknowledged")
        old.kill()
        current.stop()
        stale.start()  # may get the address of a stopped node

        with pytest.raises(Refused):
            stack.failover()
        assert stack.roles() == {"pgmaster": None, "pgslave": None, "pgasyncslave": "replica"}
        current.start()
        stack = labkit.compose(project.name)  # while the primary is down
        new = stack.failover(fence=False)

        assert (new.name, stack.lost_commits) == ("pgslave", 0)
        assert project.psql(new.name, "SELECT slot_name, active FROM pg_replication_slots") == "pgasyncslave_slot|t"
        assert (
            project.psql(new.name, "SELECT application_name, sync_state FROM pg_stat_replication") == "replica 2|quorum"
        )
        wait_until(lambda: count_rows(project, stale.name, "acknowledged"), 60, "the row", interval_s=0.2)

        assert not stack.check()["remedy"].str.contains("start()", regex=False).any()
        for report in (old.start, lambda: labkit.compose(project.name)):
            logged.clear()
            report()
            assert any("more than one primary" in message for message in logged)
        logged.clear()
        with pytest.raises(BadInput):
            labkit.load_test(stack, "SELECT 1", duration_s=1)
        assert any("more than one primary" in message for message in logged)
        for call in (stack.primary, stack.failover):
            with pytest.raises(ClusterError, match="more than one primary"):
                call()

        # The replica has replayed WAL of the new timeline, so it must not acknowledge the old primary's commits.
        insert_row(project, new.name, "new timeline")
        wait_until(lambda: count_rows(project, stale.name, "new timeline"), 60, "the row", interval_s=0.2)
        with pytest.raises(ClusterError, match="never"):
            stale.repoint(old)
        assert "host=pgslave" in project.psql(stale.name, "SHOW primary_conninfo")
        with pytest.raises(BadInput):
            stale.repoint(stale)
        stale.repoint(new.name)

        new.kill()
        logged.clear()
        stale.freeze()
        stale.resume()
        assert any(f"{stale.name} follows {new.name}, which is down" in message for message in logged)
        logged.clear()
        stale.promote()
        assert project.psql(stale.name, "SELECT pg_is_in_recovery()") == "f"
        assert any("more than one primary" in message for message in logged)
        assert any(f"would start {new.name} again" in message for message in logged)


@pytest.mark.before_release
@needs("patroni")
def test_patroni_promotes_and_labkit_waits(tmp_path: Path) -> None:
    with running(PATRONI, tmp_path) as project:
        stack = labkit.compose(project.name)
        old, replica = stack.primary(), stack.replicas()[0]
        assert stack.check().empty
        calls = (replica.promote, replica.disconnect, stack.undo_failover, stack.synchronous)
        for call in (*calls, lambda: replica.repoint(old), lambda: stack.failover(replica)):
            with pytest.raises(Declined, match="patronictl"):
                call()
        old.stop()  # After a kill, Patroni would wait 20 s for the leader key to expire.
        new = stack.failover()
        assert (new.name in PATRONI.replicas, stack.lost_commits) == (True, None)
        insert_row(project, new.name, "after")
