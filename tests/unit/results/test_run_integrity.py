"""Files that run.json does not list, or lists with another digest, are reported and yield no figure or verdict."""

import re
import shutil
from pathlib import Path
from typing import Any

import nbformat
import numpy as np
import pytest
from fixtures.command_line import invoke
from fixtures.recorded_failover import ROWS, a_failover
from fixtures.run_records import a_load, a_trial
from fixtures.synthetic_runs import Recipe, build, edit
from nbformat.v4 import new_markdown_cell, new_notebook

from labkit.analysis import frames
from labkit.analysis.report import report, tables
from labkit.errors import RunDamaged, RunUnreadable
from labkit.experiments.durability_matrix.parameters import DurabilityMatrix
from labkit.experiments.failover import findings
from labkit.experiments.streaming_replication import findings as streaming
from labkit.failover import readback
from labkit.results.checkers import audit, completeness
from labkit.results.schema.events import NodeSnapshot, ServerStalled
from labkit.results.store import Run, RunStore, read_run

PROMOTED = "survivors/block-00000-promoted.parquet"


def test_parquet_file_not_listed_in_run_json_is_reported_and_not_counted_as_duplicates(tmp_path: Path) -> None:
    run = a_failover(tmp_path)
    stray = run.path / "survivors" / "block-00000-promoted-1.parquet"
    shutil.copy(run.path / PROMOTED, stray)
    (problem,) = completeness.find_missing_or_damaged_data(read_run(run.path))
    assert problem.startswith(f"{stray} is not listed")
    done = invoke("audit", str(run.path))
    assert done.exit_code == 1
    assert f"no verdict, {problem}" in done.stdout
    assert "duplicated" not in done.stdout
    assert f"damaged: {problem}" in done.stderr
    stray.unlink()
    assert invoke("audit", str(run.path)).exit_code == 0


@pytest.mark.parametrize("name", ["load-1", "block-00000", "block-00000-1", "mine"])
def test_requests_file_not_listed_in_run_json_raises_run_damaged(name: str, tmp_path: Path) -> None:
    run = build(tmp_path, Recipe(rounds=1, rate=200))
    shutil.copy(run.path / "ops" / "load.parquet", run.path / "ops" / f"{name}.parquet")
    with pytest.raises(RunDamaged, match=f"{name}.parquet .*not listed"):
        frames.headline(read_run(run.path))


def test_saving_a_run_again_does_not_accept_an_unlisted_parquet_file(tmp_path: Path) -> None:
    run = a_failover(tmp_path)
    stray = run.path / "survivors" / "block-00000-promoted-1.parquet"
    shutil.copy(run.path / PROMOTED, stray)
    again = read_run(run.path)
    again.record_blocks(a_trial(mode="ANY 1"))
    again.set_status("complete")
    (error,) = read_run(run.path).find_damaged_files()
    assert error.reason.startswith(f"{stray} is not listed")


def test_parquet_file_whose_digest_was_removed_from_run_json_is_not_audited(tmp_path: Path) -> None:
    run = a_failover(tmp_path)
    keys = np.arange(3, dtype=np.int64)
    (run.path / PROMOTED).unlink()
    readback.record_rows(run, 0, "promoted", "pg2", keys, keys)
    edit(run, lambda content: content["digests"].pop(PROMOTED))
    with pytest.raises(RunDamaged, match=r"run\.json .*sha256"):
        read_run(run.path)
    for words in ("audit", "report"):
        done = invoke(words, str(run.path))
        assert done.exit_code == 1
        assert f"{run.path / 'run.json'} does not match its recorded" in done.stderr
    edit(run, without=("seal",))
    with pytest.raises(RunDamaged, match=f"{PROMOTED} .*not listed"):
        audit.audit_run(read_run(run.path), 0)


def test_verdict_edited_in_run_json_is_rejected(tmp_path: Path) -> None:
    run = a_failover(tmp_path)
    edit(run)
    assert read_run(run.path).blocks == run.blocks, "reformatting run.json is harmless"
    edit(run, lambda content: content["blocks"][0].update(verdict="false", reason="1 lost"))
    with pytest.raises(RunDamaged):
        read_run(run.path)
    assert invoke("report", str(run.path)).exit_code == 1


