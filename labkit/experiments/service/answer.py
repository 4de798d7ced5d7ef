"""The summary of a service run: the effect of replicas behind an HTTP service, and the breakdown of latency."""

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
_ARM_LABELS = (arm_words(PRIMARY), arm_words(REPLICAS))
_MIN_IDLE_SHARE = 0.2
"""If less than this share of the connections is idle, the pool may be too small."""
_PART_STYLES: dict[service.Part, tuple[str, Tone]] = {
    "way_in": ("on its way to the service", "grey"),
    "handler": ("in the HTTP framework", "purple"),
    "pool": ("waiting for a connection", "yellow"),
    "query": ("in the query", "blue"),
    "way_out": ("on its way back", "sky"),
}


@loads.if_answered
def answer(run: Run) -> Answer:
    """Summarise the single-process service. Further rows show the multi-process service."""
    rates = changes.of_arms(run, REPLICAS, PRIMARY, _RATE)
    gain = changes.gain(rates, "requests")
    multi_process = [
        row.model_copy(update={"remark": its_processes(run)})
        for row in changes.of_arms(run, several(REPLICAS), several(PRIMARY), _RATE)
    ]
    has_intervals = bool(rates) and all(row.low is not None for row in rates)
    # If the workloads' results differ, the second sentence must describe the other workload instead.
    breakdown = _describe_largest_part(run) if has_intervals and gain.shown not in ("some gain", "some loss") else ""
    return Answer(
        question="Do replicas serve more requests behind an HTTP service?",
        says=f"{capital(gain.short)}." if breakdown and gain.shown in ("no gain", "nothing") else gain.says,
        adds=breakdown or gain.adds,
        short=f"replicas behind a service: {gain.short}",
        setup=loads.setup(run),
        rows=(*rates, *multi_process, *changes.of_arms(run, REPLICAS, PRIMARY, "p99_ms")),
        sides=_ARM_LABELS,
        doubts=(*_breakdown_warnings(run), *doubts.of_the_load(run)),
        next=(_bottleneck_follow_up(run), *_pool_wait_follow_up(run), connections(run)),
        notes=(*loads.turns_skipped(run), *_original_report_notes(run), *mutex.note(run)),
    )


def picture(run: Run) -> Chart | None:
    """Chart the effect of replicas on throughput, and the latency breakdown if it is known."""
    rates, breakdown = changes.of_arms(run, REPLICAS, PRIMARY, _RATE), time_bars(run)
    changed: list[Chart] = [Changes(rates, _ARM_LABELS)] if rates else []
    return Below([*changed, breakdown]) if breakdown else next(iter(changed), None)


def time_bars(run: Run) -> Bars | None:
    """Chart the mean latency of each workload and arm as stacked bars. Return None if the breakdown is unknown."""
    parts = attribution.shares(run)
    if parts.empty or _breakdown_warnings(run):
        return None
    bars = [
        Bar(
            f"{workload}, {arm_words(str(arm))}",
            float(rows["ms"].sum()),
            digits.duration(rows["ms"].sum()),
            parts=[_bar_segment(row) for row in each(rows)],
        )
        for (workload, arm), rows in parts.groupby(["workload", "arm"], sort=False)
    ]
    return Bars("Where the time of a request goes", bars, hint="mean latency")


def _bar_segment(row: Any) -> Part:
    words, tone = _PART_STYLES[row.part]
    return Part(words, row.ms, f"{digits.duration(row.ms)}, {digits.percent(row.share)}", tone)


def _describe_largest_part(run: Run) -> str:
    """Describe the largest part of the latency and its share across workloads and arms. Return "" if unknown."""
    parts = attribution.shares(run)
    if parts.empty or _breakdown_warnings(run):
        return ""
    largest: Any = parts.groupby("part")["share"].mean().idxmax()
    shares = parts.loc[parts["part"] == largest, "share"]
    span = digits.span(shares.tolist(), digits.percent)
    return f"A request spends {span.replace(' % to', ' to')} of its time {_PART_STYLES[largest][0]}."


