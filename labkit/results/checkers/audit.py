"""The data-loss audit: set arithmetic on the keys that were written and the keys that were read back.

Each row in the client-side write log is classified by its transaction's outcome and by whether it is present
afterwards:

    acknowledged, present     kept
    acknowledged, absent      LOST
    unknown, present          recovered: the commit succeeded, but the connection died before the response
    unknown, absent           gone; it was not acknowledged
    failed, present           CONTRADICTED: the server had reported a failure
    failed, absent            refused

An acknowledgement that came with the server's warning "canceling wait for synchronous replication" is unknown, not
acknowledged. In addition, DUPLICATED rows are present more than once, and UNEXPECTED rows were never sent.

A verdict is `true` (the audit passed), `false` (it failed) or `unknown`. It is unknown if nothing was read back, if the
rows were read before the last acknowledgement, if nothing was ever acknowledged, or if the log is corrupt (a key
appears twice, although writers never reuse keys). An audit that read nothing back never reports "0 lost".
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from labkit._internal.number_formatting import format_quantity
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.results import client_write_log
from labkit.results.layout import View
from labkit.results.schema import SQLSTATE_LABKIT_KILLED, BuiltinFailoverBlock, ManagedFailoverBlock, Verdict
from labkit.results.schema.base import TruthyVerdictString
from labkit.results.store import Run

if TYPE_CHECKING:
    import pandas as pd

Keys = np.ndarray[Any, np.dtype[np.int64]]
DEFECT_CLASSES = ("lost", "contradicted", "duplicated", "unexpected")


@dataclass(frozen=True)
class DataLossAudit:
    """An audit's result: the verdict, its reason, and the sorted keys of the rows in each class (kept, lost, …)."""

    verdict: Verdict
    reason: str
    kept: Keys
    lost: Keys
    recovered: Keys
    gone: Keys
    contradicted: Keys
    refused: Keys
    duplicated: Keys
    unexpected: Keys
    was_read: bool = True
    """False if the rows were not read back from the server. All key arrays (kept, lost, …) are then empty."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "verdict", TruthyVerdictString(self.verdict))

    @property
    def counts(self) -> dict[str, int | None]:
        """The number of rows in each class (kept, lost, …); None if no rows were read back from the server."""
        return {name: len(getattr(self, name)) if self.was_read else None for name in ROW_CLASSES}

    @property
    def acknowledged(self) -> int | None:
        """The number of acknowledged rows; None if nothing was read back."""
        return len(self.kept) + len(self.lost) if self.was_read else None


ROW_CLASSES = ("kept", "lost", "recovered", "gone", "contradicted", "refused", "duplicated", "unexpected")


def audit_writes(writes: pd.DataFrame, present: Keys | None, read_ns: int | None = None) -> DataLossAudit:
    """Check that every write that was acknowledged to the client is still in the database.

    `writes` is the client's log, with the columns key, rows, outcome and done_ns. `present` holds the keys that were
    read back from the server, or is None if nothing was read. `read_ns` is the time of that read, on the log's clock. A
    row acknowledged after it makes the verdict unknown.
    """
    ok = writes["outcome"] == "ok"
    acknowledged = collect_distinct_keys(writes[ok])
    failed = collect_distinct_keys(writes[writes["outcome"] == "fail"])
    unknown = collect_distinct_keys(writes[~ok & (writes["outcome"] != "fail")])
    attempted, occurrences = np.unique(_expand_keys(writes), return_counts=True)
    late_count = int((writes.loc[ok, "done_ns"] > read_ns).sum()) if read_ns is not None else 0
    if present is None:
        rows = format_quantity(int(writes.loc[ok, "rows"].sum()), "acknowledged row")
        return make_unknown_audit(f"nothing was read back, of {rows}")
    classes: dict[str, Any] = classify_keys(acknowledged, failed, unknown, present)
    if len(reused := attempted[occurrences > 1]):
        keys = format_quantity(len(reused), "key")
        return DataLossAudit(
            "unknown", f"the write log is wrong: it holds {keys} more than once, as {reused[0]}", **classes
        )
    if late_count:
        rows_were = format_quantity(late_count, "row was", "rows were")
        return DataLossAudit("unknown", f"{rows_were} acknowledged after the rows were read back", **classes)
    if defects := [f"{len(classes[name]):,} {name}" for name in DEFECT_CLASSES if len(classes[name])]:
        return DataLossAudit("false", ", ".join(defects), **classes)
    if not len(acknowledged):
        return DataLossAudit("unknown", "no row was acknowledged, so none could be lost", **classes)
    reason = "the one acknowledged row is there"
    if len(acknowledged) > 1:
        reason = f"all {format_quantity(len(acknowledged), 'acknowledged row')} are there"
    return DataLossAudit("true", reason, **classes)


def classify_keys(acknowledged: Keys, failed: Keys, unknown: Keys, present: Keys) -> dict[str, Keys]:
    """Classify keys as kept, lost and so on, from their transaction's outcome and whether they were read back."""
    distinct, occurrences = np.unique(present, return_counts=True)
    classes: dict[str, Keys] = {}
    classes["kept"], classes["lost"] = _split_by_membership(acknowledged, distinct)
    classes["recovered"], classes["gone"] = _split_by_membership(unknown, distinct)
    classes["contradicted"], classes["refused"] = _split_by_membership(failed, distinct)
    classes["duplicated"] = distinct[occurrences > 1]
    sent = _sort_unique_keys(np.concatenate([acknowledged, failed, unknown]))
    _, classes["unexpected"] = _split_by_membership(distinct, sent)
    return classes


