"""Audits are stored with their run, and the one that shows what a failover loses leads its summary."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner

import labkit
from labkit.cli import run_list_rows
from labkit.cli.audit_command import audit_command
from labkit.clusters.waiting import wait_until
from labkit.errors import RunDamaged
from labkit.kit import row_audit

pytestmark = pytest.mark.usefixtures("small_clusters")
BRIEF = {"rate": 100, "connections": 2, "duration_s": 0.5, "warmup_s": 0}


def run_audit_command(run):
    result = CliRunner().invoke(audit_command, [str(run.path), "--json"], catch_exceptions=False)
    return result.exit_code, [row["leading"] for row in json.loads(result.stdout)]


def count_rows(node):
    return node.sql("SELECT count(*) FROM labkit_inserts").iloc[0, 0]


def wait_for_rows(node):
    wanted = count_rows(node) + 20
    wait_until(lambda: count_rows(node) > wanted, 60, "more rows")


def test_the_freshest_replica_leads_and_no_other_audit_hides_a_loss(own_cluster):
    old, lagging, freshest = own_cluster.nodes
    with labkit.background_load(own_cluster, "insert", rate=100, connections=2) as writes:
        own_cluster.wait_for_catchup()
        for replica in (lagging, freshest):
            replica.disconnect()
            wait_for_rows(old)
        old.kill()
    run = writes.run
    assert 'id="audits"' not in run.report().read_text(encoding="utf-8")
    assert run_audit_command(run) == (1, [])

    behind = labkit.audit(run, on=lagging)
    assert run_audit_command(run) == (1, [False])
    assert run.passed, "a lagging replica does not show what the cluster lost"
    first = labkit.audit(run, on=freshest)
    assert (run.passed, run.table()["passed"].any()) == (False, False)
    assert behind.lost > first.lost == first.acknowledged - count_rows(freshest) > 0
    says = run.answer.says
    assert says.startswith(f"{first.lost:,} of {first.acknowledged:,} acknowledged rows are lost")

    old.start()
    labkit.audit(run, on=old)
    labkit.audit(run, on=lagging)
    assert run.answer.says == says
    assert run_list_rows.build_table_row(run.path)["result"].startswith(f"{first.lost:,} rows lost")

    old.kill()
    lagging.promote()
    labkit.audit(run, on=lagging)
    assert run.answer.says.startswith(f"{says} Another audit: {behind.lost:,} of")
    assert run_audit_command(run) == (1, [False, True, False, False, False])
    report = run.report().read_text(encoding="utf-8")
    assert all(text in report for text in run.audits().text)
    assert f"{first.lost:,} of" in run.problem
    assert f"{behind.lost:,} of" in run.problem
    assert not run.answer.problems


def test_a_promoted_node_leads_although_the_old_primary_was_audited_first(make_cluster):
    cluster = make_cluster(replicas=1)
    old, new = cluster.nodes
    new.disconnect()
    run = labkit.load_test(cluster, "insert", **BRIEF)
    assert labkit.audit(run, on=old).passed
    assert run_audit_command(run) == (0, [True])
    old.stop()
    new.promote()
    assert labkit.audit(run, on=new).lost
    assert run_audit_command(run) == (1, [False, True])

    old.start()
    cluster.rejoin(new)
    assert labkit.audit(run, on=new).passed
    assert run_audit_command(run) == (1, [False, True, False]), "the rows are back, but on another timeline"


def test_a_replica_that_catches_up_with_a_restarted_primary_has_lost_nothing(make_cluster):
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    replica.disconnect()
    run = labkit.load_test(cluster, "insert", **BRIEF)
    primary.stop()
    assert labkit.audit(run, on=replica).lost
    primary.start()
    replica.reconnect()
    assert labkit.audit(run, on=replica).passed
    assert run_audit_command(run) == (0, [False, True])


def test_a_replica_that_retries_or_reconnects_after_its_rows_were_counted_shows_no_loss(make_cluster, monkeypatch):
    cluster = make_cluster(replicas=1)
    (replica,) = cluster.replicas()
    replica.disconnect()
    run = labkit.load_test(cluster, "insert", **BRIEF)
    replica.configure({"wal_retrieve_retry_interval": "1ms"})  # A refused attempt must not count as streaming.
    for _ in range(20):
        assert not labkit.audit(run, on=replica).warnings
    audit_inserts = row_audit._audit_inserts

    def count_and_reconnect(*arguments):
        result = audit_inserts(*arguments)
        replica.reconnect()
        return result

    monkeypatch.setattr(row_audit, "_audit_inserts", count_and_reconnect)
    assert labkit.audit(run, on=replica).lost
    assert all("are missing on the disconnected replica" in text for text in run.audits().text)
    assert run.passed


def test_audits_survive_concurrency_and_copies_and_need_no_writable_folder(make_cluster, tmp_path, caplog):
    cluster = make_cluster(replicas=0)
    run = labkit.load_test(cluster, "insert", **BRIEF)
    record, empty = (run.path / "run.json").read_bytes(), run.audits()
    (run.path / "audits").touch()  # Unlike a file mode, this stops root too.
    assert labkit.audit(run, on=cluster).passed
    assert "cannot be stored" in caplog.text
    (run.path / "audits").unlink()

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(lambda _: labkit.audit(run.path, on=cluster), range(4)))
    copy = labkit.open_run(shutil.copytree(run.path, tmp_path / run.id))
    assert list(copy.audits().leading) == [True, False, False, False]
    assert copy.audits().dtypes.equals(empty.dtypes)
    assert ((copy.path / "run.json").read_bytes(), copy.find_damaged_files()) == (record, [])

    file = min((copy.path / "audits").iterdir())
    for content in (file.read_bytes().replace(b'"lost": 0', b'"lost": 1'), b"{"):
        file.write_bytes(content)
        with pytest.raises(RunDamaged):
            copy.audits()
