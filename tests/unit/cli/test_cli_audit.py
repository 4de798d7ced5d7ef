"""Output and exit codes of `labkit audit` for runs with many trials or without a write log. No server."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
from fixtures.command_line import invoke
from fixtures.consistency_runs import a_policy
from fixtures.run_records import a_trial

from labkit._internal import paths
from labkit.experiments.read_consistency import checker
from labkit.failover import readback
from labkit.results import client_write_log
from labkit.results.schema import VERDICT_DESCRIPTIONS
from labkit.results.store import Run, RunStore

ASYNC, SAFE = ("async", "on"), ("ANY 1", "on")


def matrix(folder: Path, trials: list[tuple[tuple[str, str], list[int]]], written: int = 3) -> Run:
    """Record a durability matrix. Each trial acknowledges `written` keys and reads back the listed ones."""
    run = RunStore(folder).create("durability-matrix", {})
    for number, ((mode, level), there) in enumerate(trials):
        book = client_write_log.WriteLogFile(
            run.path / "ledger" / f"block-{number:05d}.ledger", ["pg1", "pg2"], epoch_ns=0
        )
        for key in range(written):
            book.record_intent(key, 1, 0, now=key)
            book.record_outcome(key, 1, 0, now=key + 1, outcome=client_write_log.OK)
        book.close()
        keys = np.array(there, np.int64)
        readback.record_rows(run, number, "promoted", "pg2", keys, keys)
        run.record_blocks(a_trial(block=number, mode=mode, level=level))
    run.set_status("complete")
    return run


def test_audit_passes_loss_allowed_by_the_replication_mode_and_fails_any_other(tmp_path: Path) -> None:
    allowed = matrix(tmp_path / "allowed", [(SAFE, [0, 1, 2]), (ASYNC, [0]), (("FIRST 1", "local"), [0, 1])])
    done = invoke("audit", str(allowed.path))
    safe, asynchronous, local = done.stdout.splitlines()
    assert re.search("^trial 0 ANY 1/on kill:.*passed.* 3 ", safe)
    assert re.search("^trial 1 async/on kill: 2 .*lost.*may lose", asynchronous)
    assert re.search("^trial 2 FIRST 1/local kill: 1 .*lost.*may lose", local)
    assert done.exit_code == 0
    broken = matrix(tmp_path / "broken", [(SAFE, [0, 1])])
    assert invoke("audit", str(broken.path)).exit_code == 1
    invented = matrix(tmp_path / "invented", [(ASYNC, [0, 7])])
    assert invoke("audit", str(invented.path)).exit_code == 1
    assert re.search("2 acknowledged.*lost, 1 unexpected", invoke("audit", str(invented.path)).stdout)
    assert "lost: 1" in invoke("audit", str(allowed.path), "--block", "1").stdout
    none = invoke("audit", str(allowed.path), "--block", "9")
    assert none.exit_code == 2
    assert "has no trial 9; there are 0 to 2" in none.stderr


def test_lost_keys_are_printed_as_ranges_and_listed_fully_in_json(tmp_path: Path) -> None:
    run = matrix(tmp_path, [(ASYNC, list(range(0, 60, 5)))], written=57)
    lines = invoke("audit", str(run.path)).stdout.splitlines()
    assert lines[-2:] == ["  lost: 46 to 49", "  lost: 5 more keys; --json lists all"]
    done = invoke("audit", str(run.path), "--json")
    (told,) = json.loads(done.stdout)
    assert told["keys"]["lost"] == [*([first, first + 3] for first in range(1, 52, 5)), [56, 56]]
    assert (told["verdict"], told["passed"], done.exit_code) == ("false", True, 0)


def test_missing_evidence_of_one_trial_does_not_block_other_verdicts(tmp_path: Path) -> None:
    run = matrix(tmp_path, [(SAFE, [0, 1, 2]), (SAFE, [0, 1, 2]), (SAFE, [0, 1, 2])])
    (run.path / "ledger" / "block-00001.ledger").unlink()
    missing = run.path / "survivors" / "block-00002-promoted.parquet"
    missing.unlink()
    done = invoke("audit", str(run.path))
    assert done.exit_code == 1
    intact, without_write_log, without_rows = done.stdout.splitlines()
    assert re.search("^trial 0 .*passed", intact)
    assert re.search("^trial 1 .*no verdict.*no write log", without_write_log)
    assert re.search("^trial 2 .*no verdict.*restore", without_rows)
    assert f"{missing} is missing" in without_rows
    assert f"damaged: {missing} is missing" in done.stderr
    alone = invoke("audit", str(run.path), "--block", "2")
    assert [line.split()[-1] for line in alone.stdout.splitlines()[1:]] == ["–"] * 8
    (told,) = json.loads(invoke("audit", str(run.path), "--block", "2", "--json").stdout)
    assert set(told["counts"].values()) == {None}, "nothing read back is never 0 lost"


def test_damaged_client_write_log_affects_only_its_own_trial(tmp_path: Path) -> None:
    run = matrix(tmp_path, [(SAFE, [0, 1, 2]), (SAFE, [0, 1, 2])])
    damaged = run.path / "ledger" / "block-00000.ledger"
    damaged.write_bytes(b"no write log at all")
    done = invoke("audit", str(run.path))
    assert done.exit_code == 1
    first, second = done.stdout.splitlines()
    assert re.search("trial 0 .*no verdict", first)
    assert re.search("trial 1 .*passed", second)
    assert done.stderr == ""
    assert invoke("audit", str(run.path), "--json").exit_code == 1
    assert invoke("audit", str(run.path), "--block", "1").exit_code == 0


@pytest.mark.parametrize(
    "path", sorted((paths.sample_runs_folder() / "durability-matrix").iterdir()), ids=lambda p: p.name
)
def test_audit_without_a_client_write_log_prints_the_recorded_verdicts_as_unchecked(path: Path) -> None:
    recorded = json.loads((path / "run.json").read_text(encoding="utf-8"))["blocks"]
    done = invoke("audit", str(path))
    assert done.exit_code == 2
    assert "no write log" in done.stderr
    first, *lines = done.stdout.splitlines()
    assert "verdicts stored in run.json" in first
    for line, b in zip(lines, recorded, strict=True):
        lost = b["counts"]["lost"]
        assert (
            f": {lost:,} acknowledged row" if lost else f": audit {VERDICT_DESCRIPTIONS[b['verdict']]}, {b['reason']}"
        ) in line
    rows = json.loads(invoke("audit", str(path), "--json").stdout)
    assert all(row["recorded"] for row in rows)
    assert [row["counts"] for row in rows] == [b["counts"] for b in recorded]


def test_audit_rechecks_read_anomalies_and_flags_mismatches_with_run_json(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("read-consistency", {})
    rows = {"block": [0, 0], "session": [1, 1], "key": [9, 9], "version": [1, 0], "reply_to": [0, 0]}
    rows |= {"start_ns": [0, 20], "end_ns": [10, 30], "op": ["write", "read"], "outcome": ["ok", "ok"]}
    for number in range(2):
        with run.open_table_writer("sessions", number) as writer:
            writer.write(rows | {"node": ["pg1", "pg2"]})
    found = checker.check_block_consistency(
        run, 0, measured_span_ns=(0, 1), bound_ms=1000, primary_since={"pg1": 0}
    ).found
    run.record_blocks(a_policy(block=0, found=found))
    run.record_blocks(a_policy(block=1))
    run.set_status("complete")
    done = invoke("audit", str(run.path))
    assert done.stdout.splitlines() == [
        "block 0 round-robin steady: stale-own-write 1 of 1",
        "block 1 round-robin steady: stale-own-write 1 of 1 (differs from run.json)",
    ]
    assert done.exit_code == 1
    assert invoke("audit", str(run.path), "--block", "0").exit_code == 0
    assert invoke("audit", str(run.path), "--block", "7").exit_code == 2
