"""The summary of a `failover` run: which acknowledged rows were lost, and for how long writes stopped."""

import itertools

import numpy as np

from labkit._internal.number_formatting import finite_or_none, format_duration, format_number, format_quantity
from labkit.analysis.html_charts import Annotation, Axis, Chart, PhaseChart, Plot, Segment, Series, StackedCharts
from labkit.analysis.summaries import caveats
from labkit.experiments.failover import findings
from labkit.results import client_write_log
from labkit.results.checkers import audit
from labkit.results.failover_steps import FENCE, PROMOTE
from labkit.results.schema import BuiltinFailoverBlock
from labkit.results.schema import trial_events as happened
from labkit.results.schema.answer import Answer, Caveat, FollowUp, KeyFigure
from labkit.results.store import Run

QUESTION = "What is lost when the primary dies?"
_PHASE_LABELS = {
    happened.FailureDetected.default_kind(): "noticed",
    FENCE.name: "successor chosen",
    PROMOTE.name: "promoted",
}
"""The label of each outage phase, keyed by the event that ends it. The last phase ends with the first new row."""
_LOSS_SECTION = "Is anything lost?"
_CHART_BINS = 70


def summarize_run(run: Run) -> Answer:
    """Summarize the audit and the outage. CPU load from other programs does not affect the row counts."""
    trial, audited = findings.read_failover_result(run), findings.audit_all_servers(run)["promoted"]
    loss_sentence, loss_phrase = _describe_loss(audited)
    outage = format_duration(trial.rto_ms)
    has_outage = trial.rto_ms is not None
    no_outage = (
        "How long writes stopped was not measured." if trial.last_before_ns is None else "Writes did not resume."
    )
    # Include synchronous_commit: `ANY 1` alone would suggest durability that `local` and `off` do not provide.
    setting = trial.mode if trial.level == "on" else f"{trial.mode}/{trial.level}"
    phase_times = ", ".join(f"{part.name} {format_number(part.value, 2)}" for part in _split_outage_into_phases(run))
    outage_ms = finite_or_none(trial.rto_ms)
    rows = (
        KeyFigure(label="confirmed", measure="rows", value=audited.acknowledged),
        KeyFigure(label="lost", measure="rows", value=None if audited.verdict == "unknown" else len(audited.lost)),
        KeyFigure(label="writes stopped", measure="ms", value=outage_ms, remark=phase_times),
    )
    return Answer(
        question=QUESTION,
        says=loss_sentence,
        adds=f"Writes stopped for {outage}." if has_outage else no_outage,
        short=f"{setting}: {loss_phrase}" + (f", {outage} without writes" if has_outage else ""),
        setup=f"{trial.mode}, synchronous_commit = {trial.level}, {trial.fault}",
        rows=rows,
        doubts=tuple(_build_summary_warnings(run)),
        next=(
            _explain_loss(run, trial, audited),
            _suggest_other_mode(trial, audited),
            _explain_replica_choice(run, trial),
        ),
        notes=tuple(_build_summary_notes(run, trial, audited)),
    )


def _describe_loss(audited: audit.DataLossAudit) -> tuple[str, str]:
    """Return a sentence about the lost rows and its short form: "3 acknowledged rows are lost.", "3 rows lost"."""
    if audited.verdict == "unknown":
        return "Whether rows are lost is unknown.", "loss unknown"
    if lost := len(audited.lost):
        sentence = f"{format_quantity(lost, 'acknowledged row is', 'acknowledged rows are')} lost."
        return sentence, f"{format_quantity(lost, 'row')} lost"
    if audited.verdict == "false":
        return f"Rows are wrong: {audited.reason}.", "rows are wrong"
    return "No acknowledged row is lost.", "nothing lost"


def _build_summary_warnings(run: Run) -> list[Caveat]:
    warnings = []
    if run.parameters.get("by_hand"):
        steps_duration = format_duration(findings.load_step_times(run)["took_ms"].sum())
        phrase = f"The outage includes your time between notebook cells: the steps themselves took {steps_duration}"
        warnings.append(Caveat(phrase=phrase, tag=caveats.MANUAL_RUN_TAG))
    if in_flight := audit.count_transactions_without_outcome(run):
        subject = format_quantity(in_flight, "transaction has", "transactions have")
        warnings.append(Caveat(phrase=f"{subject} no outcome: the load generator was killed", tag="writers killed"))
    return warnings


