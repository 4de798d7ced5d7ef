"""The answer of read-scaling: what replicas changed, with the connections held equal."""

from __future__ import annotations

from labkit._internal.names import PRIMARY_ONLY, PRIMARY_ONLY_MORE, REPLICAS
from labkit.analysis import frames
from labkit.analysis.answers import changes, digits, doubts, loads
from labkit.analysis.charts import Changes, Chart
from labkit.analysis.frames.recorded import counted
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics import compare
from labkit.analysis.words import arm_in_prose, arm_words
from labkit.experiments.read_scaling import heading, reasons
from labkit.results.checkers.comparisons import NODES
from labkit.results.schema import Comparison
from labkit.results.schema.answer import Answer, Next, Row
from labkit.results.schema.events import NotExplained
from labkit.results.store import Run

_HELP = Next(
    question="When do replicas help?",
    answer="When the primary lacks CPU and they bring their own.",
    command="labkit run cpu-budget",
)


def answer(run: Run) -> Answer:
    """Of the first comparison in which the nodes differ, else of the first of all."""
    found = _answer(run)
    # Where many requests failed nothing else is said.
    if not found.next and reasons.conflicts(run):
        return found.changed(next=(reasons.why(run, replicas_lost=True).as_json(),))
    return found


@loads.if_answered
def _answer(run: Run) -> Answer:
    pair = _pair(run)
    if pair is None:
        return _one_arm(run)
    # The throughput of an open workload is what was asked for.
    metrics = ["p99_ms"] if frames.is_open(run) else ["requests_per_s", "p99_ms"]
    first, *others = (changes.of_arms(run, pair.arm, pair.against, metric) for metric in metrics)
    where = "on these servers" if run.parameters.get("provider") == "attach" else "on this machine"
    gain = changes.gain(first, "p99 latency" if frames.is_open(run) else "reads", where)
    arm, against = arm_words(pair.arm), arm_in_prose(pair.against)
    does = "Do" if arm.startswith(("replicas", "all")) or arm.endswith("replicas") else "Does"
    what = "answer reads sooner" if frames.is_open(run) else "answer more reads"
    # The limit is one of throughput: it explains nothing about the latency of an open workload.
    explains = gain.shown in ("no gain", "some loss", "loss") and not frames.is_open(run)
    limited = "Why no gain?" if explains else f"What limited {against}?"
    asked = [loads.how_sure(first, "Did the replicas answer more?"), loads.limit(run, pair.against, limited)]
    found = Answer(
        question=f"{does} {arm_in_prose(pair.arm).replace('the replicas', 'replicas')} {what} than {against}?",
        says=gain.says,
        adds=gain.adds,
        short=f"{arm}: {gain.short}",
        setup=loads.setup(run),
        rows=(*first, *(row for rows in others for row in rows)),
        sides=(arm_words(pair.against), arm),
        doubts=(*doubts.confounded(run), *heading.throttled_with_many_connections(run), *doubts.of_the_load(run)),
        next=_with_why(run, pair, [*first, *(row for rows in others for row in rows)], asked),
        notes=(
            *loads.ended(run),
            *loads.turns_skipped(run),
            *_connections(run, pair, metrics[0]),
            *_scripts(run),
            *(f"EXPLAIN of {each.measured.statement}: {each}" for each in reasons.explanations(run)),
            *map(reasons.not_explained, run.events_of(NotExplained)),
            *_original(run, pair),
        ),
    )
    if run.record.interleaved and (pair.against, pair.arm) == (PRIMARY_ONLY, REPLICAS) and not frames.is_open(run):
        found = _with_three_results(run, found, first)
    if left_out := heading.quota_left_out(run):  # it takes the place of the heading's third result
        found = found.model_copy(update={"adds": f"{found.adds} {left_out}".strip()})
    return found


