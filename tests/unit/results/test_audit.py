"""The write audit finds every injected defect, and gives no verdict on insufficient evidence."""

import re
from collections.abc import Iterable
from pathlib import Path

import numpy as np
import pandas as pd
from hypothesis import given, settings
from hypothesis import strategies as st

from labkit.results import client_write_log
from labkit.results.checkers import audit
from labkit.results.schema import WRITE_OUTCOMES
from labkit.results.store import RunStore

OUTCOMES = st.sampled_from(WRITE_OUTCOMES)


def keys(values: Iterable[int]) -> audit.Keys:
    return np.array(list(values), dtype=np.int64)


def _write_log(outcomes: list[str], rows: int = 1) -> pd.DataFrame:
    count = len(outcomes)
    return pd.DataFrame(
        {
            "key": np.arange(count, dtype=np.int64) * rows,
            "rows": np.full(count, rows, np.int32),
            "outcome": outcomes,
            "done_ns": np.arange(count, dtype=np.int64),
        }
    )


@settings(deadline=None)  # pandas is slow on first use
@given(st.lists(OUTCOMES, max_size=60), st.data())
def test_audit_finds_all_injected_deletions_duplicates_and_unexpected_rows(
    outcomes: list[str], data: st.DataObject
) -> None:
    writes = _write_log(outcomes)
    acknowledged = [i for i, outcome in enumerate(outcomes) if outcome == "ok"]
    uncertain = [i for i, outcome in enumerate(outcomes) if outcome in ("unknown", "ok-with-warning")]
    deleted = set(data.draw(st.lists(st.sampled_from(acknowledged), unique=True))) if acknowledged else set()
    arrived = set(data.draw(st.lists(st.sampled_from(uncertain), unique=True))) if uncertain else set()
    kept = sorted((set(acknowledged) - deleted) | arrived)
    twice = set(data.draw(st.lists(st.sampled_from(kept), unique=True))) if kept else set()
    invented = set(data.draw(st.lists(st.integers(1000, 2000), unique=True, max_size=5)))
    present = data.draw(st.permutations([*kept, *twice, *invented]))

    found = audit.audit_writes(writes, keys(present))

    assert set(found.lost) == deleted
    assert set(found.duplicated) == twice
    assert set(found.unexpected) == invented
    assert set(found.recovered) == arrived
    assert set(found.gone) == set(uncertain) - arrived
    assert (found.verdict == "false") == bool(deleted or twice or invented)
    assert sum(len(getattr(found, c)) for c in ("kept", "lost", "recovered", "gone", "refused")) == len(outcomes)


@given(st.lists(OUTCOMES, max_size=20), st.integers(1, 5))
def test_audit_counts_every_row_of_a_transaction(outcomes: list[str], rows: int) -> None:
    writes = _write_log(outcomes, rows)
    everything = keys(range(len(outcomes) * rows))
    found = audit.audit_writes(writes, everything)
    assert len(found.kept) == outcomes.count("ok") * rows
    assert len(found.contradicted) == outcomes.count("fail") * rows


def test_failed_promotion_gives_an_unknown_verdict_instead_of_zero_lost_rows() -> None:
    found = audit.audit_writes(_write_log(["ok"] * 5), None)
    assert found.verdict == "unknown"
    assert re.search("nothing.* 5 acknowledged", found.reason)
    assert set(found.counts.values()) == {None}


def test_empty_table_means_all_acknowledged_rows_are_lost() -> None:
    assert len(audit.audit_writes(_write_log(["ok"] * 5), keys([])).lost) == 5


def test_verdict_is_unknown_without_acknowledged_writes() -> None:
    assert audit.audit_writes(_write_log(["unknown"] * 3), keys([])).verdict == "unknown"


def test_rows_read_before_the_last_acknowledgement_give_no_verdict() -> None:
    found = audit.audit_writes(_write_log(["ok"] * 5), keys([0, 1, 2]), read_ns=2)
    assert found.verdict == "unknown"
    assert re.search("^2 rows.* after", found.reason)


def test_truncated_client_write_log_marks_in_flight_writes_as_unknown(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("failover", {})
    book = client_write_log.WriteLogFile(run.path / "ledger" / "block-00000.ledger", ["pg1", "pg2"], epoch_ns=0)
    for key in range(3):
        book.record_intent(key, 1, 0, now=key)
    book.record_outcome(0, 1, 0, now=5, outcome=client_write_log.OK)
    book.record_outcome(2, 1, 0, now=6, outcome=client_write_log.FAIL, sqlstate="25006")
    book.close()
    with (run.path / "ledger" / "block-00000.ledger").open("ab") as file:
        file.write(b"half a rec")

    writes = client_write_log.read_writes(run)

    assert writes["outcome"].tolist() == ["ok", "unknown", "fail"]
    assert writes["done_ns"].tolist() == [5, -1, 6]
    assert writes["sqlstate"].tolist() == ["", client_write_log.SQLSTATE_LABKIT_KILLED, "25006"]
    assert audit.count_transactions_without_outcome(run) == 1
    assert audit.audit_run(run).verdict == "unknown"
