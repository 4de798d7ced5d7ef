"""Exercises on read anomalies, latency and pool size in an HTTP service, and routing during replica failures."""

from collections.abc import Mapping, Sequence

import pandas as pd

from labkit._internal import names
from labkit.analysis.frames.row_helpers import filter_rows, iter_rows
from labkit.course.exercises.recorded_runs.grading import (
    RecordedRunExercise,
    RunParameterInputField,
    RunResultsTable,
    build_choice_check,
    build_missing_data_error,
    require_parameter_digest,
)
from labkit.course.exercises.rubric import CriterionResult, TeachingNotes
from labkit.errors import BadInput
from labkit.experiments.read_consistency.guarantees import ANOMALIES, DEFAULT_POLICIES
from labkit.experiments.read_consistency.tables import list_anomaly_predictions
from labkit.experiments.routing.failure_stats import tabulate_cpu_and_disruption_per_route
from labkit.experiments.service import pool_size, request_breakdown
from labkit.results.store import Run

_ANOMALY_LABELS: Mapping[str, str] = {
    "stale-own-write": "Own write missed: I save a change, and my next read does not show it",
    "older-than-before": "Older than before: I reload, and see older data than I saw before",
    "reply-before-original": "Reply without original: I see a reply, but not the message that it replies to",
    "long-fork": "Long fork: two readers disagree about which commit came first",
    "unseen-write": "Old write missed: I do not see what somebody saved a while ago",
}
_PART_LABELS: Mapping[str, str] = {
    "way_in": "way-in",
    "handler": "framework",
    "pool": "pool",
    "query": "query",
    "way_out": "way-back",
}


def _check_predicted_anomalies(run: Run, _: Sequence[str]) -> list[CriterionResult]:
    """Grade the student's prediction of which read policies show each anomaly. Skip anomalies with too little data."""
    require_parameter_digest(run)
    predictions = list_anomaly_predictions(run)
    if not predictions:
        raise build_missing_data_error(run, "what you expected", "with the parameters `expect_…` set records it")
    if left_out := [policy for policy in DEFAULT_POLICIES if policy not in predictions[0].policies]:
        raise build_missing_data_error(
            run, f"what readers see under {', '.join(left_out)}", "with the default `policies` measures it"
        )
    if not any(prediction.found for prediction in predictions):
        raise build_missing_data_error(run, "any anomaly", "with more `rounds` may find one")
    return [
        CriterionResult(
            f"{prediction.anomaly_label}: you named the right policies",
            not prediction.policies_with_unpredicted_anomaly and not prediction.policies_with_false_prediction,
            "The anomaly occurred under a policy that you did not name."
            if prediction.policies_with_unpredicted_anomaly
            else "You named a policy that rules out this anomaly.",
            f"{prediction.anomaly_label}: the policies that you named do not match the observed reads",
        )
        for prediction in predictions
        if prediction.is_conclusive
    ]


def _check_pool_size(run: Run, answer: Sequence[str]) -> list[CriterionResult]:
    if not answer[0].isdecimal() or int(answer[0]) < 1:
        raise BadInput(f"{answer[0]!r} is not a number of connections")
    chosen, per_s = int(answer[0]), pool_size.tabulate_throughput_by_round_and_size(run)
    if len(per_s.columns) < 2:
        raise build_missing_data_error(run, "how many connections are enough", "with several `pool_sizes` measures it")
    sufficient_size = pool_size.find_smallest_sufficient_pool_size(per_s)
    if sufficient_size.smallest_confirmed is None:
        remedy = "with more `step_rounds`, or larger `pool_sizes`, may show it"
        raise build_missing_data_error(run, "that a pool smaller than the largest is enough", remedy)
    return [
        CriterionResult(
            f"{answer[0]} connections per node are enough",
            chosen >= sufficient_size.smallest_possible,
            "Another pool size of this run gave clearly more requests per second.",
            f"{answer[0]} connections per node are too few",
        ),
        CriterionResult(
            "a smaller pool would give lower throughput",
            chosen <= sufficient_size.smallest_confirmed,
            "Above some pool size, throughput is flat: more connections only move the queue into the database.",
            "fewer connections would reach the same throughput",
        ),
    ]


