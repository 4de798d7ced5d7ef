"""Parts of an answer that all read loads share."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence

from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.answers import changes, digits
from labkit.analysis.charts import Bar, Bars, Chart
from labkit.analysis.frames import outages
from labkit.analysis.frames.host_cpu import account_of
from labkit.analysis.frames.recorded import counted, groups
from labkit.analysis.frames.rows import each
from labkit.analysis.report.tables import original_differences
from labkit.analysis.statistics.bottleneck import UNKNOWN, WORDS, bottleneck
from labkit.analysis.statistics.intervals import FEWEST
from labkit.analysis.words import arm_in_prose, capital
from labkit.results.checkers import offered
from labkit.results.schema import DROPPED
from labkit.results.schema.answer import Answer, Next, Row
from labkit.results.schema.events import RoundsEnded
from labkit.results.store import Run

_KNOWN_BY = {
    "offered": "All of it was answered.",
    "pool": "More of them raised throughput.",
    "users": "Half as many got more answers.",
    "client": "One more raised throughput.",
    "servers": "A higher one raised throughput.",
    "host": "It was used up, and nothing else that was tried helped.",
}


def if_answered(answer: Callable[[Run], Answer]) -> Callable[[Run], Answer]:
    """For an experiment's `answer`: no verdict where a node was down or an arm failed its requests. Those have no
    latency, and cost the servers nothing, so such an arm can look better as well as worse."""

    @functools.wraps(answer)
    def checked(run: Run) -> Answer:
        found = answer(run)
        rows = tuple(row.changed(change=None, low=None, high=None) for row in found.rows)
        no_verdict = found.changed(says="Cannot tell.", rows=rows, next=(), notes=())
        for _, arm, blocks in groups(run):
            sent = sum(block.requests - block.errors[DROPPED] for block in blocks)
            failed = sent - sum(block.right for block in blocks)
            if failed > offered.ERROR_LIMIT * sent or (not sent and offered.failing([each.facts for each in blocks])):
                how_many = f"{failed:,} of {sent:,} requests" if sent else "Requests"
                adds = f"{how_many} to {arm_in_prose(arm)} failed."
                return no_verdict.changed(adds=adds, short="requests failed")
        if outages.outages(run):
            return no_verdict.changed(says="The result is inconclusive.", adds="", short="inconclusive")
        return found

    return checked


def setup(run: Run) -> str:
    """`1,000 users`, `200 requests/s`; empty where the load was not the same all the time."""
    asked = {
        count(round(block.vus), "user") if block.vus else f"{digits.figure(block.offered_per_s)} requests/s"
        for block in counted(run)
    }
    return asked.pop() if len(asked) == 1 else ""


def how_sure(rows: Sequence[Row], section: str) -> Next:
    """How many rounds there were, and how small a difference they can show."""
    n = min((len(row.rounds) for row in rows), default=0)
    widths = [(row.high - row.low) / 2 for row in rows if row.low is not None and row.high is not None]
    shows = f"The change is known to about ± {digits.points(max(widths))} %." if widths else ""
    said = f"{count(n, 'round')} of each side, in turn. {shows or f'A range takes {FEWEST} that differ.'}"
    if any(row.interleaved for row in rows):
        said = f"The arms alternated in short turns, so the machine's drift cancels out. {shows}".strip()
    return Next(question="How sure is this?", answer=said if n else changes.no_range(n), section=section)


def ended(run: Run) -> list[str]:
    """Why rounds that could end early ended, and what that did to the ranges; nothing for other runs."""
    said = []
    for event in run.events_of(RoundsEnded):
        within = run.parameter("within_percent", float)
        why = {
            "within_percent": f"the change was known to ± {within:g} %",
            "time_limit_s": "time was up",
            "rounds": "no more were allowed",
        }
        said.append(f"Measuring ended after {count(event.rounds, 'round')}: {why[event.why]}.")
    if (factor := changes.widening(run)) > 1:
        said.append(f"Ranges of changes are {factor:g} times as wide, as rounds that agree by chance end a run sooner.")
    return [" ".join(said)] if said else []


def turns_skipped(run: Run) -> list[str]:
    """Explain why workloads were compared in rounds although turns were asked for."""
    workloads = {block.workload for block in counted(run)}
    skipped = (result for result in run.record.interleaved if result.skipped and result.workload in workloads)
    return [f"{result.workload} was compared in rounds, not in turns: {result.skipped}." for result in skipped]


def limit(run: Run, arm: str, question: str, section: str = "What was the bottleneck?") -> Next:
    """What limited the throughput of an arm, as far as changing one thing has shown it; else what was seen."""
    found = bottleneck(run)
    limits = dict(found.loc[found["arm"] == arm, ["workload", "limit"]].itertuples(index=False, name=None))
    kinds = set(limits.values())
    if len(kinds) > 1:
        said = capital("; ".join(f"for {workload}: {WORDS[kind]}" for workload, kind in limits.items()) + ".")
    elif kinds - {UNKNOWN}:
        said = f"The limit was {WORDS[kind := kinds.pop()]}. {_KNOWN_BY[kind]}"
    else:
        blocks = [block for block in counted(run) if block.arm == arm]
        account, is_healthy = account_of(run, blocks), not (outages.outages(run) or offered.failing(blocks))
        said = "This run does not show the limit."
        if is_healthy and account is not None and account.servers and account.used_up:
            said = f"Probably CPU: the machine's {count(account.cores, 'core was', 'cores were')} full."
    return Next(question=question, answer=said, section=section)


def originally(run: Run) -> str:
    """What replicas did to the throughput of this run's workloads in the original report; empty if it had none."""
    seen = original_differences(run).query("metric == 'requests_per_s'").dropna()
    seen = seen[seen["workload"].isin(frames.headline(run)["workload"])]
    return " and ".join(f"{digits.change(row.relative)} for {row.workload}" for row in each(seen))


def rates(rows: Sequence[Row]) -> Chart | None:
    """Requests per second of rows that are compared with nothing."""
    bars = [Bar(row.label, row.value) for row in rows if row.measure == "requests/s"]
    return Bars("Requests per second", bars) if bars else None