def _explain_loss(run: Run, trial: BuiltinFailoverBlock, audited: audit.DataLossAudit) -> FollowUp:
    required_acks = trial.replication.guaranteed_replicas
    if audited.verdict == "unknown":
        return FollowUp(question="Why is the loss unknown?", answer=f"Because {audited.reason}.", section=_LOSS_SECTION)
    if not len(audited.lost):
        acknowledged = format_quantity(audited.acknowledged or 0, "acknowledged row")
        audit_scope = f"All {acknowledged} were looked up by key on {trial.new}."
        caveat = "" if required_acks else " No commit waited for a replica, so another kill may lose some."
        return FollowUp(question="How sure is this?", answer=audit_scope + caveat, section=_LOSS_SECTION)
    reason = f"Commits had to wait for {format_quantity(required_acks, 'replica')}, yet {trial.new} lacks the rows"
    reason = reason if required_acks else "No commit waited for a replica"
    if better_replica := findings.find_skipped_better_replica(trial):
        reason += f": {better_replica} had received more WAL but was not promoted"
    elif trial.fault.endswith("-behind") and ("-all-" in trial.fault or len(trial.decision) == 1):
        # The faults named *-behind disconnect replicas before the kill. Mention this as a cause of the loss only if all
        # replicas were disconnected. Otherwise one replica was still up to date.
        replicas = "the replicas" if len(trial.decision) > 1 else "the replica"
        reason += f", and this test disconnects {replicas} {run.parameters.get('behind_s')} s before the kill"
    return FollowUp(question="Why were rows lost?", answer=f"{reason}.", section=_LOSS_SECTION)


def _suggest_other_mode(trial: BuiltinFailoverBlock, audited: audit.DataLossAudit) -> FollowUp:
    if trial.replication.guaranteed_replicas:
        return FollowUp(
            question="What if commits did not wait?",
            answer="Then rows that no replica has received are lost.",
            command="labkit run failover -p mode=async -p fault=kill-all-behind",
        )
    return FollowUp(
        question="What would prevent the loss?" if len(audited.lost) else "What guarantees that none is lost?",
        answer="Commits that wait for a replica.",
        command='labkit run failover -p mode="ANY 1" -p level=on',
    )


def _explain_replica_choice(run: Run, trial: BuiltinFailoverBlock) -> FollowUp:
    audits = findings.audit_all_servers(run)
    other = audits.get("other")
    text = f"{trial.new} was promoted."
    if other is not None and other.verdict != "unknown":
        would_lose = format_quantity(len(other.lost), "row") if len(other.lost) else "no row"
        text += f" With {'another' if len(trial.decision) > 2 else 'the other'} replica {would_lose} would be lost."
    elif len(trial.decision) == 1:
        text += " There was no other replica."
    differing_choices = [
        f"{manager} would {f'choose {name}' if name else 'refuse to promote any replica'}"
        for manager, name in trial.choices.items()
        if name != trial.new
    ]
    text += f" {', '.join(differing_choices)}." if differing_choices else ""
    return FollowUp(question="Did the choice of replica matter?", answer=text, section="Who took over?")


def _build_summary_notes(run: Run, trial: BuiltinFailoverBlock, audited: audit.DataLossAudit) -> list[str]:
    notes = [f"Overridden: {reason}." for reason in trial.overridden]
    if (expected := float(run.parameters.get("expect_outage_ms") or 0)) and trial.rto_ms is not None:
        notes.append(f"You expected an outage of {format_duration(expected)}; it was {format_duration(trial.rto_ms)}.")
    if unknown := len(audited.recovered) + len(audited.gone):
        notes.append(
            f"{format_quantity(unknown, 'row was', 'rows were')} in flight when the "
            f"primary died, and {len(audited.recovered):,} "
            "survived. None of them was acknowledged, so none counts as lost."
        )
    repointed = run._events_of(happened.ReplicasRepointed)
    if repointed and not any(event.followers for event in repointed):
        notes.append(f"No replica was left to follow {trial.new}: until one is back, new rows are on one server only.")
    if trial.ghosts:
        rejoin_effect = "replaced its data" if trial.rejoined == "a copy" else "ran there"
        until_clause = f", until {trial.rejoined} {rejoin_effect}" if trial.rejoined else ""
        notes.append(f"{format_quantity(trial.ghosts, 'row')} existed only on the old primary{until_clause}.")
    return notes


