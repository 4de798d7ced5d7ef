"""Exercises on what users feel: anomalies, where a service spends their time, and which route spares them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import pandas as pd

from labkit._internal import names
from labkit.analysis.frames.rows import each, matching
from labkit.course.exercises.on_runs.judging import Blank, RunExercise, Worksheet, made_before, not_shown, word
from labkit.course.exercises.points import Guide, Point
from labkit.errors import BadInput
from labkit.experiments.read_consistency.promises import ANOMALIES, DEFAULT_POLICIES
from labkit.experiments.read_consistency.tables import guesses
from labkit.experiments.routing.troubles import routes
from labkit.experiments.service import attribution, pool_size
from labkit.results.store import Run

_ANOMALIES: Mapping[str, str] = {
    "stale-own-write": "Own write missed: I save, and do not see it",
    "older-than-before": "Older than before: I reload, and time runs backwards",
    "reply-before-original": "Reply without original: I see an answer, and then not its question",
    "long-fork": "Commits in opposite orders: two readers disagree about which came first",
    "unseen-write": "Old write missed: I do not see what somebody saved a while ago",
}
_PARTS: Mapping[str, str] = {
    "way_in": "way-in",
    "handler": "framework",
    "pool": "pool",
    "query": "query",
    "way_out": "way-back",
}


def _expected(run: Run, _: Sequence[str]) -> list[Point]:
    """Anomaly by anomaly, those of which the run knows something."""
    made_before(run)
    found = guesses(run)
    if not found:
        raise not_shown(run, "what you expected", "with your guesses in the parameters `expect_…` does")
    if left_out := [policy for policy in DEFAULT_POLICIES if policy not in found[0].policies]:
        raise not_shown(run, f"what readers see under {', '.join(left_out)}", "with the default `policies` does")
    if not any(guess.found for guess in found):
        raise not_shown(run, "any anomaly", "with more `rounds` may")
    return [
        Point(
            f"{guess.what}: you knew under which policies",
            not guess.missed and not guess.false,
            "It was seen under a policy that you did not name."
            if guess.missed
            else "You named a policy that rules it out.",
            f"{guess.what}: your policies do not fit what readers saw",
        )
        for guess in found
        if guess.is_known
    ]


def _pool(run: Run, answer: Sequence[str]) -> list[Point]:
    if not answer[0].isdigit() or int(answer[0]) < 1:
        raise BadInput(f"{answer[0]!r} is not a number of connections")
    chosen, per_s = int(answer[0]), pool_size.rates(run)
    if len(per_s.columns) < 2:
        raise not_shown(run, "how many connections are enough", "with several `pool_sizes` does")
    found = pool_size.enough(per_s)
    if found.shown is None:
        helps = "with more `step_rounds`, or larger `pool_sizes`, may"
        raise not_shown(run, "that a pool smaller than the largest is enough", helps)
    return [
        Point(
            f"{answer[0]} connections per node are not too few",
            chosen >= found.possible,
            "Another pool size of this run gave clearly more requests per second.",
            f"{answer[0]} connections per node are too few",
        ),
        Point(
            "fewer would not do as well",
            chosen <= found.shown,
            "From some size on throughput is flat: more connections only move the queue into the database.",
            "fewer connections would do as well",
        ),
    ]


def _first_shares(run: Run) -> pd.DataFrame:
    found = attribution.shares(run)
    if found.empty:
        raise not_shown(run, "where the time went", "with a `checked_share` above 0 does")
    return matching(found, workload=found["workload"].iloc[0], arm=found["arm"].iloc[0])


def _largest_part(run: Run) -> set[str]:
    """Of the first load on the first arm; also those parts whose interval reaches into the largest one's."""
    mine = _first_shares(run)
    largest = mine.iloc[int(mine["share"].argmax())]
    return {_PARTS[row.part] for row in each(mine) if row.part == largest["part"] or row.high > largest["low"]}


def _tried(run: Run) -> list[str]:
    return [str(route) for route in routes(run)["route"]]


def _calmest(run: Run) -> set[str]:
    """To a tenth of a second, in which failures are counted."""
    found = routes(run).dropna(subset=["bad_s"])
    if found.empty:
        raise not_shown(run, "what happens through failures", "with `trials` above 0 does")
    return set(found.loc[found["bad_s"] <= found["bad_s"].min() + 0.1, "route"])


def _pool_rates(run: Run) -> Worksheet:
    per_s = pool_size.rates(run)
    rows = [[f"{size}", *(f"{rate:,.0f}" for rate in per_s[size])] for size in per_s.columns]
    heads = ["connections", *(f"round {number + 1}" for number in range(len(per_s)))]
    return Worksheet("Requests per second.", heads, rows)


def _stations(run: Run) -> Worksheet:
    mine = _first_shares(run)
    rows = [[_PARTS[part], f"{ms:,.2f}"] for part, ms in zip(mine["part"], mine["ms"].cumsum(), strict=True)]
    caption = "The way of an average request, in milliseconds since it was sent."
    return Worksheet(caption, ["part", "is over after"], rows, {"PART": list(_PARTS.values())})


