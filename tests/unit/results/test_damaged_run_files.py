"""Corrupt, truncated or missing run files are reported, and never give a confident verdict."""

import hashlib
import json
import random
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import nbformat
import numpy as np
import pytest
from fixtures.command_line import invoke
from fixtures.recorded_failover import ROWS, a_failover
from fixtures.run_records import a_trial
from fixtures.synthetic_runs import Recipe, build, edit
from nbformat.v4 import new_markdown_cell, new_notebook

from labkit._internal import paths
from labkit.analysis import frames
from labkit.analysis.report import report, tables
from labkit.errors import RunDamaged, RunError, RunUnreadable
from labkit.experiments.failover import findings
from labkit.failover import readback
from labkit.results import client_write_log, digests
from labkit.results.checkers import audit, completeness
from labkit.results.schema.events import ServerStalled
from labkit.results.store import Run, RunStore, read_run

pytestmark = pytest.mark.slow

Damage = Callable[[bytes, random.Random], bytes]


def one_bit(good: bytes, rng: random.Random) -> bytes:
    place = rng.randrange(len(good))
    return good[:place] + bytes([good[place] ^ 1 << rng.randrange(8)]) + good[place + 1 :]


def two_hundred_bytes(good: bytes, rng: random.Random) -> bytes:
    place = rng.randrange(len(good) - 200)
    return good[:place] + rng.randbytes(200) + good[place + 200 :]


def corruptions(part: Path, damage: Damage, tries: int = 10) -> Iterator[None]:
    """Corrupt the file in a different way before each yield, and restore it at the end."""
    good = part.read_bytes()
    for seed in range(tries):
        part.write_bytes(damage(good, random.Random(seed)))
        yield
    part.write_bytes(good)


@pytest.mark.parametrize("damage", [one_bit, two_hundred_bytes])
def test_damaged_parquet_file_is_named_and_gives_no_verdict(tmp_path: Path, damage: Damage) -> None:
    run = a_failover(tmp_path)
    assert f"all {ROWS:,} " in audit.audit_run(run, 0).reason
    for table, judge in {
        "writes": lambda run: audit.audit_run(run, 0),
        "survivors": lambda run: audit.audit_run(run, 0),
        "ghosts": findings.tabulate_unreplicated_transactions,
    }.items():
        (part,) = (run.path / table).iterdir()
        for _ in corruptions(part, damage):
            with pytest.raises(RunDamaged, match="unknown") as error:
                judge(read_run(run.path))
            assert str(part) in str(error.value)
    assert completeness.find_missing_or_damaged_data(run) == []


@pytest.mark.parametrize("damage", [one_bit, two_hundred_bytes])
def test_damaged_requests_file_gives_no_statistics(tmp_path: Path, damage: Damage) -> None:
    run = build(tmp_path, Recipe(rounds=1, rate=200))
    part = run.path / "ops" / "load.parquet"
    for _ in corruptions(part, damage):
        with pytest.raises(RunDamaged):
            frames.headline(read_run(run.path))


@pytest.mark.parametrize("damage", [one_bit, two_hundred_bytes])
def test_page_checksums_detect_damage_in_files_without_a_digest(tmp_path: Path, damage: Damage) -> None:
    """Older runs have no digests. Damage must still never turn one definite verdict into another."""
    run = a_failover(tmp_path)
    whole, tries = audit.audit_run(run, 0), 40
    for table in ("writes", "survivors"):
        (part,) = (run.path / table).iterdir()
        refused = 0
        for _ in corruptions(part, damage, tries):
            again = read_run(run.path)
            again.record.digests = None
            try:
                judged = audit.audit_run(again, 0)
            except RunDamaged:
                refused += 1
                continue
            assert (judged.verdict, judged.counts) == (whole.verdict, whole.counts) or judged.verdict == "unknown"
        assert refused > tries / 5, table


