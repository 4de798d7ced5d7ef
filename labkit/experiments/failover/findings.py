"""Results of a `failover` run: the timed steps, the choice of the new primary, and the rows written and lost."""

from collections.abc import Sequence

import numpy as np
import pandas as pd

from labkit._internal.lsn import format_lsn
from labkit._internal.names import APPEND_ROWS
from labkit._internal.number_formatting import UNKNOWN, format_count, format_number
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.analysis.formatting import TextTable
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.errors import RunUnreadable
from labkit.results import client_write_log
from labkit.results.checkers import audit, completeness
from labkit.results.failover_steps import (
    DECIDE,
    LOSE_PRIMARY,
    READ_BACK,
    REJOIN,
    StepDefinition,
    get_event_time_ns,
    list_event_classes,
)
from labkit.results.layout import View
from labkit.results.schema import (
    CANNOT_CONNECT,
    VERDICT_DESCRIPTIONS,
    BuiltinFailoverBlock,
    Event,
    PromotionCandidateRecord,
)
from labkit.results.schema import trial_events as happened
from labkit.results.store import Run

AUDITED_SERVER_LABELS: dict[View, str] = {
    "promoted": "the promoted replica",
    "other": "the other replica, had it been promoted",
    "old": "the old primary itself",
}
AUDIT_CLASS_LABELS = {
    "kept": "acknowledged and there",
    "lost": "acknowledged and LOST",
    "recovered": "unknown to the writer, there",
    "gone": "unknown to the writer, not there",
    "contradicted": "refused, yet there",
    "refused": "refused, not there",
    "duplicated": "there more than once",
    "unexpected": "there, never attempted",
}
REFERENCE_REPORT_COUNTS = {"successful_tx_count": 355_766, "failed_tx_count": 350_209}
"""Transaction counts from the homework report that labkit reproduces (the reference report).

Its write test ran 10 users for 5 minutes, during which the primary was killed.
"""


def read_failover_result(run: Run) -> BuiltinFailoverBlock:
    """Return the result of the run's failover. Raises RunUnreadable if the step `read_back` has not run yet."""
    trials = run._blocks_of(BuiltinFailoverBlock)
    if not trials:
        raise _build_step_not_reached_error(run, READ_BACK)
    return trials[0]


def find_skipped_better_replica(trial: BuiltinFailoverBlock) -> str | None:
    """Return the replica that had more WAL than the promoted one and could have been promoted instead, if any."""
    best = trial.choices.get("labkit")
    lag_bytes = {row.node: row.behind_best_bytes or 0 for row in trial.decision}
    return best if best in lag_bytes and lag_bytes[best] < lag_bytes.get(trial.new, 0) else None


def _build_step_not_reached_error(run: Run, step: StepDefinition) -> RunUnreadable:
    """Build the error for a result that is only available after `step`."""
    if run.state == "running":
        return RunUnreadable(f"{run.id} has not reached this step yet: {step}() comes first")
    return RunUnreadable(f"{run.id} ended before its failover completed: {completeness.explain_incomplete(run)}")


def load_step_times(run: Run) -> pd.DataFrame:
    """Return one row per step, in time order, with the columns step, words (a description), at_ms and took_ms.

    at_ms is the time since the primary was lost. took_ms is the step's duration, NaN if it was not timed. For a
    failover in progress, return the steps so far. Raises RunUnreadable if the primary has not been lost yet.
    """
    events = run._events_of(Event)
    trial = read_failover_result(run) if run.blocks else None
    fault_ns = trial.fault_ns if trial is not None else _read_fault_time_ns(run)
    rows = []
    for event_class in list_event_classes():
        event = _find_step_event(event_class, events, trial)
        if event is not None and (label := event.label()):
            at_ms, took_ms = (get_event_time_ns(event) - fault_ns) / 1e6, getattr(event, "took_ms", np.nan)
            rows.append({"step": event_class.default_kind(), "words": label, "at_ms": at_ms, "took_ms": took_ms})
    return pd.DataFrame(rows).sort_values("at_ms", ignore_index=True)


