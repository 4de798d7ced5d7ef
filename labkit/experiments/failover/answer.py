"""The answer of failover: which confirmed rows are lost, and for how long writes stopped."""

from __future__ import annotations

import itertools

import numpy as np

from labkit._internal.units import count
from labkit.analysis.answers import digits, doubts
from labkit.analysis.charts import Axis, Below, Chart, Mark, Part, Phases, Plot, Series
from labkit.experiments.failover import findings
from labkit.results import ledger
from labkit.results.checkers import audit
from labkit.results.schema import TrialBlock
from labkit.results.schema import trial_events as happened
from labkit.results.schema.answer import Answer, Doubt, Next, Row
from labkit.results.steps import FENCE, PROMOTE
from labkit.results.store import Run

QUESTION = "What is lost when the primary dies?"
_PHASES = {happened.Detected.named(): "noticed", FENCE.name: "successor chosen", PROMOTE.name: "promoted"}
"""The moment that ends each phase of an outage. The last one ends with the first new row."""
_LOST = "Is anything lost?"
_COLUMNS = 70


def answer(run: Run) -> Answer:
    """What the audit found, and the outage. Rows are counted, so other programs cast no doubt on them."""
    trial, judged = findings.facts(run), findings.audits(run)["promoted"]
    says, short = _loss(judged)
    outage = digits.duration(trial.rto_ms)
    stopped = trial.rto_ms is not None
    # `ANY 1` alone would promise what the levels `local` and `off` do not.
    setting = trial.mode if trial.level == "on" else f"{trial.mode}/{trial.level}"
    rows = [Row(label="confirmed", measure="rows", value=judged.acknowledged)]
    rows.append(Row(label="lost", measure="rows", value=None if judged.verdict == "unknown" else len(judged.lost)))
    parts = ", ".join(f"{part.name} {digits.figure(part.value, 2)}" for part in _phases(run))
    rows.append(Row(label="writes stopped", measure="ms", value=digits.known(trial.rto_ms), remark=parts))
    return Answer(
        question=QUESTION,
        says=says,
        adds=f"Writes stopped for {outage}." if stopped else "How long writes stopped was not measured.",
        short=f"{setting}: {short}" + f", {outage} without writes" * stopped,
        setup=f"{trial.mode}, synchronous_commit = {trial.level}, {trial.fault}",
        rows=tuple(rows),
        doubts=tuple(_doubts(run)),
        next=(_why(run, trial, judged), _otherwise(trial, judged), _choice(run, trial)),
        notes=tuple(_notes(run, trial, judged)),
    )


def _loss(judged: audit.Audit) -> tuple[str, str]:
    if judged.verdict == "unknown":
        return "Whether rows are lost is unknown.", "loss unknown"
    if lost := len(judged.lost):
        return f"{count(lost, 'confirmed row is', 'confirmed rows are')} lost.", f"{count(lost, 'row')} lost"
    if judged.verdict == "false":
        return f"Rows are wrong: {judged.reason}.", "rows are wrong"
    return "No confirmed row is lost.", "nothing lost"


def _doubts(run: Run) -> list[Doubt]:
    found = []
    if run.parameters.get("by_hand"):
        took = digits.duration(findings.steps(run)["took_ms"].sum())
        phrase = f"The outage includes your time between the cells: the steps themselves took {took}"
        found.append(Doubt(phrase=phrase, tag=doubts.BY_HAND))
    if open_ended := audit.left_open(run):
        have = count(open_ended, "transaction has", "transactions have")
        found.append(Doubt(phrase=f"{have} no outcome: the load generator was killed", tag="writers killed"))
    return found


def _why(run: Run, trial: TrialBlock, judged: audit.Audit) -> Next:
    waited = trial.replication.promises
    if judged.verdict == "unknown":
        return Next(question="Why is it unknown?", answer=f"Because {judged.reason}.", section=_LOST)
    if not len(judged.lost):
        looked = f"All {count(judged.acknowledged or 0, 'confirmed row')} were looked up by key on {trial.new}."
        luck = "" if waited else " No commit waited for a replica, so another kill may lose some."
        return Next(question="How sure is this?", answer=looked + luck, section=_LOST)
    why = f"Commits were to wait for {count(waited, 'replica')}, yet {trial.new} lacks them"
    why = why if waited else "No commit waited for a replica"
    # One replica that is cut off explains no loss where another one could be promoted.
    if better := findings.passed_over(trial):
        why += f": {better} had received more, and was not chosen"
    elif trial.fault.endswith("-behind") and ("-all-" in trial.fault or len(trial.decision) == 1):
        who = "the replicas" if len(trial.decision) > 1 else "the replica"
        why += f", and this test cuts {who} off {run.parameters.get('behind_s')} s before the kill"
    return Next(question="Why were rows lost?", answer=f"{why}.", section=_LOST)


def _otherwise(trial: TrialBlock, judged: audit.Audit) -> Next:
    if trial.replication.promises:
        return Next(
            question="What if commits did not wait?",
            answer="Then rows that no replica has received are lost.",
            command="labkit run failover -p mode=async -p fault=kill-all-behind",
        )
    return Next(
        question="What would have saved them?" if len(judged.lost) else "What makes it certain?",
        answer="Commits that wait for a replica.",
        command='labkit run failover -p mode="ANY 1" -p level=on',
    )


