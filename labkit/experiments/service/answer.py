"""The answer of service: what replicas change behind an HTTP service, and where the time of a request goes."""

from __future__ import annotations

from typing import Any

from labkit._internal.names import direct, several
from labkit._internal.units import count
from labkit.analysis.answers import changes, digits, doubts, loads
from labkit.analysis.charts import Bar, Bars, Below, Changes, Chart, Part, Tone
from labkit.analysis.frames import service
from labkit.analysis.frames.host_cpu import shared
from labkit.analysis.frames.rows import each
from labkit.analysis.words import arm_words, capital
from labkit.experiments.service import attribution, mutex, pool_size
from labkit.experiments.service.findings import PRIMARY, REPLICAS, its_processes, through
from labkit.results.schema.answer import Answer, Doubt, Next
from labkit.results.store import Run

_RATE = "requests_per_s"
_SIDES = (arm_words(PRIMARY), arm_words(REPLICAS))
_IDLE = 0.2
"""If less than this share of the connections is idle, there may be too few."""
_PARTS: dict[service.Part, tuple[str, Tone]] = {
    "way_in": ("on its way to the service", "grey"),
    "handler": ("in the HTTP framework", "purple"),
    "pool": ("waiting for a connection", "yellow"),
    "query": ("in the query", "blue"),
    "way_out": ("on its way back", "sky"),
}


@loads.if_answered
def answer(run: Run) -> Answer:
    """Of one process of the service; its last rows are those of several."""
    rates = changes.of_arms(run, REPLICAS, PRIMARY, _RATE)
    gain = changes.gain(rates, "requests")
    behind_several = [
        row.model_copy(update={"remark": its_processes(run)})
        for row in changes.of_arms(run, several(REPLICAS), several(PRIMARY), _RATE)
    ]
    is_ranged = bool(rates) and all(row.low is not None for row in rates)
    # Where loads differ, the second sentence is needed for the other load.
    time = _time(run) if is_ranged and gain.shown not in ("some gain", "some loss") else ""
    return Answer(
        question="Do replicas answer more requests behind an HTTP service?",
        says=f"{capital(gain.short)}." if time and gain.shown in ("no gain", "nothing") else gain.says,
        adds=time or gain.adds,
        short=f"replicas behind a service: {gain.short}",
        setup=loads.setup(run),
        rows=(*rates, *behind_several, *changes.of_arms(run, REPLICAS, PRIMARY, "p99_ms")),
        sides=_SIDES,
        doubts=(*_not_added_up(run), *doubts.of_the_load(run)),
        next=(_limit(run), *_waits(run), connections(run)),
        notes=(*loads.turns_skipped(run), *_original(run), *mutex.note(run)),
    )


def picture(run: Run) -> Chart | None:
    """What replicas changed, and the mean latency in its parts where these are known."""
    rates, time = changes.of_arms(run, REPLICAS, PRIMARY, _RATE), time_bars(run)
    changed: list[Chart] = [Changes(rates, _SIDES)] if rates else []
    return Below([*changed, time]) if time else next(iter(changed), None)


def time_bars(run: Run) -> Bars | None:
    """The mean latency of each load and arm in its parts; None where these are not known."""
    parts = attribution.shares(run)
    if parts.empty or _not_added_up(run):
        return None
    bars = [
        Bar(
            f"{workload}, {arm_words(str(arm))}",
            float(rows["ms"].sum()),
            digits.duration(rows["ms"].sum()),
            parts=[_part(row) for row in each(rows)],
        )
        for (workload, arm), rows in parts.groupby(["workload", "arm"], sort=False)
    ]
    return Bars("Where the time of a request goes", bars, hint="mean latency")


def _part(row: Any) -> Part:
    words, tone = _PARTS[row.part]
    return Part(words, row.ms, f"{digits.duration(row.ms)}, {digits.percent(row.share)}", tone)