def _find_step_event(
    event_class: type[happened.StepEvent], events: Sequence[Event], trial: BuiltinFailoverBlock | None
) -> happened.StepEvent | None:
    """Return the last event of type `event_class`, or None if there is none.

    Some event types are not stored as events, but only as a timestamp field of `trial`. For such a type, build the
    event from the timestamp.
    """
    if event_class.time_field:
        at_ns = None if trial is None else getattr(trial, event_class.time_field)
        return None if at_ns is None else event_class(kind=event_class.default_kind(), t_ns=at_ns)
    return next((event for event in reversed(events) if isinstance(event, event_class)), None)


def _read_fault_time_ns(run: Run) -> int:
    """Return the time of the fault from the run's events. Raises RunUnreadable if there was no fault yet."""
    faults = run._events_of(happened.FaultInjected)
    if not faults:
        raise _build_step_not_reached_error(run, LOSE_PRIMARY)
    return faults[-1].at_ns


def tabulate_step_times(run: Run) -> pd.DataFrame:
    """Return the failover's steps with their times and durations, formatted for display."""
    frame = load_step_times(run)
    table = TextTable(
        {
            "ms after": frame["at_ms"].map(lambda ms: format_number(ms if ms < 1000 else round(ms))),
            "what": frame["words"],
            "took, ms": frame["took_ms"].map(format_number),
        }
    )
    return TextTable(table.set_index("ms after"))


def tabulate_promotion_candidates(run: Run) -> pd.DataFrame:
    """Tabulate each surviving replica's WAL positions, and which HA managers would promote it.

    Available once the step `decide` has run.
    """
    rows = []
    for row in read_failover_result(run).decision if run.blocks else _read_latest_decision_table(run):
        rows.append(
            {
                "replica": row.node,
                "answers": _format_yes_or_no(row.answers),
                "received": _format_lsn(row.received),
                "replayed": _format_lsn(row.replayed),
                "behind the best, bytes": format_count(row.behind_best_bytes),
                "behind the primary's last answer, bytes": format_count(row.behind_primary_bytes),
                "timeline": format_count(row.timeline),
                "replay paused": _format_yes_or_no(row.replay_paused),
                "priority": format_count(row.priority),
                "chosen by": row.chosen_by or UNKNOWN,
            }
        )
    return TextTable(pd.DataFrame(rows).set_index("replica").T)


def _read_latest_decision_table(run: Run) -> list[PromotionCandidateRecord]:
    """Return the promotion candidates that the last `decide` call compared, even if it refused to promote any."""
    decisions = [
        event for event in run._events_of(happened.StepEvent) if event.kind in (DECIDE.name, DECIDE.failure_event_kind)
    ]
    tables = [
        event.table
        for event in decisions
        if isinstance(event, happened.CandidateChosen | happened.StepFailed) and event.table
    ]
    if not tables:
        raise _build_step_not_reached_error(run, DECIDE)
    return tables[-1]


def tabulate_writes_by_outcome(run: Run) -> pd.DataFrame:
    """Count transactions and rows by the outcome that the writer saw: acknowledged, refused or unknown.

    For comparison, the last rows show the counts from the 2023 homework report that labkit reproduces.
    """
    block, writes = read_failover_result(run), client_write_log.read_writes(run)
    outcome_labels = {
        "ok": "acknowledged",
        "ok-with-warning": "acknowledged with a warning: local only",
        "fail": "refused",
        "unknown": "unknown: the connection ended first",
    }
    rows = {}
    for outcome, label in outcome_labels.items():
        matching_writes = writes[writes["outcome"] == outcome]
        rows[label] = {
            "transactions": format_count(len(matching_writes)),
            "rows": format_count(len(audit.collect_distinct_keys(matching_writes))),
        }
    not_connected = block.sqlstates.get(CANNOT_CONNECT, 0)
    rows["not sent: no connection"] = {"transactions": format_count(not_connected), "rows": UNKNOWN}
    rate = format_number(block.rate_per_s)
    rows["acknowledged rows per second before the fault"] = {"transactions": "", "rows": rate}
    for name, count in REFERENCE_REPORT_COUNTS.items():
        rows[f"original: {name}"] = {"transactions": format_count(count), "rows": ""}
    return TextTable(pd.DataFrame.from_dict(rows, orient="index"))