def _with_three_results(run: Run, found: Answer, throughput: list[Row]) -> Answer:
    """Lead with the primary's CPU, which is certain; then throughput on shared cores, and with a CPU quota.

    A large change of throughput matters more than the primary's CPU, and comes first.
    """
    results = [heading.primary_cpu(run), heading.throughput(run, throughput)]
    if any(map(heading.is_large, throughput)):
        results.reverse()
    says, *adds = filter(None, (*results, heading.quota(run)))
    quota_rows = list(filter(None, [heading.quota_row(run)]))
    rows = [*throughput, *quota_rows, *found.rows[len(throughput) :]]
    changed = found.model_copy(update={"says": says, "adds": " ".join(adds), "rows": tuple(rows)})
    if not quota_rows or quota_rows[0].change is None:
        return changed
    asked = [
        each.changed(question=each.question.replace("?", " without a quota?")) if each.section else each
        for each in found.next
    ]
    short = f"{found.short}; {1 + quota_rows[0].change:.1f} × with a quota"
    return changed.model_copy(update={"next": tuple(asked), "short": short})


def picture(run: Run) -> Chart | None:
    """Each change with its range and its rounds."""
    found = answer(run)
    if not found.sides[0]:
        return loads.rates(found.rows)
    return Changes(changes.worth_drawing(found.rows), found.sides)


def _with_why(run: Run, pair: Comparison, rows: list[Row], asked: list[Next]) -> tuple[Next, ...]:
    """Where a replica's arm differs from the primary's, the reason comes first: a terminal shows only that one."""
    primaries = {node.name for node in run.record.nodes if node.role == "primary"}
    is_alone = {block.arm: set(block.nodes) <= primaries for block in counted(run)}
    shown = next((row.shows for row in rows if row.shows != "nothing"), None)
    if shown and is_alone[pair.arm] != is_alone[pair.against] and (reasons.was_asked(run) or reasons.conflicts(run)):
        replicas_lost = (shown == "worse") == is_alone[pair.against]
        if replicas_lost or reasons.was_asked(run):
            return reasons.why(run, replicas_lost=replicas_lost), *asked
    return *asked, reasons.why(run, replicas_lost=True) if reasons.has_slower_replica(run) else _HELP


def _pair(run: Run) -> Comparison | None:
    measured = set(compare.arms(run)[["arm", "against"]].itertuples(index=False, name=None))
    pairs = [pair for pair in compare.comparisons(run) if (pair.arm, pair.against) in measured]
    return min(pairs, key=lambda pair: NODES not in [what.thing for what in pair.differs], default=None)


def _one_arm(run: Run) -> Answer:
    figures = frames.headline(run)
    alone = figures["arm"].nunique() == 1
    rows = [
        Row(label=f"{row.workload}, {arm_words(row.arm)}", measure=measure, value=digits.known(getattr(row, metric)))
        for metric, (measure, _) in changes.MEASURES.items()
        for row in each(figures)
        if metric != "p50_ms"
    ]
    return Answer(
        question="Do replicas answer more reads than the primary alone?",
        says="Nothing was compared.",
        adds="Only one arm was measured: name two in `arms`." if alone else "No round was measured on two arms.",
        short="one arm: nothing compared" if alone else "nothing compared",
        setup=loads.setup(run),
        rows=tuple(rows),
        doubts=tuple(doubts.of_the_load(run)),
        next=(*(loads.limit(run, arm, "What was the limit?") for arm in figures["arm"].head(1)), _HELP),
        notes=tuple(_scripts(run)),
    )


def _connections(run: Run, pair: Comparison, metric: str) -> list[str]:
    if pair.arm == PRIMARY_ONLY_MORE or not (rows := changes.of_arms(run, PRIMARY_ONLY_MORE, pair.against, metric)):
        return []
    return [f"More connections to the primary alone, {rows[0].measure}: {changes.listed(rows)}."]


def _scripts(run: Run) -> list[str]:
    """How long each script of a mix took."""
    found = []
    for arm, rows in frames.scripts(run).dropna(subset="p50_ms").groupby("arm", sort=False):
        took = (f"{row.script} {digits.duration(row.p50_ms)} (p99 {digits.duration(row.p99_ms)})" for row in each(rows))
        found.append(f"Median latency with reads on {arm_in_prose(str(arm))}: {', '.join(took)}.")
    return found


def _original(run: Run, pair: Comparison) -> list[str]:
    if (pair.against, pair.arm) != compare.ARMS or frames.is_open(run) or not (said := loads.originally(run)):
        return []
    return [f"The original report saw {said}, in one run each and with more connections to its replicas."]