def interrupted_in_second_block(root: Path) -> Run:
    """Build a run that was killed after writing the parts of two trials and finishing only the first."""
    run = RunStore(root).create("durability-matrix", DurabilityMatrix().as_dict(), planned={"ANY 1/on kill": 2})
    for number in (0, 1):
        keys = np.arange(3, dtype=np.int64) + 10 * number
        columns: dict[str, Any] = {"block": np.full(3, number), "key": keys, "rows": np.ones(3, np.int32)}
        columns |= {"node": ["pg1"] * 3, "intent_ns": [1, 2, 3], "done_ns": [2, 3, 4]}
        with run.open_table_writer("writes", number) as writer:
            writer.write(columns | {"outcome": ["ok"] * 3, "sqlstate": [""] * 3})
        readback.record_rows(run, number, "promoted", "pg2", keys, keys)
        if number == 0:
            run.record_blocks(a_trial(mode="ANY 1"))
    return read_run(run.path)


def test_parquet_files_of_an_unfinished_block_are_reported_and_not_read(tmp_path: Path) -> None:
    run = interrupted_in_second_block(tmp_path)
    assert run.table("survivors")["key"].tolist() == [0, 1, 2]
    assert audit.audit_run(run, 0).verdict == "true"
    with pytest.raises(RunDamaged, match=r"00001-promoted.parquet .*not listed.*not finish"):
        run.table("survivors", block=1)
    killed, missing, unread = completeness.find_missing_or_damaged_data(run)
    assert re.search("not finish.*killed", killed)
    assert re.search("^1 of 2 .*missing: ANY 1/on kill", missing)
    assert unread.endswith("not read: writes/block-00001.parquet, survivors/block-00001-promoted.parquet")
    with run.hold_lock():
        running = read_run(run.path)
        assert running.table("survivors")["key"].tolist() == [0, 1, 2]
        assert not any("not listed" in problem for problem in completeness.find_missing_or_damaged_data(running)), (
            "still running"
        )
    run._delete_unfinished_block_files()
    assert not run.has_table("survivors", 1)


def test_cli_reports_the_missing_blocks_of_a_durability_matrix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = interrupted_in_second_block(tmp_path / "runs")
    document = new_notebook(cells=[new_markdown_cell("# What is lost?")])
    nbformat.write(document, tmp_path / "executed.ipynb")
    drawn = report.ExecutedNotebook(document, tmp_path / "executed.ipynb", run)
    monkeypatch.setattr(report, "execute_notebook", lambda *_: drawn)
    missing = "Not valid: 1 of 2 planned blocks is missing: ANY 1/on kill (1 of 2)."
    reported = invoke("report", str(run.path))
    assert reported.exit_code == 1
    assert reported.stdout.count(missing) == 1
    assert re.search("Not valid.*not finish.*process", reported.stdout.splitlines()[1])
    judged = invoke("audit", str(run.path))
    assert judged.exit_code == 1
    assert re.search("trial 0.*passed", judged.stdout)
    assert missing in judged.stderr
    alone = invoke("audit", str(run.path), "--block", "0")
    assert (alone.exit_code, alone.stderr) == (0, ""), "trial 0 is complete"


def with_events(root: Path) -> Run:
    """A complete failover with three events."""
    run = a_failover(root)
    run.set_status("measured")
    for moment in (1, 2, 3):
        run.record_event(ServerStalled(node="pg1", from_ns=moment, to_ns=moment + 1))
    run.set_status("complete")
    return run