@cache_per_run
def _audit_new_primary(run: Run) -> audit.DataLossAudit:
    """Repeat the audit of the new primary's rows, using the tables stored with the run."""
    return audit.audit_run(run, read_failover_result(run).block)


@cache_per_run
def audit_all_servers(run: Run) -> dict[View, audit.DataLossAudit]:
    """Return the row audit of each server whose rows were read after the failover.

    The keys are "promoted" (the new primary), "other" (a replica that was not promoted) and "old" (the old primary).
    "other" and "old" are checked only against the writes sent to the old primary, because they were read before they
    could receive the new primary's writes.
    """
    block = read_failover_result(run)
    by_view: dict[View, audit.DataLossAudit] = {"promoted": _audit_new_primary(run)}
    writes = client_write_log.read_writes(run)
    other_views: tuple[View, ...] = ("other", "old")
    for view in other_views:
        keys = audit.read_present_keys(run, view, block.block)
        if keys is not None:
            by_view[view] = audit.audit_writes(writes[writes["node"].astype(str) == block.old], keys)
    return by_view


def tabulate_results(run: Run) -> pd.DataFrame:
    """Count the rows by audit result (kept, lost and so on), with one column per server that was read back."""
    by_view = audit_all_servers(run)
    table = {
        AUDITED_SERVER_LABELS[view]: {AUDIT_CLASS_LABELS[c]: format_count(n) for c, n in a.counts.items()}
        for view, a in by_view.items()
    }
    frame = pd.DataFrame(table)
    frame.loc["audit"] = {AUDITED_SERVER_LABELS[view]: VERDICT_DESCRIPTIONS[a.verdict] for view, a in by_view.items()}
    return TextTable(frame)


def list_lost_rows(run: Run, most: int = 20) -> pd.DataFrame:
    """Return up to `most` lost rows, each with its key and commit. Times are relative to the primary's failure."""
    block, fault_ms = read_failover_result(run).block, read_failover_result(run).fault_ns / 1e6
    rows = audit.tabulate_lost_rows(run, _audit_new_primary(run), block).head(most)
    if "commit_lsn" in rows:
        rows = rows.assign(commit_lsn=rows["commit_lsn"].map(_format_commit_lsn))
    column_labels = {"intent_ms": "sent, ms after", "acknowledged_ms": "acknowledged, ms after"}
    rows = rows.assign(**{name: (rows[name] - fault_ms).round(3) for name in column_labels})
    column_labels |= {"commit_lsn": "commit LSN", "commit_utc": "committed"}
    return rows.rename(columns=column_labels).set_index("key")


def tabulate_unreplicated_transactions(run: Run) -> pd.DataFrame:
    """Return one row per transaction that only the old primary has: xid, commit LSN and time, rows and key range.

    Raises RunUnreadable if the old primary has not been read yet.
    """
    if not run.has_table("ghosts"):
        if run.state == "running" and run.parameters.get(REJOIN.name):
            raise _build_step_not_reached_error(run, REJOIN)
        return pd.DataFrame(columns=["commit LSN", "committed", "rows", "first key", "last key"])
    rows = run.table("ghosts")
    grouped = rows.groupby("xid", sort=True)
    return pd.DataFrame(
        {
            "commit LSN": grouped["commit_lsn"].first().map(_format_commit_lsn),
            "committed": grouped["commit_utc"].first().astype(str),
            "rows": grouped.size(),
            "first key": grouped["key"].min(),
            "last key": grouped["key"].max(),
        }
    )


