"""Exercises on runs that read: what replicas add, and what a load test says of it."""

from __future__ import annotations

from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit.analysis import frames
from labkit.analysis.frames.rows import each, matching
from labkit.analysis.statistics import compare
from labkit.course.exercises.on_runs import worksheets
from labkit.course.exercises.on_runs.judging import RunExercise, around, figure, not_shown, word
from labkit.course.exercises.on_runs.worksheets import BUDGETS, MORE
from labkit.course.exercises.points import Guide
from labkit.experiments.cpu_budget import findings as cpu_budget
from labkit.experiments.measuring_honestly import findings as honesty
from labkit.results.checkers.comparisons import OPEN
from labkit.results.store import Run


def _what_replicas_did(run: Run) -> set[str]:
    """Of the first load: what the interval says, and `unknown` too where other programs disturbed the run."""
    found = matching(compare.arms(run, ["requests_per_s"]), arm=REPLICAS, against=PRIMARY_ONLY)
    if found.empty:
        raise not_shown(run, "what replicas change", "with both arms does")
    first = next(each(found))
    shown = "more" if first.relative_low > 0 else "fewer" if first.relative_high < 0 else "unknown"
    return {shown, "unknown"} if frames.disturbances(run) else {shown}


def _waiting_percent(run: Run) -> tuple[float, float]:
    found = matching(frames.utilisation(run), arm=PRIMARY_ONLY)
    if found.empty:
        raise not_shown(run, "how long requests waited", "on the primary alone does")
    share = 100 * float(found["wait_share"].iloc[0])
    return share - 3, share + 3


def _helpful_budget(run: Run) -> set[str]:
    """Under which the most nodes surely answered more than the primary alone."""
    found = cpu_budget.speedup(run)
    most = found[found["nodes"] == found["nodes"].max()]
    shared = most["node_cpus"].isna()
    if shared.all() or not shared.any():
        raise not_shown(run, "what a CPU budget changes", "under both budgets does")
    helped = {
        budget for budget, under in (("shared", shared), ("limited", ~shared)) if (most.loc[under, "low"] > 1).all()
    }
    return {"both"} if len(helped) == 2 else helped or {"neither"}


def _times_as_much(run: Run) -> tuple[float, float]:
    found = cpu_budget.speedup(run).dropna(subset=["node_cpus"])
    if found.empty:
        raise not_shown(run, "what nodes with a CPU budget of their own do", "under the budget `limited` does")
    return around(float(found.sort_values("nodes")["ratio"].iloc[-1]), 0.1)


def _p99_of_all(run: Run) -> tuple[float, float]:
    return around(float(honesty.averaged(run, OPEN)["pooled_ms"].iloc[0]), 0.02)


def _false_alarms(run: Run) -> tuple[float, float]:
    same = honesty.self_comparisons(run)
    if same.empty:
        raise not_shown(run, "a comparison of equals")
    found = float(same["differs"].sum())
    return found, found