def _read_latency_breakdown(run: Run) -> pd.DataFrame:
    """Return the latency breakdown of the first workload on the first arm (configuration under test)."""
    shares = request_breakdown.compute_latency_breakdown(run)
    if shares.empty:
        raise build_missing_data_error(run, "where the time went", "with a `checked_share` above 0 measures it")
    return filter_rows(shares, workload=shares["workload"].iloc[0], arm=shares["arm"].iloc[0])


def _find_largest_latency_parts(run: Run) -> set[str]:
    """Return the longest phase of a request, and any other phase whose confidence interval overlaps the longest's."""
    breakdown = _read_latency_breakdown(run)
    largest = breakdown.iloc[int(breakdown["share"].argmax())]
    tied = [row for row in iter_rows(breakdown) if row.part == largest["part"] or row.high > largest["low"]]
    return {_PART_LABELS[row.part] for row in tied}


def _list_route_names(run: Run) -> list[str]:
    return [str(route) for route in tabulate_cpu_and_disruption_per_route(run)["route"]]


def _find_most_available_routes(run: Run) -> set[str]:
    """Return the routes on which reads failed or hung for the shortest time. Times within 0.1 s count as equal."""
    results = tabulate_cpu_and_disruption_per_route(run).dropna(subset=["bad_s"])
    if results.empty:
        raise build_missing_data_error(run, "what happens during failures", "with `trials` above 0 measures it")
    return set(results.loc[results["bad_s"] <= results["bad_s"].min() + 0.1, "route"])


def _build_pool_size_worksheet(run: Run) -> RunResultsTable:
    per_s = pool_size.tabulate_throughput_by_round_and_size(run)
    rows = [[f"{size}", *(f"{rate:,.0f}" for rate in per_s[size])] for size in per_s.columns]
    headers = ["connections", *(f"round {number + 1}" for number in range(len(per_s)))]
    return RunResultsTable("Requests per second.", headers, rows)


def _build_latency_worksheet(run: Run) -> RunResultsTable:
    breakdown = _read_latency_breakdown(run)
    ends_ms = breakdown["ms"].cumsum()
    rows = [[_PART_LABELS[part], f"{ms:,.2f}"] for part, ms in zip(breakdown["part"], ends_ms, strict=True)]
    caption = "The path of an average request, in milliseconds since it was sent."
    return RunResultsTable(caption, ["part", "ends at"], rows, {"PART": list(_PART_LABELS.values())})


def _build_routes_worksheet(run: Run) -> RunResultsTable:
    results = tabulate_cpu_and_disruption_per_route(run).dropna(subset=["bad_s"])
    rows = [[str(row.route), f"{row.cpu_us:,.0f}", f"{row.bad_s:.1f}"] for row in iter_rows(results)]
    headers = ["route", "CPU per request, µs", "seconds with reads that fail or hang"]
    caption = "CPU in normal operation, and downtime over one failure of each kind."
    return RunResultsTable(caption, headers, rows, {"ROUTE": _list_route_names(run)})