def compute_acknowledged_write_rate(run: Run, bin_ms: float = 20.0) -> pd.DataFrame:
    """Return the acknowledged rows per second around the outage, in bins of `bin_ms`.

    Columns: at_ms (the time from the fault to the middle of the bin), node and rows_per_s.
    """
    block, writes = read_failover_result(run), client_write_log.read_writes(run)
    acknowledged = writes[writes["outcome"] == "ok"]
    since_fault_ms = (acknowledged["done_ns"] - block.fault_ns) / 1e6
    resumed_ms = ((block.first_after_ns or block.fault_ns) - block.fault_ns) / 1e6
    is_near_outage = since_fault_ms.between(-1000, resumed_ms + 1000)
    shown, bins = acknowledged[is_near_outage], np.floor(since_fault_ms[is_near_outage] / bin_ms).astype(int)
    binned = pd.DataFrame({"bin": bins, "node": shown["node"].astype(str), "rows": shown["rows"]})
    summed = binned.groupby(["bin", "node"], as_index=False)["rows"].sum()
    at_ms = (summed["bin"] + 0.5) * bin_ms
    return pd.DataFrame({"at_ms": at_ms, "node": summed["node"], "rows_per_s": summed["rows"] / bin_ms * 1e3})


def tabulate_main_metrics(run: Run) -> pd.DataFrame:
    """Return the run's main results as one row.

    Row counts are None if nothing was read back. The columns are workload, arm and the following:

    - requests_per_s, p99_ms: the write rate and commit latency before the fault.
    - rto_ms: the length of the outage.
    - acknowledged, lost: the number of acknowledged rows, and how many of them the new primary lacks.
    - recovered, gone: of the rows whose commit outcome is unknown, how many the new primary has, and how many it lacks.
    - verdict: whether the audit of the rows passed: `true`, `false` or `unknown`.
    """
    block = read_failover_result(run)
    audited = _audit_new_primary(run)
    row = {
        "workload": APPEND_ROWS,
        "arm": block.comparison_group_key,
        "requests_per_s": block.rate_per_s,
        "p99_ms": block.commit_p99_ms,
        "rto_ms": block.rto_ms,
        "acknowledged": audited.acknowledged,
        **{name: audited.counts[name] for name in ("lost", "recovered", "gone")},
        "verdict": audited.verdict,
    }
    return pd.DataFrame([row])


def find_validity_problems(run: Run) -> list[str]:
    """Return why the run is invalid: an inconclusive row audit, or errors that the replication mode does not allow."""
    block = read_failover_result(run)
    audited = _audit_new_primary(run)
    skipped_replica_audit = audit_all_servers(run).get("other") if find_skipped_better_replica(block) else None
    # If a replica that was not promoted has every row, then replication kept its guarantee, and the rows were lost by
    # promoting the wrong replica. Such a loss must not invalidate the run, so check it against asynchronous
    # replication, which allows lost rows.
    is_wrong_choice = skipped_replica_audit is not None and skipped_replica_audit.verdict == "true"
    guarantee = SyncReplicationSetting() if is_wrong_choice else block.replication
    is_valid = audited.verdict == "true" or audit.is_loss_allowed(audited, guarantee)
    return [] if is_valid else [f"the audit {VERDICT_DESCRIPTIONS[audited.verdict]}: {audited.reason}"]


def _format_lsn(lsn: int | None) -> str:
    return UNKNOWN if lsn is None else format_lsn(lsn)


def _format_commit_lsn(lsn: float) -> str:
    """Format a commit LSN. It is -1 if the old primary's WAL lacks the commit, and NaN if the WAL was not read."""
    return format_lsn(int(lsn)) if lsn > 0 else UNKNOWN


def _format_yes_or_no(value: bool) -> str:
    return "yes" if value else "no"
