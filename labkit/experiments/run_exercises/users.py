"""Exercises on what users feel: anomalies, where a service spends their time, and which route spares them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from labkit.analysis.frames.rows import each
from labkit.checkers.points import Point
from labkit.errors import BadInput
from labkit.experiments.read_consistency.promises import DEFAULT_POLICIES
from labkit.experiments.read_consistency.tables import guesses
from labkit.experiments.routing.troubles import routes
from labkit.experiments.run_exercises.judging import RunExercise, made_before, not_shown, word
from labkit.experiments.service import attribution, pool_size
from labkit.run.store import Run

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
        ),
        Point(
            "fewer would not do as well",
            chosen <= found.shown,
            "From some size on throughput is flat: more connections only move the queue into the database.",
        ),
    ]


def _largest_part(run: Run) -> set[str]:
    """Of the first load on the first arm; also those parts whose interval reaches into the largest one's."""
    found = attribution.shares(run)
    if found.empty:
        raise not_shown(run, "where the time went", "with a `checked_share` above 0 does")
    mine = found[(found["workload"] == found["workload"].iloc[0]) & (found["arm"] == found["arm"].iloc[0])]
    largest = mine.loc[mine["share"].idxmax()]
    return {_PARTS[row.part] for row in each(mine) if row.part == largest["part"] or row.high > largest["low"]}


def _tried(run: Run) -> list[str]:
    return [str(route) for route in routes(run)["route"]]


def _calmest(run: Run) -> set[str]:
    """To a tenth of a second, in which failures are counted."""
    found = routes(run).dropna(subset=["bad_s"])
    if found.empty:
        raise not_shown(run, "what happens through failures", "with `trials` above 0 does")
    return set(found.loc[found["bad_s"] <= found["bad_s"].min() + 0.1, "route"])


EXERCISES = (
    RunExercise(
        name="foresee-the-anomalies",
        task="Which read policies show which anomaly? Say so in the parameters `expect_…` before you run the notebook.",
        experiment="read-consistency",
        check=_expected,
    ),
    RunExercise(
        name="size-the-pool",
        task="The service was run with pools of several sizes. How many connections per node are enough, and "
        "no more than that?",
        experiment="service",
        check=_pool,
        answer=("CONNECTIONS",),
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
            "The report splits the latency into its parts, and has their intervals.",
        ),
        answer=("PART",),
        caution="A long wait shows where requests queue, not what is slow: it shrinks with what it waits for.",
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
            "One figure of the report shows these seconds against the CPU cost in normal operation.",
        ),
        answer=("ROUTE",),
    ),
)
