"""Lesson 09: whoever chooses the replica has to notice when one is gone."""

from __future__ import annotations

import math
from typing import Any

from labkit._internal import names
from labkit.analysis.answers import changes, digits
from labkit.analysis.charts import Bar, Bars, Beside, Chart
from labkit.analysis.frames.rows import each
from labkit.analysis.words import capital
from labkit.course.runtime.declared import Lesson, Question, Told
from labkit.experiments.routing.costs import costs, is_balancer
from labkit.experiments.routing.troubles import troubles, words
from labkit.results.checkers.comparisons import IN_TURN
from labkit.results.store import Run

_YES, _NO = "yes, soon", "no"


def _killed(run: Run) -> dict[str, Any]:
    found = troubles(run)
    return {row.route: row for row in each(found[found["trouble"] == "killed"])}


def _failing(run: Run) -> Told:
    routes = _killed(run)
    blind, best = routes[IN_TURN], min(routes.values(), key=lambda row: row.bad_s)
    said = f"Round-robin kept giving the dead replica its turn, and {blind.errors:,.0f} reads failed."
    if best.bad_s < blind.bad_s:
        said += f" On the best route, {best.route}, it was {best.errors:,.0f}."
    return Told(blind.bad_s, said)


def _comes_back(run: Run) -> Told:
    row = _killed(run)[names.LIBPQ]
    if math.isnan(row.even_s):
        return Told(None, "The replica was not back for long enough.")
    if math.isinf(row.even_s):
        why = "libpq chooses when it opens a connection. Those that moved to the other replica stay there"
        return Told(_NO, f"{why}: give pooled connections a limited lifetime.")
    return Told(
        _YES, f"After {digits.rough(row.even_s)} s it had half of its share: new connections were opened to it."
    )


def _price(run: Run) -> Told:
    found = costs(run)
    alike = found[found["condition"] == "alike"]
    if (row := next((row for row in each(alike) if is_balancer(row.route)), None)) is None:
        return Told(None, "It tried no balancer. `labkit doctor` says how to install one.")
    low, high = row.relative_low, row.relative_high
    if math.isnan(low) or (low < 0 < high and max(-low, high) > changes.TOO_WIDE):
        return Told(None, "The rounds disagree too much.")
    limits = digits.change_range(low, high)
    said = f"{row.route} changed the reads per second by {digits.change(row.relative)} (range: {limits} %)."
    why = " Each request passes through one more program, which needs CPU too." * (high < 0)
    return Told(100 * (1 + row.relative), said + why)


def _picture(run: Run) -> Chart:
    found = troubles(run)
    found = found[found["trouble"].isin(("killed", "paused"))]
    if found.empty:
        raise LookupError("troubles")
    most, charts = max(float(found["bad_s"].max()), 1.0), []
    for kind, rows in found.groupby("trouble", sort=False):
        bars = [
            Bar(row.route, row.bad_s, f"{digits.rough(row.bad_s)} s", f"{row.errors:,.0f} failed", tone="red")
            for row in each(rows)
        ]
        charts.append(Bars(capital(words(str(kind))), bars, "seconds in which reads failed or hung", most))
    return Beside(charts)


LESSON = Lesson(
    experiment="routing",
    shown={
        "routes": "who chooses",
        "troubles": "what happens to one replica: killed, paused, behind",
        "trouble_s": "seconds until it is started again",
    },
    questions=(
        Question(
            "A replica is killed, and later started again. For how long do round-robin's reads fail?",
            _failing,
            unit="s",
        ),
        Question("The replica is back. Will libpq send it reads again?", _comes_back, choices=(_YES, _NO)),
        Question(
            "While all is well, how many reads does a balancer answer, if round-robin's are 100 %?",
            _price,
            unit="%",
            same=100,
        ),
    ),
    quick_s=35,
    quick={
        "users": 5000,
        "routes": "round-robin,least-in-flight-watched,libpq,haproxy-leastconn",
        "workloads": "get-user",
        "vus": 50,
        "connections": 8,
        "block_s": 0.4,
        "rounds": 5,
        "repeat_disturbed": 0,
        "conditions": "alike",
        "troubles": "killed",
        "trials": 1,
        "after_s": 4,
    },
    picture=_picture,
)