def _choice(run: Run, trial: TrialBlock) -> Next:
    judged = findings.audits(run)
    other = judged.get("other")
    said = f"{trial.new} was promoted."
    if other is not None and other.verdict != "unknown":
        would = count(len(other.lost), "row") if len(other.lost) else "no row"
        said += f" With {'another' if len(trial.decision) > 2 else 'the other'} replica {would} would be lost."
    elif len(trial.decision) == 1:
        said += " It was the only replica."
    others = [
        f"{who} would {f'choose {name}' if name else 'refuse to promote any replica'}"
        for who, name in trial.choices.items()
        if name != trial.new
    ]
    said += f" {', '.join(others)}." if others else ""
    return Next(question="Did the choice of replica matter?", answer=said, section="Who took over?")


def _notes(run: Run, trial: TrialBlock, judged: audit.Audit) -> list[str]:
    found = [f"Overridden: {reason}." for reason in trial.overridden]
    if (expected := float(run.parameters.get("expect_outage_ms") or 0)) and trial.rto_ms is not None:
        found.append(f"You expected an outage of {digits.duration(expected)}; it was {digits.duration(trial.rto_ms)}.")
    if unknown := len(judged.recovered) + len(judged.gone):
        found.append(
            f"{count(unknown, 'row was', 'rows were')} under way when the primary died, and {len(judged.recovered):,} "
            "survived. None of them was confirmed, so none counts as lost."
        )
    repointed = run.events_of(happened.Repoint)
    if repointed and not any(event.followers for event in repointed):
        found.append(f"No replica was left to follow {trial.new}: until one is back, new rows are on one server only.")
    if trial.ghosts:
        how = "replaced its data" if trial.rejoined == "a copy" else "ran there"
        until = f", until {trial.rejoined} {how}" if trial.rejoined else ""
        found.append(f"{count(trial.ghosts, 'row')} existed only on the old primary{until}.")
    return found


def _phases(run: Run) -> list[Part]:
    """They add up to the outage: the first begins with the last row of the old primary."""
    trial = findings.facts(run)
    if trial.last_before_ns is None or trial.first_after_ns is None:
        return []
    begin, end = ((ns - trial.fault_ns) / 1e6 for ns in (trial.last_before_ns, trial.first_after_ns))
    at = findings.steps(run).set_index("step")["at_ms"]
    ends = {name: min(max(float(at[kind]), begin), end) for kind, name in _PHASES.items() if kind in at}
    ends["first new row"] = end
    lengths = (after - before for before, after in itertools.pairwise([begin, *ends.values()]))
    return [Part(name, ms, digits.duration(ms)) for name, ms in zip(ends, lengths, strict=True) if ms > 0]


def picture(run: Run) -> Chart | None:
    """Confirmed rows per second around the fault, the lost ones coloured; below it, where the outage went."""
    trial, judged = findings.facts(run), findings.audits(run)["promoted"]
    writes = ledger.written(run)
    ok = writes[writes["outcome"] == "ok"]
    if not len(ok):
        return None
    at = ((ok["done_ns"] - trial.fault_ns) / 1e9).to_numpy()
    lost = np.isin(ok["key"], judged.lost)
    back = ((trial.first_after_ns or trial.fault_ns) - trial.fault_ns) / 1e9
    since = min(0.0, float(at[lost].min())) if lost.any() else 0.0
    around = max(0.5, (back - since) / 2)
    low, high = max(since - around, float(at.min())), min(back + around, float(at.max()))
    step = max(high - low, 1e-3) / _COLUMNS
    edges = step * np.arange(np.ceil(low / step), np.floor(high / step) + 1)
    old = (ok["node"].astype(str) == trial.old).to_numpy()

    def per_s(chosen: np.ndarray[tuple[int], np.dtype[np.bool_]]) -> list[float]:
        return list(np.histogram(at[chosen], edges, weights=ok["rows"].to_numpy()[chosen])[0] / step)

    if len(edges) < 2:
        return None
    x = list(edges[:-1] + step / 2)
    series = [Series(f"kept, old primary {trial.old}", x, per_s(old & ~lost), "blue", "columns")]
    series.append(Series(f"kept, new primary {trial.new}", x, per_s(~old & ~lost), "sky", "columns"))
    marks = [Mark("fault", x=0.0)]
    if lost.any():
        # Drawn first, as high as all rows of its moment: the kept ones cover their part.
        whole = np.where(np.array(per_s(lost)) > 0, per_s(old | lost), 0.0)
        series.insert(0, Series("lost", x, list(whole), "red", "columns"))
        marks.append(Mark(f"{len(judged.lost):,} lost", x=since, until=float(at[lost].max()), tone="red"))
    time = Axis("time since the primary was lost", "s", low=float(edges[0]), high=float(edges[-1]))
    plot = Plot("Rows confirmed to the writers, per second", series, time, Axis(unit="rows/s"), marks, height=12)
    phases = _phases(run)
    return Below([plot, Phases(f"Where the {digits.duration(trial.rto_ms)} went", phases)]) if phases else plot
