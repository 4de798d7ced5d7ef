"""The summary of a max-throughput run: the highest rate that was sustained, and why the next higher rate failed."""

from typing import Any

import pandas as pd

from labkit._internal.names import SEARCH_USERS
from labkit._internal.number_formatting import (
    finite_or_none,
    format_duration,
    format_number,
    format_percent,
    format_quantity,
)
from labkit.analysis.formatting import format_arm_with_article
from labkit.analysis.frames import search_hit_ratio
from labkit.analysis.frames.block_stats import blocks
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.html_charts import Annotation, Axis, Chart, Plot, Series, Tone
from labkit.analysis.summaries import caveats, measures
from labkit.experiments.max_throughput import findings
from labkit.results.schema.answer import Answer, FollowUp, KeyFigure
from labkit.results.store import Run

_TRIALS_SECTION = "Which rates met the latency limit?"
_HIGHER_RATE_QUESTION = FollowUp(
    question="Would a higher rate pass?", answer="To find out, raise `rate_high`.", section=_TRIALS_SECTION
)
_DOMINANT_SHARE = 0.6
"""If service time or queueing time exceeds this share of the p99, the summary blames it for the high latency."""
_TRIAL_SERIES: tuple[tuple[bool, str, Tone], ...] = ((True, "trial passed", "blue"), (False, "trial failed", "red"))


def summarize_run(run: Run) -> Answer:
    """Summarize the confirmed rate, and the lowest rate above it at which a trial failed."""
    rate, trials = _get_confirmed_rate(run), blocks(run)
    failing = _select_trials_at_lowest_failing_rate(trials, rate)
    failed = next(iter_rows(failing[~failing["holds"]]), None)
    rows: list[KeyFigure] = []
    rate_follow_ups: list[FollowUp] = []
    if rate is None:
        says, adds, short = _describe_unsuccessful_search(run, trials)
    else:
        says, adds, short = _describe_successful_search(run, trials, rate, failed)
        p99_ms = findings.tabulate_main_metrics(run)["p99_ms"].max()
        rows += _build_rate_rows("highest that passed", _select_trials_at_rate(trials, rate), p99_ms)
        rate_follow_ups = [_HIGHER_RATE_QUESTION]
    if failed is not None:
        rate_follow_ups = [_build_failed_rate_follow_up(failed)]
        rows += _build_rate_rows("lowest that failed", failing, failed.p99_ms)
    seconds = format_duration(1e3 * run.parameter("trial_s", float))
    caveat = f"Each trial lasted {seconds}. Longer trials would hit more latency spikes, so leave a margin."
    workload = _describe_workload(run, trials["workload"].iloc[0])
    return Answer(
        question=f"Up to which rate are 99 % of the requests served within {_format_p99_limit(run)}?",
        says=says,
        adds=adds,
        short=short,
        setup=f"{workload}, sent to {format_arm_with_article(run.parameter('arm', str))}",
        rows=tuple(rows),
        doubts=tuple(caveats.warn_about_busy_generator(run)),
        next=(
            FollowUp(question="How sure is this?", answer=caveat, section=_TRIALS_SECTION),
            *rate_follow_ups,
            FollowUp(
                question="What if users wait for each response?",
                answer="The request rate then drops as the server slows, so queues stay bounded.",
                command="labkit run concurrency-sweep",
            ),
        ),
    )


def build_summary_chart(run: Run) -> Chart | None:
    """Chart the p99 latency of every trial against its offered rate."""
    rate, trials = _get_confirmed_rate(run), blocks(run)
    if not (trials["p99_ms"] > 0).any():
        return None
    series = [
        Series(name, subset["offered_per_s"].tolist(), subset["p99_ms"].tolist(), tone, "dots")
        for passed, name, tone in _TRIAL_SERIES
        if len(subset := trials[trials["holds"] == passed])
    ]
    marks = [Annotation(f"limit: {_format_p99_limit(run)}", y=run.parameter("p99_limit_ms", float), tone="red")]
    if rate is not None:
        marks.append(Annotation(f"{format_number(rate)}/s", x=rate, tone="blue"))
    x, y = Axis("offered rate", "requests/s"), Axis("p99", "ms", log=True)
    return Plot("Latency of the slowest 1 % (p99), ms", series, x, y, marks, hint="logarithmic")


def _describe_workload(run: Run, workload: str) -> str:
    hits = search_hit_ratio.get_hit_ratio(run)
    if hits == 1 or not workload.startswith(SEARCH_USERS):
        return workload
    return f"searches of which {format_percent(hits)} find a user" if hits else "searches that find no user"