def _breakdown_warnings(run: Run) -> list[Doubt]:
    parts = attribution.shares(run)
    return [
        Doubt(
            phrase=f"Where the time goes is unknown: its parts make {digits.percent(row.added_up)} of the latency",
            tag="parts unknown",
        )
        for row in each(parts[(parts["added_up"] - 1).abs() > attribution.ADDS_UP].head(1))
    ]


def _bottleneck_follow_up(run: Run) -> Next:
    """Report whether the single service process was the bottleneck, which it was if several processes serve more.

    Higher throughput without the service would not prove this, because the nodes then also get the service's CPU.
    """
    multi_process = changes.of_arms(run, several(PRIMARY), PRIMARY, _RATE)
    gain = changes.gain(multi_process, "requests")
    if shared(run):
        text = "Unknown: other programs used the machine."
    elif not multi_process:
        text = f"Unknown: several processes were not tried. {_describe_direct_speedup(run)}"
    elif gain.shown in ("gain", "some gain"):
        word = "Yes" if gain.shown == "gain" else "In part"
        text = f"{word}: {its_processes(run)} serve {gain.short}. {_describe_direct_speedup(run)}"
    else:
        text = f"No evidence. With {its_processes(run)}: {gain.short}. {_describe_direct_speedup(run)}"
    return Next(question="Is one process the limit?", answer=text.strip(), section="Is one process the limit?")


def _describe_direct_speedup(run: Run) -> str:
    rows = changes.of_arms(run, direct(REPLICAS), REPLICAS, _RATE)
    if not rows or any(row.shows != "better" for row in rows):
        return ""
    times = digits.span((1 + (row.change or 0.0) for row in rows), digits.rough)
    return f"Without the service, the replicas serve {times} times as many."


def _pool_wait_follow_up(run: Run) -> list[Next]:
    """Explain why requests wait while connections are idle, so that the reader does not enlarge the pool."""
    parts, pools = attribution.shares(run), through(service.pools(run)).dropna(subset=["busy", "size"])
    if parts.empty or pools.empty or _breakdown_warnings(run):
        return []
    longest = parts.loc[parts.groupby(["workload", "arm"])["share"].idxmax(), "part"]
    idle = 1 - float(pools["busy"].sum() / pools["size"].sum())
    if idle < _MIN_IDLE_SHARE or not (longest == "pool").all():
        return []
    text = f"{digits.percent(idle)} of the connections are idle: the service is probably too busy to hand them out."
    return [Next(question="Why do requests wait?", answer=text, section="Where does the time go?")]


def connections(run: Run) -> Next:
    """Report how many connections per node are enough, according to the pool size sweep."""
    question, per_s = "How many connections are enough?", pool_size.rates(run)
    if len(per_s.columns) < 2:
        return Next(question=question, answer="This run did not try that.", command="labkit run service")
    sizes = pool_size.enough(per_s)
    largest = sizes.tried[-1]
    if sizes.possible == largest:
        text = f"At least {largest} per node: fewer give less, and more were not tried."
    elif sizes.shown is None:
        text = (
            f"Inconclusive after {count(len(per_s), 'round')}: {sizes.possible} per node may do, or it may take more."
        )
    else:
        min_gain = digits.percent(pool_size.WORTH)
        text = f"{sizes.shown} per node: no number up to {largest} gives over {min_gain} more requests."
        more = changes.paired("", "requests/s", "more", per_s[sizes.shown], per_s[largest])
        text += f" With {largest} there are {changes.gain([more], 'requests').short}." if more.shows == "worse" else ""
        text += f" {sizes.possible} may do." if sizes.possible < sizes.shown else ""
    return Next(question=question, answer=text, section=question)


def _original_report_notes(run: Run) -> list[str]:
    text = loads.originally(run)
    return [f"The original report saw {text}, in one run each."] if text else []
