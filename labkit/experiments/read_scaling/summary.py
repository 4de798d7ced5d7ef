"""The summary of a read-scaling run: the effect of replicas on reads, at an equal number of connections."""

from labkit._internal.names import PRIMARY_ONLY, PRIMARY_ONLY_MORE_CONNECTIONS, REPLICAS
from labkit._internal.number_formatting import finite_or_none, format_duration
from labkit.analysis import frames
from labkit.analysis.formatting import arm_label, format_arm_with_article, is_plural_arm
from labkit.analysis.frames.measured_blocks import find_recorded_arm, list_result_blocks
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.html_charts import ChangeChart, Chart
from labkit.analysis.statistics import compare
from labkit.analysis.summaries import caveats, latency_changes, paired_changes, read_load_summary, read_sentences
from labkit.experiments.read_scaling import opening, slowdown_causes
from labkit.results.checkers.arm_comparisons import NODES
from labkit.results.schema import ArmComparison
from labkit.results.schema.answer import Answer, Caveat, FollowUp, KeyFigure
from labkit.results.schema.events import ExplainSkipped
from labkit.results.store import Run

_WHEN_REPLICAS_HELP = FollowUp(
    question="When do replicas help?",
    answer="When the primary is CPU-bound and replicas add CPU.",
    command="labkit run cpu-budget",
)


def summarize_run(run: Run) -> Answer:
    """Summarize the run's main comparison, which is normally the replicas against the primary alone."""
    summary = _build_summary(run)
    # If many requests failed, the summary has no follow-up questions. Add one if replay conflicts cancelled requests.
    if not summary.next and slowdown_causes.find_replay_conflicts(run):
        follow_up = slowdown_causes.build_speed_difference_follow_up(run, replicas_lost=True)
        return summary.with_changes(next=(follow_up.as_json(),))
    return summary


@read_load_summary.mark_inconclusive_on_failure
def _build_summary(run: Run) -> Answer:
    pair = _select_main_comparison(run)
    if pair is None:
        return _summarize_without_comparison(run)
    # At a fixed request rate all arms have the same throughput, so compare only their latency.
    main_metric = "p99_ms" if frames.is_open(run) else "requests_per_s"
    rows_by_metric = paired_changes.build_throughput_and_latency_rows(run, pair.arm, pair.against)
    main_rows, all_rows = rows_by_metric[main_metric], [row for rows in rows_by_metric.values() for row in rows]
    where = "on these servers" if run.parameters.get("provider") == "attach" else "on this machine"
    gain = paired_changes.assess_gain(main_rows, "p99 latency" if frames.is_open(run) else "reads", where)
    arm, against = arm_label(pair.arm), format_arm_with_article(pair.against)
    verb, subject = ("Do", arm) if is_plural_arm(pair.arm) else ("Does", format_arm_with_article(pair.arm))
    predicate = "serve reads faster" if frames.is_open(run) else "serve more reads"
    # Title the bottleneck question "Why no gain?" only if throughput did not rise. Never use this title at a fixed
    # request rate: the summary then compares latency, which a throughput bottleneck does not explain.
    limit_explains_result = gain.outcome in ("no gain", "some loss", "loss") and not frames.is_open(run)
    limit_question = "Why no gain?" if limit_explains_result else f"What limited {against}?"
    follow_ups = [
        read_load_summary.build_margin_of_error_question(main_rows, "Did the replicas serve more requests?"),
        read_load_summary.build_bottleneck_question(run, pair.against, limit_question),
    ]
    summary = Answer(
        question=f"{verb} {subject} {predicate} than {against}?",
        says=gain.headline,
        adds=gain.detail,
        short=f"{arm}: {gain.short}",
        setup=read_load_summary.describe_load(run),
        rows=tuple(all_rows),
        sides=(arm_label(pair.against), arm),
        doubts=(
            *caveats.warn_about_confounded_arms(run),
            *_warn_of_cpu_limit(run),
            *caveats.collect_load_warnings(run),
        ),
        next=_add_speed_difference_follow_up(run, pair, [*main_rows, *rows_by_metric["p99_ms"]], follow_ups),
        notes=(
            *read_load_summary.explain_early_stopping(run),
            *read_load_summary.explain_skipped_interleaving(run),
            *_build_more_connections_notes(run, pair, main_metric),
            *_build_script_latency_notes(run),
            *(
                f"EXPLAIN of {explanation.measured.statement}: {explanation}"
                for explanation in slowdown_causes.diagnose_explained_statements(run)
            ),
            *map(slowdown_causes.describe_missing_explain, run._events_of(ExplainSkipped)),
            *_build_original_report_notes(run, pair),
        ),
    )
    summary = _add_latency_changes(run, pair, summary)
    if run.record.interleaved and _is_move_to_replicas(run, pair) and not frames.is_open(run):
        summary = opening.rewrite_summary(run, summary, main_rows)
    return opening.add_skipped_quota(run, summary)


def _is_move_to_replicas(run: Run, pair: ArmComparison) -> bool:
    return (pair.against, pair.arm) == (PRIMARY_ONLY, find_recorded_arm(run, REPLICAS))


def _add_latency_changes(run: Run, pair: ArmComparison, summary: Answer) -> Answer:
    """Add the main change of latency as a follow-up question, and the others to the notes.

    The question replaces the general one, unless a question on the replicas' speed has already done so.
    """
    texts = list(latency_changes.describe_latency_changes(run, pair.arm, pair.against))
    if texts and summary.next[-1] == _WHEN_REPLICAS_HELP:
        follow_up = FollowUp(question="Why did latency change?", answer=texts.pop(0))
        summary = summary.model_copy(update={"next": (*summary.next[:-1], follow_up)})
    return summary.model_copy(update={"notes": (*summary.notes, *texts)})