def _format_p99_limit(run: Run) -> str:
    return f"{run.parameter('p99_limit_ms', float):,g} ms"


def _get_confirmed_rate(run: Run) -> float | None:
    """Return the highest rate that passed, or None if none did or the trials at that rate are missing from the run."""
    return run.record.found_per_s if len(findings.tabulate_main_metrics(run)) else None


def _select_trials_at_rate(trials: pd.DataFrame, rate: float) -> pd.DataFrame:
    return trials[pd.Series(findings.matches_offered_rate(trials["offered_per_s"], rate), trials.index, dtype=bool)]


def _select_trials_at_lowest_failing_rate(trials: pd.DataFrame, above: float | None) -> pd.DataFrame:
    """Return all trials at the lowest failing rate that exceeds `above`. Interrupted trials are not failures."""
    ended = trials[trials["reasons"] != "interrupted"]
    if above is not None:
        ended = ended[ended["offered_per_s"] > above].drop(_select_trials_at_rate(ended, above).index, errors="ignore")
    return _select_trials_at_rate(ended, ended.loc[~ended["holds"], "offered_per_s"].min())


def _describe_pass_count(trials: pd.DataFrame) -> str:
    return f"passed {int(trials['holds'].sum())} of {format_quantity(len(trials), 'trial')}"


def _build_rate_rows(label: str, trials: pd.DataFrame, p99_ms: float) -> list[KeyFigure]:
    rate = float(trials["offered_per_s"].iloc[0])
    return [
        KeyFigure(label=label, measure="requests/s", value=rate, better="more", remark=_describe_pass_count(trials)),
        KeyFigure(label=label, measure=measures.P99, value=finite_or_none(p99_ms), better="less"),
    ]


def _describe_successful_search(run: Run, trials: pd.DataFrame, rate: float, failed: Any) -> tuple[str, str, str]:
    """Return the summary's first sentence, second sentence and one-line version, for a search that found a rate.

    `failed` is a failed trial at the lowest failing rate above `rate`, or None if no higher rate failed.
    """
    rate_text, pass_count = format_number(rate), _describe_pass_count(_select_trials_at_rate(trials, rate))
    short = f"{rate_text}/s with a p99 within {_format_p99_limit(run)}"
    if failed is None:
        return (
            f"At least {rate_text} requests/s.",
            f"That rate {pass_count}; no higher rate failed.",
            f"at least {short}",
        )
    outcome = "sometimes failed" if _select_trials_at_rate(trials, failed.offered_per_s)["holds"].any() else "failed"
    failed_rate_text = format_number(failed.offered_per_s)
    return f"Up to {rate_text} requests/s.", f"That rate {pass_count}; {failed_rate_text}/s {outcome}.", short


def _describe_unsuccessful_search(run: Run, trials: pd.DataFrame) -> tuple[str, str, str]:
    """Return the summary's first sentence, second sentence and one-line version, for a search that found no rate."""
    passed_rates = trials.loc[trials["holds"], "offered_per_s"]
    if run.status not in ("measured", "complete"):
        progress = "no rate passed"
        if len(passed_rates):
            progress = f"{format_number(passed_rates.max())} requests/s passed, not yet confirmed"
        trial_count = format_quantity(len(trials), "trial")
        return "Unknown: the search was interrupted.", f"In {trial_count}, {progress}.", "interrupted: no result"
    lowest = format_number(run.parameter("rate_low", float))
    if not len(passed_rates):
        return f"Not even {lowest} requests/s passed.", "No lower rate was tried.", f"not even {lowest}/s passed"
    return "No rate passed reliably.", f"From {lowest} requests/s up, all rates failed a retest.", "no rate confirmed"


def _build_failed_rate_follow_up(failed: Any) -> FollowUp:
    text = f"The reason: {failed.reasons or 'unknown'}."
    if failed.p99_ms > 0 and failed.reasons.startswith("p99"):
        text = f"The {failed.reasons.replace('p99', 'p99 was', 1)}."
        share = failed.service_p99_ms / failed.p99_ms
        if share < 1 - _DOMINANT_SHARE:
            service_time = format_duration(failed.service_p99_ms)
            text += f" Requests waited to be sent; once sent, 99 % took {service_time}."
        elif share > _DOMINANT_SHARE:
            text += " Most of that latency was spent waiting for the response."
    question = f"Why did {format_number(failed.offered_per_s)}/s fail?"
    return FollowUp(question=question, answer=text, section=_TRIALS_SECTION)
