"""An intact recorded failover, written through the run store, for tests that corrupt it."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from fix_records import a_trial

from labkit.ha.failover import readback
from labkit.ha.failover.unreplicated_rows import UnreplicatedRows, record_unreplicated_rows
from labkit.results import client_write_log
from labkit.results.store import Run, RunStore

ROWS = 1500


def a_failover(root: Path) -> Run:
    """Record a failover in which every acknowledged row survived, and two other rows are only on the old primary."""
    run = RunStore(root).create("failover", {"mode": "ANY 1", "level": "on"})
    rng = np.random.default_rng(1)
    keys = rng.permutation(ROWS).astype(np.int64) + 10**12
    file = run.path / "ledger" / "block-00000.ledger"
    book = client_write_log.WriteLogFile(file, ["pg1", "pg2"], epoch_ns=0)
    for at, key in enumerate(keys.tolist()):
        book.record_intent(key, 1, 0, now=1000 * at)
        book.record_outcome(key, 1, 0, now=1000 * at + int(rng.integers(100, 900)), outcome=client_write_log.OK)
    book.close()
    client_write_log.move_write_log_to_table(file, run, 0)
    readback.record_rows(run, 0, "promoted", "pg2", np.sort(keys), rng.integers(700, 900, ROWS))
    ghosts = np.array([1, 2], np.int64)
    record_unreplicated_rows(run, 0, UnreplicatedRows(ghosts, ghosts, ghosts, ["2026-11-24 15:57:55 UTC"] * 2))
    run.record_blocks(a_trial(mode="ANY 1", read_ns=10**12, fault_ns=10**6))
    run.set_status("complete")
    return run