def _split_by_membership(keys: Keys, distinct: Keys) -> tuple[Keys, Keys]:
    """Return the `keys` that occur in `distinct`, and those that do not. Both arrays are sorted and duplicate-free."""
    keys = _sort_unique_keys(keys)
    is_member = np.isin(keys, distinct, assume_unique=True)
    return keys[is_member], keys[~is_member]


def _sort_unique_keys(keys: Keys) -> Keys:
    # With return_counts numpy sorts, which is faster than its default hashing.
    return np.unique(keys, return_counts=True)[0]


def make_unknown_audit(reason: str) -> DataLossAudit:
    """Return an audit with the verdict `unknown`, for a trial whose rows were not read back from the server."""
    empty_classes: dict[str, Any] = dict.fromkeys(ROW_CLASSES, np.empty(0, dtype=np.int64))
    return DataLossAudit("unknown", reason, **empty_classes, was_read=False)


def audit_run(run: Run, block: int | None = None) -> DataLossAudit:
    """Repeat the audit of a recorded run, or of one block, against the rows saved from the new primary.

    Raises RunUnreadable if the run has no write log, and RunDamaged if that log or the saved rows were modified.
    """
    trials, writes = _select_trials(run, block), client_write_log.read_writes(run, block)
    present = read_present_keys(run, "promoted", block)
    if present is None and any("promoted" in trial.views for trial in trials):
        return make_unknown_audit("the rows that were read back are not kept")
    return audit_writes(writes, present, min((trial.read_ns for trial in trials), default=None))


def _select_trials(run: Run, block: int | None) -> list[BuiltinFailoverBlock | ManagedFailoverBlock]:
    return [
        b for b in run.blocks if isinstance(b, BuiltinFailoverBlock | ManagedFailoverBlock) and block in (None, b.block)
    ]


def count_transactions_without_outcome(run: Run) -> int:
    """Count the transactions that have no outcome because labkit was killed while they were in flight."""
    writes = client_write_log.read_writes(run)
    return int((writes["sqlstate"] == SQLSTATE_LABKIT_KILLED).sum())


def read_present_keys(run: Run, view: View, block: int | None = None) -> Keys | None:
    """Return the keys read back from the node with the role `view` in the failover; None if they were not read."""
    if not run.has_table("survivors", block, view):
        return None
    survivors = run.table("survivors", ["view", "key"], block, view)
    in_view = survivors[survivors["view"] == view]
    # If there are no rows, either the table was empty or the node was never read. `trial.views` lists the nodes read.
    was_read = any(view in trial.views for trial in _select_trials(run, block))
    return in_view["key"].to_numpy(dtype=np.int64) if was_read or len(in_view) else None


def tabulate_lost_rows(run: Run, audit: DataLossAudit, block: int | None = None) -> pd.DataFrame:
    """Return one row per lost key, with its node and when it was sent (intent_ms) and acknowledged (acknowledged_ms).

    Times count from the start of the run. If the old primary was inspected for unreplicated rows, the frame also has
    xid, commit_lsn and commit_utc.
    """
    import pandas as pd  # imported late: the playground uses this module and does not need pandas

    writes = client_write_log.read_writes(run, block)
    writes = writes[writes["outcome"] == "ok"]
    keys = _expand_keys(writes)
    rows = pd.DataFrame(
        {
            "key": keys,
            "node": np.repeat(writes["node"].astype(str).to_numpy(), writes["rows"]),
            "intent_ms": np.repeat(writes["intent_ns"].to_numpy() / 1e6, writes["rows"]),
            "acknowledged_ms": np.repeat(writes["done_ns"].to_numpy() / 1e6, writes["rows"]),
        }
    )
    lost = rows[rows["key"].isin(audit.lost)].drop_duplicates("key")
    if run.has_table("ghosts", block):
        unreplicated = run.table("ghosts", block=block)
        lost = lost.merge(unreplicated.drop(columns="block"), on="key", how="left")
    return lost.sort_values("key", ignore_index=True)


def count_lost_after_fault(writes: pd.DataFrame, lost: Keys, fault_ns: int) -> int:
    """Count the lost rows that were acknowledged after `fault_ns`.

    labkit kills a server's processes one by one, so some backends may still acknowledge rows after the first signal.
    Those rows would not have been acknowledged in an instantaneous crash.
    """
    late_writes = writes[(writes["outcome"] == "ok") & (writes["done_ns"] > fault_ns)]
    return int(np.isin(lost, collect_distinct_keys(late_writes)).sum())


def is_loss_allowed(audit: DataLossAudit, replication: SyncReplicationSetting) -> bool:
    """Return whether lost rows are the audit's only finding, and the replication setting permits data loss."""
    defects = [name for name in DEFECT_CLASSES if len(getattr(audit, name))]
    return audit.verdict == "false" and defects == ["lost"] and not replication.guaranteed_replicas


def collect_distinct_keys(writes: pd.DataFrame) -> Keys:
    """Return the sorted, distinct keys of all rows in these logged transactions."""
    return np.unique(_expand_keys(writes))


def _expand_keys(writes: pd.DataFrame) -> Keys:
    """Expand each transaction's first key and row count into all of its keys."""
    first, rows = writes["key"].to_numpy(dtype=np.int64), writes["rows"].to_numpy(dtype=np.int64)
    if not len(first):
        return np.empty(0, dtype=np.int64)
    offsets = np.arange(int(rows.sum())) - np.repeat(np.cumsum(rows) - rows, rows)
    keys: Keys = np.repeat(first, rows) + offsets
    return keys