@pytest.mark.parametrize("what", ["a line less", "another line", "the last line cut off", "one more line", "no file"])
def test_modified_events_file_is_reported_as_damaged(what: str, tmp_path: Path) -> None:
    run = with_events(tmp_path)
    assert [stall.from_ns for stall in read_run(run.path)._events_of(ServerStalled)] == [1, 2, 3]
    assert completeness.find_missing_or_damaged_data(run) == []
    file = run.path / "events.jsonl"
    first, second, third = file.read_bytes().splitlines(keepends=True)
    how = "does not match its recorded"
    if what == "no file":
        file.unlink()
        how = "is missing"
    else:
        left = {"a line less": [first, third], "another line": [first, second.replace(b"pg1", b"pg2"), third]}
        left |= {"the last line cut off": [first, second, third[:-9]], "one more line": [first, second, third, third]}
        file.write_bytes(b"".join(left[what]))
        how = "has lines" if what == "one more line" else how
    damaged = read_run(run.path)
    (problem,) = completeness.find_missing_or_damaged_data(damaged)
    assert problem.startswith(f"{file} {how}")
    with pytest.raises(RunDamaged):
        damaged._events_of(ServerStalled)
    with pytest.raises(RunDamaged):
        findings.load_step_times(damaged)
    done = invoke("audit", str(run.path))
    assert done.exit_code == 1
    assert f"damaged: {file} {how}" in done.stderr
    damaged.set_status("complete")
    assert len(completeness.find_missing_or_damaged_data(read_run(run.path))) == 1, (
        "no digest is taken of what was damaged before"
    )


def test_complete_old_run_without_events_is_damaged_rather_than_interrupted(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("streaming-replication", {})
    with pytest.raises(RunUnreadable, match=r"interrupted.*'node'"):
        streaming.read_required_events(run, NodeSnapshot)
    run.set_status("complete")
    run.record.events = None  # older runs have no digest of their events
    with pytest.raises(RunDamaged, match=r"complete.*events.jsonl.*'node'") as error:
        streaming.read_required_events(run, NodeSnapshot)
    assert error.value.exit_code == 1


def test_events_of_a_killed_run_are_verified_up_to_its_last_block(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("failover", {})
    run.record_event(ServerStalled(node="pg1", from_ns=1, to_ns=2))
    run.record_blocks(a_trial())
    run.record_event(ServerStalled(node="pg1", from_ns=2, to_ns=3))
    killed = read_run(run.path)
    assert [stall.from_ns for stall in killed._events_of(ServerStalled)] == [1, 2], "later events are read as well"
    file = run.path / "events.jsonl"
    file.write_bytes(file.read_bytes().splitlines(keepends=True)[1])
    with pytest.raises(RunDamaged, match=r"events.jsonl .*sha256"):
        killed.events()


def test_deleted_readback_rows_give_an_unknown_verdict_rather_than_zero_loss(tmp_path: Path) -> None:
    run = a_failover(tmp_path)
    shutil.rmtree(run.path / "survivors")
    row = findings.tabulate_main_metrics(run).loc[0]
    assert row["verdict"] == "unknown"
    assert [row[name] for name in ("acknowledged", "lost", "recovered", "gone")] == [None] * 4
    assert "not kept" in audit.audit_run(run, 0).reason
    assert findings.tabulate_writes_by_outcome(run).loc["acknowledged", "rows"] == f"{ROWS:,}", (
        "the write log is still available"
    )


def test_run_interrupted_during_its_first_warm_up_gets_no_report(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("read-scaling", {}, planned={"get-user, primary-only": 2})
    run.record_blocks(a_load(interrupted=True, warm_until_ns=10**9))
    run.set_status("failed", "interrupted by SIGTERM")
    done = invoke("report", str(run.path))
    assert done.exit_code == 1
    assert re.search("no finished block.*SIGTERM", done.stderr)
    assert re.search("2 of 2.*missing", done.stderr)
    assert (run.summary().valid, run.report_path.exists()) == (False, False)


def test_conditions_table_lists_the_checksummed_files(tmp_path: Path) -> None:
    run = a_failover(tmp_path)
    assert tables.conditions(run).loc["checksums", "value"] == "of 3 files, events.jsonl and run.json"
    edit(run, without=("events", "seal"))
    before = tables.conditions(read_run(run.path)).loc["checksums", "value"]
    assert re.search(r"3 files.*none of events\.jsonl, run\.json", before)