def _time(run: Run) -> str:
    """The largest part, from its least to its largest share over loads and arms; empty where that is not known."""
    parts = attribution.shares(run)
    if parts.empty or _not_added_up(run):
        return ""
    largest: Any = parts.groupby("part")["share"].mean().idxmax()
    shares = parts.loc[parts["part"] == largest, "share"]
    span = digits.span(shares.tolist(), digits.percent)
    return f"A request spends {span.replace(' % to', ' to')} of its time {_PARTS[largest][0]}."


def _not_added_up(run: Run) -> list[Doubt]:
    found = attribution.shares(run)
    return [
        Doubt(
            phrase=f"Where the time goes is unknown: its parts make {digits.percent(row.added_up)} of the latency",
            tag="parts unknown",
        )
        for row in each(found[(found["added_up"] - 1).abs() > attribution.ADDS_UP].head(1))
    ]


def _limit(run: Run) -> Next:
    """One process was the limit if several answer more. That the nodes answer more without it does not show that: they
    then have its CPU too."""
    wider = changes.of_arms(run, several(PRIMARY), PRIMARY, _RATE)
    gain = changes.gain(wider, "requests")
    if shared(run):
        said = "Unknown: other programs used the machine."
    elif not wider:
        said = f"Unknown: several processes were not tried. {_directly(run)}"
    elif gain.shown in ("gain", "some gain"):
        word = "Yes" if gain.shown == "gain" else "In part"
        said = f"{word}: {its_processes(run)} answer {gain.short}. {_directly(run)}"
    else:
        said = f"Not shown. With {its_processes(run)}: {gain.short}. {_directly(run)}"
    return Next(question="Is one process the limit?", answer=said.strip(), section="Is one process the limit?")


def _directly(run: Run) -> str:
    rows = changes.of_arms(run, direct(REPLICAS), REPLICAS, _RATE)
    if not rows or any(row.shows != "better" for row in rows):
        return ""
    times = digits.span((1 + (row.change or 0.0) for row in rows), digits.rough)
    return f"Without the service, the replicas answer {times} times as many."


def _waits(run: Run) -> list[Next]:
    """That requests wait for a connection beside idle ones, where it is so: a reader would add some."""
    parts, there = attribution.shares(run), through(service.pools(run)).dropna(subset=["busy", "size"])
    if parts.empty or there.empty or _not_added_up(run):
        return []
    longest = parts.loc[parts.groupby(["workload", "arm"])["share"].idxmax(), "part"]
    idle = 1 - float(there["busy"].sum() / there["size"].sum())
    if idle < _IDLE or not (longest == "pool").all():
        return []
    said = f"{digits.percent(idle)} of the connections are idle: the service is probably too busy to hand them out."
    return [Next(question="Why do requests wait?", answer=said, section="Where does the time go?")]


def connections(run: Run) -> Next:
    """How many connections per node are enough, as far as the sweep shows it."""
    question, per_s = "How many connections are enough?", pool_size.rates(run)
    if len(per_s.columns) < 2:
        return Next(question=question, answer="This run did not try that.", command="labkit run service")
    found = pool_size.enough(per_s)
    most = found.tried[-1]
    if found.possible == most:
        said = f"At least {most} per node: fewer give less, and more were not tried."
    elif found.shown is None:
        said = f"Not shown by {count(len(per_s), 'round')}: {found.possible} per node may do, or it may take more."
    else:
        worth = digits.percent(pool_size.WORTH)
        said = f"{found.shown} per node: no number up to {most} gives over {worth} more requests."
        more = changes.paired("", "requests/s", "more", per_s[found.shown], per_s[most])
        said += f" With {most} there are {changes.gain([more], 'requests').short}." if more.shows == "worse" else ""
        said += f" {found.possible} may do." if found.possible < found.shown else ""
    return Next(question=question, answer=said, section=question)


def _original(run: Run) -> list[str]:
    said = loads.originally(run)
    return [f"The original report saw {said}, in one run each."] if said else []