EXERCISES = (
    RunExercise(
        name="more-or-not",
        task="Did the replicas answer more requests per second than the primary alone, or fewer? Say unknown if this "
        "run cannot tell. If it has several queries, the first counts.",
        experiment="read-scaling",
        check=word(
            "the answer is `{}`",
            lambda _: MORE,
            _what_replicas_did,
            "The change has a range. What does it mean if zero lies inside it, or outside?",
        ),
        answer=("ANSWER",),
        worksheet=worksheets.changes,
        guide=Guide(
            difficulty="easy",
            minutes=2,
            hint="Do not look at the change alone. The range holds all the changes that fit the rounds.",
            explanation="Rounds differ by chance, so a run gives a range of changes that fit it, not a single one. "
            "Only if all of that range lies on one side of zero does the run show a gain or a loss. If zero is "
            "inside, the answer is not that both are equal, but that this run cannot tell.",
            solution="The whole range above 0 %: more. The whole range below 0 %: fewer. Zero inside it: unknown.",
        ),
    ),
    RunExercise(
        name="find-the-queue",
        task="More users ask than there are connections. On the primary alone, for what percentage of its time "
        "does a request wait for a connection? If the run has several queries, the first counts.",
        experiment="read-scaling",
        check=figure(
            "a request waits for {} % of its latency",
            _waiting_percent,
            "As many requests are under way as there are users, and as many queries as there are connections.",
        ),
        answer=("PERCENT",),
        worksheet=worksheets.crowd,
        guide=Guide(
            difficulty="medium",
            minutes=3,
            hint="At any moment, each user either has a connection or waits for one. What share of the users waits?",
            explanation="Users who never pause always have one request under way, and only as many of those run as "
            "there are connections. All the others wait, and by Little's law the share of requests that wait is also "
            "the share of its time that a request waits. So most of this latency is a queue in the client, which no "
            "statistic of the server shows.",
            solution="100 × (1 − connections ÷ users), if the connections are always in use. With 200 users and 16 "
            "connections that is 92 %.",
        ),
    ),
    RunExercise(
        name="choose-the-budget",
        task="Under which CPU budget did the most nodes clearly answer more than the primary alone? Answer "
        f"{', '.join(BUDGETS[:-1])} or {BUDGETS[-1]}.",
        experiment="cpu-budget",
        check=word(
            "the answer is `{}`",
            lambda _: BUDGETS,
            _helpful_budget,
            "Look at the ratio to the primary alone under each budget. Is all of its interval above 1?",
        ),
        answer=("BUDGET",),
        worksheet=worksheets.budgets,
        guide=Guide(
            difficulty="easy",
            minutes=2,
            hint="A ratio of 1 means no change. For each budget, look at the line with the most nodes.",
            explanation="A replica adds a server process, not a processor. Where all nodes share the same cores they "
            "divide what the primary had alone, and they can gain only if it left some idle. With a CPU budget for "
            "each node, as with a machine for each, every replica brings capacity of its own.",
            solution="For each budget take the line with the most nodes. That budget helped if the lower end of "
            "its interval is above 1.",
        ),
    ),
    RunExercise(
        name="count-the-nodes",
        task="Each node has a CPU budget of its own. How many times as much as the primary alone did the most nodes "
        "answer? Work it out from the requests per second; within a tenth is right.",
        experiment="cpu-budget",
        check=figure(
            "the most nodes answered {} times as much",
            _times_as_much,
            "Compare the two arms under the budget `limited`, not with what they do when they share the machine.",
        ),
        answer=("TIMES",),
        worksheet=worksheets.limited_rates,
        guide=Guide(
            difficulty="easy",
            minutes=2,
            hint="Divide the requests per second of the line with the most nodes by those of the primary alone.",
            explanation="If the server's CPU is the limit and reads are spread evenly, n equal nodes answer up to n "
            "times as many. They answer fewer as soon as something that they share becomes the limit, such as the "
            "client or the network. Writes do not scale in this way, because every replica has to replay all of them.",
            solution="Requests per second with the most nodes ÷ requests per second of the primary alone, both "
            "with a budget for each node.",
        ),
    ),
    RunExercise(
        name="p99-of-a-stall",
        task="Requests arrived at a rate, and the server stalled meanwhile. What was the p99 latency of all of them, "
        "in milliseconds? Within 2 % is right.",
        experiment="measuring-honestly",
        check=figure(
            "the p99 latency is {} ms",
            _p99_of_all,
            "It is not the mean of the p99s of shorter spans, and it counts from when a request was due.",
        ),
        answer=("MS",),
        worksheet=worksheets.percentiles,
        guide=Guide(
            difficulty="medium",
            minutes=3,
            hint="A p99 is the latency that one in a hundred of all requests exceeds. Which line is worked out "
            "in that way, and counts the requests that were due during the stall?",
            explanation="A percentile belongs to a set of requests, and the mean of the percentiles of its parts is "
            "not the percentile of the whole. A stall falls into few spans, so averaging over spans thins it out. A "
            "closed loop hides it in another way: its users send nothing while they wait, so the requests that would "
            "have suffered are never made.",
            solution="Take the load that arrives at a rate, put all of its requests together, each timed from when "
            "it was due, and read the 99th percentile of those.",
        ),
    ),
    RunExercise(
        name="count-the-false-alarms",
        task="A server was compared with itself, many times. How many of these comparisons found a difference?",
        experiment="measuring-honestly",
        check=figure(
            "{} comparisons found a difference",
            _false_alarms,
            "A comparison finds a difference if zero lies outside of its interval.",
        ),
        answer=("COMPARISONS",),
        worksheet=worksheets.equals,
        guide=Guide(
            difficulty="easy",
            minutes=2,
            hint="Count the intervals whose two ends have the same sign.",
            explanation="Both sides were the same server, so every difference that was found is a false alarm. A 95 % "
            "interval is built to miss the truth about once in twenty times, so a few are to be expected, and none "
            "in a short series is no surprise. Whoever tries twenty settings and reports the one that differed has "
            "probably found such an alarm.",
            solution="Count the comparisons whose interval lies wholly above zero or wholly below it.",
        ),
    ),
)