def _split_outage_into_phases(run: Run) -> list[Segment]:
    """Split the outage into consecutive phases, starting at the last row that the old primary acknowledged."""
    trial = findings.read_failover_result(run)
    if trial.last_before_ns is None or trial.first_after_ns is None:
        return []
    begin, end = ((ns - trial.fault_ns) / 1e6 for ns in (trial.last_before_ns, trial.first_after_ns))
    step_times_ms = findings.load_step_times(run).set_index("step")["at_ms"]
    phase_ends_ms = {
        name: min(max(float(step_times_ms[kind]), begin), end)
        for kind, name in _PHASE_LABELS.items()
        if kind in step_times_ms
    }
    phase_ends_ms["first new row"] = end
    lengths = (after - before for before, after in itertools.pairwise([begin, *phase_ends_ms.values()]))
    return [Segment(name, ms, format_duration(ms)) for name, ms in zip(phase_ends_ms, lengths, strict=True) if ms > 0]


def build_summary_chart(run: Run) -> Chart | None:
    """Chart acknowledged rows per second around the fault, with lost rows in red, above the phases of the outage."""
    trial, audited = findings.read_failover_result(run), findings.audit_all_servers(run)["promoted"]
    writes = client_write_log.read_writes(run)
    acknowledged = writes[writes["outcome"] == "ok"]
    if not len(acknowledged):
        return None
    times_s = ((acknowledged["done_ns"] - trial.fault_ns) / 1e9).to_numpy()
    is_lost = np.isin(acknowledged["key"], audited.lost)
    resumed_s = ((trial.first_after_ns or trial.fault_ns) - trial.fault_ns) / 1e9
    loss_s = min(0.0, float(times_s[is_lost].min())) if is_lost.any() else 0.0
    margin_s = max(0.5, (resumed_s - loss_s) / 2)
    low = max(loss_s - margin_s, float(times_s.min()))
    high = min(resumed_s + margin_s, float(times_s.max()))
    bin_s = max(high - low, 1e-3) / _CHART_BINS
    edges = bin_s * np.arange(np.ceil(low / bin_s), np.floor(high / bin_s) + 1)
    on_old = (acknowledged["node"].astype(str) == trial.old).to_numpy()

    def bin_rows_per_second(mask: np.ndarray[tuple[int], np.dtype[np.bool_]]) -> list[float]:
        return list(np.histogram(times_s[mask], edges, weights=acknowledged["rows"].to_numpy()[mask])[0] / bin_s)

    if len(edges) < 2:
        return None
    x = list(edges[:-1] + bin_s / 2)
    series = [Series(f"kept, old primary {trial.old}", x, bin_rows_per_second(on_old & ~is_lost), "blue", "columns")]
    series.append(
        Series(f"kept, new primary {trial.new}", x, bin_rows_per_second(~on_old & ~is_lost), "sky", "columns")
    )
    marks = [Annotation("fault", x=0.0)]
    if is_lost.any():
        # To stack lost rows on top of kept rows, draw a red column for their sum first. The kept rows cover its base.
        totals = np.where(np.array(bin_rows_per_second(is_lost)) > 0, bin_rows_per_second(on_old | is_lost), 0.0)
        series.insert(0, Series("lost", x, list(totals), "red", "columns"))
        marks.append(
            Annotation(f"{len(audited.lost):,} lost", x=loss_s, until=float(times_s[is_lost].max()), tone="red")
        )
    time = Axis("time since the primary was lost", "s", low=float(edges[0]), high=float(edges[-1]))
    plot = Plot("Acknowledged rows per second", series, time, Axis(unit="rows/s"), marks, height=12)
    phases = _split_outage_into_phases(run)
    if not phases:
        return plot
    return StackedCharts([plot, PhaseChart(f"Where the {format_duration(trial.rto_ms)} went", phases)])
