"""Lesson 12: one failover without data loss does not prove that a replication setting is safe."""

import itertools

from labkit._internal.number_formatting import format_duration, format_quantity
from labkit.analysis.frames.failover_trials import is_synchronous
from labkit.analysis.statistics.intervals import proportion_upper_bound
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question
from labkit.experiments.durability_matrix import findings
from labkit.experiments.durability_matrix.findings import WAITING_LABELS
from labkit.results.store import Run

_NONE, _ONLY_ASYNC, _ALSO_SYNC = "none", "only those that wait for no replica", "also those that wait for one"


def _answer_which_commits_lose_rows(run: Run) -> MeasuredAnswer:
    results = findings.summarize_by_mode_level_and_fault(run)
    if not results["judged"].any():
        return MeasuredAnswer(None, "No trial could be checked.")
    waits = is_synchronous(results)
    kinds = {True: results[waits], False: results[~waits]}
    text = " ".join(
        f"Commits that {WAITING_LABELS[waited]} lost rows in {group['losing'].sum()} of "
        f"{format_quantity(int(group['judged'].sum()), 'trial')}."
        for waited, group in kinds.items()
        if group["judged"].any()
    )
    if kinds[True]["losing"].any():
        return MeasuredAnswer(_ALSO_SYNC, text)
    if not all(group["judged"].any() for group in kinds.values()):
        return MeasuredAnswer(None, f"{text} The comparison needs trials of synchronous and asynchronous commits.")
    if not results["losing"].any():
        return MeasuredAnswer(None, f"{text} Asynchronous commits can still lose rows: try `kill-all-behind`.")
    return MeasuredAnswer(_ONLY_ASYNC, text)


def _answer_sync_commit_cost(run: Run) -> MeasuredAnswer:
    undisturbed = findings.select_trials_without_cpu_interference(run).dropna(subset="commit_p50_ms")
    waits = is_synchronous(undisturbed)
    if waits.all() or not waits.any():
        return MeasuredAnswer(None, "The comparison needs undisturbed trials of synchronous and asynchronous commits.")
    commit_ms = undisturbed["commit_p50_ms"]
    with_ms, without_ms = float(commit_ms[waits].median()), float(commit_ms[~waits].median())
    return MeasuredAnswer(
        with_ms / without_ms,
        f"{format_duration(with_ms)} instead of {format_duration(without_ms)}, "
        "the medians of the trials. Lesson 10 measures this cost with a confidence interval.",
    )


def _answer_loss_upper_bound(run: Run) -> MeasuredAnswer:
    results = findings.summarize_by_mode_level_and_fault(run)
    clean = results[(results["judged"] > 0) & (results["losing"] == 0)]
    if clean.empty:
        return MeasuredAnswer(None, "Every setting lost rows.")
    fewest_trials = int(clean["judged"].min())
    needed = next(trials for trials in itertools.count(1) if proportion_upper_bound(0, trials) < 0.01)
    return MeasuredAnswer(
        100 * proportion_upper_bound(0, fewest_trials),
        f"This is the 95 % upper confidence bound from {format_quantity(fewest_trials, 'clean trial')} "
        "of one setting and fault. To "
        f"get below 1 % takes {needed:,}. So rely on a setting because of how it works, and test it under faults.",
    )


LESSON = Lesson(
    experiment="durability-matrix",
    main_parameters={
        "modes": "which replicas a commit waits for: async, FIRST 1, ANY 1, ANY 2",
        "levels": "on: commits wait for a replica's flush; local: only for the primary's",
        "faults": "how the primary dies; explained below",
        "kills": "trials of each combination, a few seconds each",
    },
    questions=(
        Question(
            "Which commits lose acknowledged rows?",
            _answer_which_commits_lose_rows,
            choices=(_NONE, _ONLY_ASYNC, _ALSO_SYNC),
        ),
        Question(
            "By what factor does commit latency rise when the commit waits for a replica?",
            _answer_sync_commit_cost,
            unit="times",
            neutral_value=1,
        ),
        Question(
            "A setting loses nothing in this run. On that evidence, how many of 100 failovers could still lose rows?",
            _answer_loss_upper_bound,
            unit="%",
        ),
    ),
    quick_s=25,
)