def test_digests_are_recorded_when_a_block_ends_or_the_run_fails(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("failover", {})
    keys = np.arange(3, dtype=np.int64)
    readback.record_rows(run, 0, "promoted", "pg2", keys, keys)
    run.record_blocks(a_trial())
    readback.record_rows(run, 1, "promoted", "pg2", keys, keys)
    noted = json.loads((run.path / "run.json").read_text(encoding="utf-8"))["digests"]
    content = (run.path / "survivors" / "block-00000-promoted.parquet").read_bytes()
    assert noted == {"survivors/block-00000-promoted.parquet": f"sha256:{hashlib.sha256(content).hexdigest()}"}
    assert len(run.table("survivors")) == 6, "the recording process reads all that it has written"
    assert len(read_run(run.path).table("survivors")) == 3, "other readers see only files with a digest"
    run.set_status("failed", "interrupted")
    assert len(read_run(run.path).record.digests or {}) == 2


def test_resumed_run_records_new_digests_for_repeated_blocks(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("durability-matrix", {})
    keys = np.arange(3, dtype=np.int64)
    for table_of in (0, 1):
        readback.record_rows(run, table_of, "promoted", "pg2", keys, keys)
    run.set_status("failed", "interrupted")
    run._delete_unfinished_block_files()
    assert run.record.digests == {}
    readback.record_rows(run, 0, "promoted", "pg2", keys + 1, keys)
    run.record_blocks(a_trial())
    assert audit.read_present_keys(run, "promoted", 0).tolist() == [1, 2, 3]  # type: ignore[union-attr]


def test_each_file_is_hashed_once_per_opened_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = read_run(a_failover(tmp_path).path)
    read: list[str] = []

    def digest(part: Path) -> str:
        read.append(part.parent.name)
        return noted(part)

    noted = digests.hash_file
    monkeypatch.setattr(digests, "hash_file", digest)
    for _ in range(3):
        audit.audit_run(run, 0)
        completeness.find_missing_or_damaged_data(run)
    assert sorted(read) == ["ghosts", "survivors", "writes"]


def acknowledged_twice(root: Path, where: str) -> Run:
    """Record a failover whose write log has one of 3 keys twice: as two transactions, or as two outcomes of one."""
    run = RunStore(root).create("failover", {"mode": "ANY 1", "level": "on"})
    file = run.path / "ledger" / "block-00000.ledger"
    book = client_write_log.WriteLogFile(file, ["pg1", "pg2"], epoch_ns=0)
    for key in (5, 6, 7):
        book.record_intent(key, 1, 0, now=10 * key)
        book.record_outcome(key, 1, 0, now=10 * key + 5, outcome=client_write_log.OK)
    if where == "transaction":
        book.record_intent(6, 1, 0, now=90)
    book.record_outcome(6, 1, 0, now=95, outcome=client_write_log.OK)
    book.close()
    client_write_log.move_write_log_to_table(file, run, 0)
    keys = np.array([5, 6, 7], np.int64)
    readback.record_rows(run, 0, "promoted", "pg2", keys, keys)
    readback.record_rows(run, 0, "other", "pg3", keys, keys)
    run.record_blocks(a_trial(mode="ANY 1", views=["promoted", "other"]))
    run.set_status("complete")
    return run


@pytest.mark.parametrize("where", ["transaction", "ending"])
def test_key_acknowledged_twice_is_a_write_log_defect_and_counts_once(where: str, tmp_path: Path) -> None:
    run = acknowledged_twice(tmp_path, where)
    judged = audit.audit_run(run, 0)
    assert (judged.verdict, judged.acknowledged) == ("unknown", 3)
    assert re.search("write log.* 1 key .* 6$", judged.reason)
    assert findings.tabulate_main_metrics(run).loc[0, "acknowledged"] == 3
    assert findings.tabulate_writes_by_outcome(run).loc["acknowledged"].to_dict() == {"transactions": "4", "rows": "3"}
    assert set(findings.tabulate_results(run).loc["acknowledged and there"]) == {"3"}
    assert set(findings.tabulate_results(run).loc["audit"]) == {"has no verdict"}
    assert "unknown" in run.answer.says
    assert judged.reason in run.answer.next[0].answer
    assert "would be lost" not in run.answer.next[2].answer
    (problem,) = findings.find_validity_problems(run)
    assert f"no verdict: {judged.reason}" in problem
    done = invoke("audit", str(run.path))
    assert done.exit_code == 1
    assert f"no verdict, {judged.reason}" in done.stdout
    assert done.stdout.splitlines()[1].split()[-1] == "3"


@pytest.mark.parametrize("what", ["damaged", "missing"])
def test_audit_of_a_damaged_or_missing_file_names_it_and_gives_no_verdict(tmp_path: Path, what: str) -> None:
    run = a_failover(tmp_path)
    (part,) = (run.path / "writes").iterdir()
    if what == "damaged":
        part.write_bytes(one_bit(part.read_bytes(), random.Random(0)))
    else:
        part.unlink()
    done = invoke("audit", str(run.path))
    assert done.exit_code == 1
    assert str(part) in done.stderr
    assert "restore" in done.stderr
    assert "audit passed" not in done.stdout
    assert "audit failed" not in done.stdout
    if what == "damaged":
        assert re.search("trial 0:.*no verdict", done.stdout)
        (judged,) = json.loads(invoke("audit", str(run.path), "--json").stdout)
        assert judged["verdict"] == "unknown"
        assert set(judged["counts"].values()) == {None}


def test_removing_an_entire_table_does_not_count_as_damage(tmp_path: Path) -> None:
    run = a_failover(tmp_path)
    (part,) = (run.path / "ghosts").iterdir()
    part.unlink()
    assert len(completeness.find_missing_or_damaged_data(run)) == 1
    part.parent.rmdir()
    assert completeness.find_missing_or_damaged_data(run) == []


def test_audit_without_checksums_warns_and_still_gives_a_verdict(tmp_path: Path) -> None:
    run = a_failover(tmp_path)
    edit(run, without=("digests", "events", "seal"))
    done = invoke("audit", str(run.path))
    assert done.exit_code == 0
    assert done.stderr.count("carries no checksums") == 1
    assert tables.conditions(read_run(run.path)).loc["checksums", "value"].startswith("none: ")
    assert "trial 0: audit passed" in done.stdout


def test_truncated_last_event_is_skipped_and_reported(tmp_path: Path) -> None:
    run = a_failover(tmp_path)
    run.set_status("measured")  # as a run that was killed at its end
    cut_off = completeness.find_missing_or_damaged_data(run)
    for moment in (1, 2):
        run.record_event(ServerStalled(node="pg1", from_ns=moment, to_ns=moment + 1))
    file = run.path / "events.jsonl"
    whole = file.read_bytes()
    second = whole.index(b"\n") + 1
    file.write_bytes(whole[:-1])
    assert [stall.from_ns for stall in run._events_of(ServerStalled)] == [1, 2], "the last event lacks only its newline"
    assert completeness.find_missing_or_damaged_data(run) == cut_off
    for end in range(second + 1, len(whole) - 1):
        file.write_bytes(whole[:end])
        assert [stall.from_ns for stall in run._events_of(ServerStalled)] == [1], end
        torn = "events.jsonl ends in the middle of a line: its last event is lost"
        assert completeness.find_missing_or_damaged_data(run) == [*cut_off, torn], end
    for left, kept in ((whole[:-2], [1, 3]), (whole[:-1], [1, 2, 3])):
        file.write_bytes(left)
        with run.hold_lock():
            run.record_event(ServerStalled(node="pg1", from_ns=3, to_ns=4))
        assert [stall.from_ns for stall in run._events_of(ServerStalled)] == kept, "a resumed run starts a new line"
    file.write_bytes(whole[: second - 5] + b"\n" + whole[second:])
    with pytest.raises(RunUnreadable, match="line 1"):
        run.events()


def test_unfinished_run_is_running_only_while_a_process_holds_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    run = RunStore(paths.runs_folder()).create("failover", {})
    with run.hold_lock():
        assert read_run(run.path).state == "running"
        assert re.search("no finished block.*running", invoke("report", run.id).stderr)
        with pytest.raises(RunError, match="another process"), read_run(run.path).hold_lock():
            pytest.fail("two processes hold one run")
        (problem,) = completeness.find_missing_or_damaged_data(run)
        assert re.search("in progress.* 0 finished", problem)
    row = json.loads(invoke("runs", "-n", "1", "--json").stdout)[-1]
    assert (row["status"], row["state"]) == ("started", "cut off")


def test_missing_measurement_blocks_are_counted_per_workload_and_arm(tmp_path: Path) -> None:
    run = build(tmp_path, Recipe(rounds=2, workloads=("get-user",), status="failed"))
    planned = {f"get-user, {arm}": 3 for arm in ("primary-only", "replicas-round-robin")}
    run.update(planned=planned | {"search-users, primary-only": 1})
    last = run.blocks[-1].with_changes(interrupted=True)
    run.record_blocks(last)
    cut_off, missing = completeness.find_missing_or_damaged_data(run)
    assert re.search("not finish.*interrupted.*get-user, primary-only .* 2 s", cut_off)
    assert missing.startswith("3 of 7 ")
    assert missing.partition(": ")[2].split("; ") == [
        "get-user, primary-only (1 of 3)",
        "get-user, replicas (1 of 3)",
        "search-users, primary-only",
    ]
    assert frames.headline(run)["requests"].sum() > 0
    run.record_blocks(last.with_changes(to_ns=last.warm_until_ns))
    before_it_measured, missing = completeness.find_missing_or_damaged_data(run)
    assert "cut short" not in before_it_measured
    assert re.search(r"4 of 7.*get-user, primary-only \(2 of 3\)", missing)


def render_without_kernel(run: Run, folder: Path) -> report.ExecutedNotebook:
    document = new_notebook(cells=[new_markdown_cell("# What do replicas buy?"), new_markdown_cell("text")])
    nbformat.write(document, folder / "executed.ipynb")
    return report.ExecutedNotebook(document, folder / "executed.ipynb", run)


@pytest.mark.parametrize("how", ["failed", "cut off"])
def test_report_of_an_unfinished_run_lists_missing_blocks_first_and_exits_with_1(
    how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    status = "failed" if how == "failed" else "started"
    run = build(tmp_path / "runs", Recipe(rounds=2, workloads=("get-user",), rate=200, status=status))
    run.update(planned={"get-user, primary-only": 9})
    monkeypatch.setattr(report, "execute_notebook", lambda *_: render_without_kernel(run, tmp_path))
    assert invoke("report", str(run.path)).exit_code == 1
    page = run.report_path.read_text(encoding="utf-8")
    said = {"failed": "the load was interrupted", "cut off": "was killed"}[how]
    head = page[page.index("<h1") : page.index("<p>text")]
    assert said in head
    assert re.search("7 of 9.*missing", head)
    assert head.index(said) < head.index("Inconclusive")
    assert head.count("did not finish") == 1
    summary = run.summary()
    assert summary is not None
    assert not summary.valid


def test_run_in_progress_is_not_valid_and_not_called_unfinished(tmp_path: Path) -> None:
    run = build(tmp_path / "runs", Recipe(rounds=1, workloads=("get-user",), rate=200, status="started"))
    run.update(planned={"get-user, primary-only": 9})
    with run.hold_lock():
        done = invoke("report", str(run.path), "--no-report")
    assert done.exit_code == 1
    printed = " ".join(done.stdout.split())
    assert re.search("is still in progress.*8 of 9.*missing", printed)
    assert "did not finish" not in printed


def test_the_report_of_a_damaged_run_exits_with_1_and_leaves_no_verdict(tmp_path: Path) -> None:
    run = build(tmp_path / "runs", Recipe(rounds=1))
    part = run.path / "ops" / "load.parquet"
    part.write_bytes(one_bit(part.read_bytes(), random.Random(1)))
    run.report_path.write_text("as it was before", encoding="utf-8")
    done = invoke("report", str(run.path))
    assert done.exit_code == 1
    assert str(part) in done.stderr
    summary = run.summary()
    assert summary is not None
    assert (summary.valid, summary.headline) == (False, [])
    assert not run.report_path.exists()
    assert "unknown" in summary.verdicts[0]