EXERCISES = (
    RecordedRunExercise(
        name="foresee-the-anomalies",
        task="Which read policies show which anomaly? Name them before the run; your answer is stored in "
        "the run's parameters `expect_…`. docs/consistency.md says what each policy does.",
        experiment="read-consistency",
        check=_check_predicted_anomalies,
        parameter_fields=tuple(
            RunParameterInputField(
                names.anomaly_prediction_parameter_name(anomaly), _ANOMALY_LABELS[anomaly], DEFAULT_POLICIES
            )
            for anomaly in ANOMALIES
        ),
        preset_overrides=(f"policies={','.join(DEFAULT_POLICIES)}",),
        guide=TeachingNotes(
            difficulty="hard",
            minutes=10,
            hint="For each policy ask two things: can a read reach a server that has not replayed the write "
            "yet, and can two reads of one session reach different servers?",
            explanation="Every replica shows a true state of the past, and anomalies come from reading a state that "
            "is too old, or from moving between servers that are at different points. Staying on one replica keeps "
            "time from running backwards, and a token with the session's WAL position also shows the session its "
            "own writes. Neither guarantees the newest writes of others: for that, read from the primary, or have "
            "commits wait until every replica has replayed them.",
            solution="Name every policy that does not rule the anomaly out. primary-only rules out all five. "
            "sticky-replica rules out older than before, reply without original, and long fork. token-wait and "
            "token-skip rule out a missed own write. They also rule out older than before and reply without original, "
            "but only while no read falls back to the primary. remote-apply rules out both kinds of missed write if "
            "commits wait for all replicas. The others guarantee nothing.",
        ),
    ),
    RecordedRunExercise(
        name="size-the-pool",
        task="The service was run with pools of several sizes. How many connections per node are enough, and "
        "no more than that?",
        experiment="service",
        check=_check_pool_size,
        answer=("CONNECTIONS",),
        worksheet=_build_pool_size_worksheet,
        guide=TeachingNotes(
            difficulty="medium",
            minutes=3,
            hint="Read down the table until the next row is better by no more than the variation between rounds.",
            explanation="A connection runs one query at a time, so a pool that is too small leaves the server idle "
            "while requests queue for it. Once the CPU or the disk is busy all the time, more connections add no "
            "throughput, and only move the queue into the database. There each waiting query holds a process, memory "
            "and perhaps locks, so the smallest pool that reaches the plateau is the best.",
            solution="Find the highest requests per second, and take the smallest pool whose throughput is "
            "within the round-to-round variation of it.",
        ),
    ),
    RecordedRunExercise(
        name="follow-a-request",
        task="Take the service's first workload, on the primary alone. Where does a request spend most "
        f"of its time? Answer {', '.join(list(_PART_LABELS.values())[:-1])} or {_PART_LABELS['way_out']}.",
        experiment="service",
        check=build_choice_check(
            "most of the latency comes from the {}",
            lambda _: _PART_LABELS.values(),
            _find_largest_latency_parts,
            "The parts are consecutive: each begins when the previous one ends.",
        ),
        answer=("PART",),
        caution="A long wait shows where requests queue, not what is slow: faster queries shorten the wait too.",
        worksheet=_build_latency_worksheet,
        guide=TeachingNotes(
            difficulty="easy",
            minutes=2,
            hint="The numbers are points in time, not durations. Look for the largest step from one row to the next.",
            explanation="The latency that a user sees is the sum of all parts, and the query is only one of them. "
            "When more requests arrive than the slowest part can take, they queue in front of it, and that wait soon "
            "outgrows the work itself. The database's own statistics count none of the time before the query, so they "
            "can look healthy while users wait.",
            solution="Subtract from each time the one before it, and name the part with the largest difference.",
        ),
    ),
    RecordedRunExercise(
        name="choose-a-route",
        task="You want the fewest seconds with reads that fail or hang, over one failure of each kind. Which route "
        "do you take?",
        experiment="routing",
        check=build_choice_check(
            "{} has the least time with failing reads",
            _list_route_names,
            _find_most_available_routes,
            "The route that costs least in normal operation need not be the one that fails least.",
        ),
        answer=("ROUTE",),
        worksheet=_build_routes_worksheet,
        guide=TeachingNotes(
            difficulty="easy",
            minutes=2,
            hint="The question is about failures, so only one of the columns counts.",
            explanation="While all replicas are healthy, every route spreads reads well enough, and they differ "
            "mostly in what they cost. They differ far more in how soon they stop sending reads to a replica that is "
            "dead, hangs or is behind. So choose a route by what it does in a failure, and then see whether you can "
            "afford its CPU.",
            solution="Take the route with the fewest seconds of reads that fail or hang. If two routes are within "
            "0.1 s of each other, take the one that uses less CPU.",
        ),
    ),
)