def build_summary_chart(run: Run) -> Chart | None:
    """Chart the relative change of each compared metric, with its confidence interval and its value in each round."""
    summary = summarize_run(run)
    if not summary.sides[0]:
        return read_load_summary.build_throughput_bar_chart(summary.rows)
    return ChangeChart(summary.rows, summary.sides)


def _add_speed_difference_follow_up(
    run: Run, pair: ArmComparison, rows: list[KeyFigure], follow_ups: list[FollowUp]
) -> tuple[FollowUp, ...]:
    """Return `follow_ups` plus one more question: why the replicas were slower or faster, or else when replicas help.

    If the speed difference is substantial, put the new question first, because the terminal shows only the first one.
    """
    primaries = {node.name for node in run.record.nodes if node.role == "primary"}
    is_primary_only = {block.arm: set(block.nodes) <= primaries for block in list_result_blocks(run)}
    direction = next((row.substantial_direction for row in rows if row.substantial_direction != "nothing"), None)
    if (
        direction
        and is_primary_only[pair.arm] != is_primary_only[pair.against]
        and (slowdown_causes.was_explain_attempted(run) or slowdown_causes.find_replay_conflicts(run))
    ):
        replicas_lost = (direction == "worse") == is_primary_only[pair.against]
        if replicas_lost or slowdown_causes.was_explain_attempted(run):
            return slowdown_causes.build_speed_difference_follow_up(run, replicas_lost=replicas_lost), *follow_ups
    if slowdown_causes.has_slower_replica(run):
        return *follow_ups, slowdown_causes.build_speed_difference_follow_up(run, replicas_lost=True)
    return *follow_ups, _WHEN_REPLICAS_HELP


def _select_main_comparison(run: Run) -> ArmComparison | None:
    """Return the pair of arms to summarize, or None if no pair was measured.

    Prefer a pair that reads from different nodes over one that differs only in its number of connections.
    """
    measured = set(compare.arms(run)[["arm", "against"]].itertuples(index=False, name=None))
    pairs = [pair for pair in compare.comparisons(run) if (pair.arm, pair.against) in measured]
    return min(pairs, key=lambda pair: NODES not in [difference.thing for difference in pair.differs], default=None)


def _summarize_without_comparison(run: Run) -> Answer:
    figures = frames.headline(run)
    has_one_arm = figures["arm"].nunique() == 1
    rows = [
        KeyFigure(
            label=f"{row.workload}, {arm_label(row.arm)}",
            measure=measure,
            value=finite_or_none(getattr(row, metric)),
        )
        for metric, (measure, _) in paired_changes.METRIC_LABELS_AND_DIRECTIONS.items()
        for row in iter_rows(figures)
        if metric != "p50_ms"
    ]
    return Answer(
        question="Do replicas serve more reads than the primary alone?",
        says="Nothing was compared.",
        adds="Only one arm was measured: list two in `arms`." if has_one_arm else "No round was measured on two arms.",
        short="one arm: nothing compared" if has_one_arm else "nothing compared",
        setup=read_load_summary.describe_load(run),
        rows=tuple(rows),
        doubts=tuple(caveats.collect_load_warnings(run)),
        next=(
            *(
                read_load_summary.build_bottleneck_question(run, arm, "What was the limit?")
                for arm in figures["arm"].head(1)
            ),
            _WHEN_REPLICAS_HELP,
        ),
        notes=tuple(_build_script_latency_notes(run)),
    )


def _build_more_connections_notes(run: Run, pair: ArmComparison, metric: str) -> list[str]:
    """Return a note on the effect of giving the primary more connections, if that arm was measured."""
    if pair.arm == PRIMARY_ONLY_MORE_CONNECTIONS or not (
        rows := paired_changes.build_arm_comparison_rows(run, PRIMARY_ONLY_MORE_CONNECTIONS, pair.against, metric)
    ):
        return []
    changes = paired_changes.format_changes_with_intervals(rows)
    return [f"More connections to the primary alone, {rows[0].measure}: {changes}."]


def _build_script_latency_notes(run: Run) -> list[str]:
    """Return a note for each arm with the latency of each script in the mix."""
    notes = []
    for arm, rows in frames.scripts(run).dropna(subset="p50_ms").groupby("arm", sort=False):
        latencies = (
            f"{row.script} {format_duration(row.p50_ms)} (p99 {format_duration(row.p99_ms)})" for row in iter_rows(rows)
        )
        notes.append(f"Median latency with reads on {format_arm_with_article(str(arm))}: {', '.join(latencies)}.")
    return notes


def _build_original_report_notes(run: Run, pair: ArmComparison) -> list[str]:
    """Return a note with the gain in the 2023 homework report that labkit reproduces, if this run is comparable."""
    if (
        not _is_move_to_replicas(run, pair)
        or frames.is_open(run)
        or not (result := read_load_summary.describe_reference_report_gain(run))
    ):
        return []
    return [f"The original report saw {result}, in one run each and with more connections to its replicas."]


def _warn_of_cpu_limit(run: Run) -> list[Caveat]:
    """Warn if the nodes were limited to less than one core throughout the run, which can overstate a gain."""
    cpus = read_sentences.get_main_comparison_cpu_limit(run)
    if not cpus or cpus >= 1:
        return []
    phrase = f"Each node was limited to {cpus:g} CPU; to compare such nodes with equal connections each, use cpu-budget"
    return [Caveat(phrase=phrase, tag="CPU limit")]