def _route_costs(run: Run) -> Worksheet:
    found = routes(run).dropna(subset=["bad_s"])
    rows = [[str(row.route), f"{row.cpu_us:,.0f}", f"{row.bad_s:.1f}"] for row in each(found)]
    heads = ["route", "CPU per request, µs", "seconds with reads that fail or hang"]
    return Worksheet("Normal operation, and one failure of each kind.", heads, rows, {"ROUTE": _tried(run)})


EXERCISES = (
    RunExercise(
        name="foresee-the-anomalies",
        task="Which read policies show which anomaly? Name them before the run, which keeps your answer in "
        "its parameters `expect_…`. docs/consistency.md says what each policy does.",
        experiment="read-consistency",
        check=_expected,
        blanks=tuple(Blank(names.expectation(each), _ANOMALIES[each], DEFAULT_POLICIES) for each in ANOMALIES),
        shorter=(f"policies={','.join(DEFAULT_POLICIES)}",),
        guide=Guide(
            difficulty="hard",
            minutes=10,
            hint="For each policy ask two things: can a read reach a server that has not replayed the write "
            "yet, and can two reads of one session reach different servers?",
            explanation="Every replica shows a true state of the past, and anomalies come from reading a state that "
            "is too old, or from moving between servers that are at different points. Staying on one replica keeps "
            "time from running backwards, and a token with the session's WAL position also makes it see its own "
            "writes. Neither makes it see the newest writes of others: for that, read from the primary, or have "
            "commits wait until every replica has replayed them.",
            solution="Name every policy that does not rule the anomaly out. primary-only rules out all five. "
            "sticky-replica rules out older than before, reply without original, and opposite orders. token-wait and "
            "token-skip rule out a missed own write; older than before and reply without original only while no read "
            "falls back to the primary. remote-apply, with all replicas waited for, rules out both kinds of missed "
            "write. The others promise nothing.",
        ),
    ),
    RunExercise(
        name="size-the-pool",
        task="The service was run with pools of several sizes. How many connections per node are enough, and "
        "no more than that?",
        experiment="service",
        check=_pool,
        answer=("CONNECTIONS",),
        worksheet=_pool_rates,
        guide=Guide(
            difficulty="medium",
            minutes=3,
            hint="Go down the lines until the next one is no better by more than the rounds differ among themselves.",
            explanation="A connection runs one query at a time, so a pool that is too small leaves the server idle "
            "while requests queue for it. Once the CPU or the disk is busy all the time, more connections add no "
            "throughput, and only move the queue into the database. There each waiting query holds a process, memory "
            "and perhaps locks, so the smallest pool that reaches the plateau is the best.",
            solution="Find the highest requests per second, and take the smallest pool that comes as close to it "
            "as the rounds come to each other.",
        ),
    ),
    RunExercise(
        name="follow-a-request",
        task="Users ask the service for the first load's data, on the primary alone. Where does a request spend most "
        f"of its time? Answer {', '.join(list(_PARTS.values())[:-1])} or {_PARTS['way_out']}.",
        experiment="service",
        check=word(
            "most of it is the {}",
            lambda _: _PARTS.values(),
            _largest_part,
            "The parts follow one another. Each begins where the one before it ends.",
        ),
        answer=("PART",),
        caution="A long wait shows where requests queue, not what is slow: it shrinks with what it waits for.",
        worksheet=_stations,
        guide=Guide(
            difficulty="easy",
            minutes=2,
            hint="The figures are moments, not durations. Look for the largest step from one line to the next.",
            explanation="The latency that a user sees is the sum of all parts, and the query is only one of them. "
            "When more requests arrive than the slowest part can take, they queue in front of it, and that wait soon "
            "outgrows the work itself. The database's own statistics count none of the time before the query, so they "
            "can look healthy while users wait.",
            solution="Subtract from each moment the one before it, and name the part with the largest difference.",
        ),
    ),
    RunExercise(
        name="choose-a-route",
        task="You want the fewest seconds with reads that fail or hang, through one failure of each kind. Which route "
        "do you take?",
        experiment="routing",
        check=word(
            "{} spares its users most",
            _tried,
            _calmest,
            "The route that costs least in normal operation need not be the one that fails least.",
        ),
        answer=("ROUTE",),
        worksheet=_route_costs,
        guide=Guide(
            difficulty="easy",
            minutes=2,
            hint="The question is about failures, so only one of the columns counts.",
            explanation="While all replicas are healthy, every route spreads reads well enough, and they differ "
            "mostly in what they cost. They differ far more in how soon they stop sending reads to a replica that is "
            "dead, hangs or is behind. So choose a route by what it does in a failure, and then see whether you can "
            "afford its CPU.",
            solution="Take the route with the fewest seconds of reads that fail or hang. Of two within a tenth of "
            "a second, take the cheaper one.",
        ),
    ),
)
