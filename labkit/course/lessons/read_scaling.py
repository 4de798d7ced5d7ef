"""Lesson 01: replicas on the primary's machine add no CPU."""

from __future__ import annotations

import math

from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.answers import changes, digits
from labkit.analysis.charts import Bar, Bars, Below, Chart
from labkit.analysis.frames.host_cpu import account_of
from labkit.analysis.frames.recorded import counted
from labkit.course.runtime.declared import Lesson, Question, Told
from labkit.results.schema.answer import Row
from labkit.results.store import Run

_WAITING, _WORKING = "waiting for a connection", "being answered"


def _throughput_changes(run: Run) -> list[Row]:
    """Return the throughput comparisons. Raises LookupError if there are none, as at a fixed request rate."""
    rows = [] if frames.is_open(run) else changes.of_arms(run, REPLICAS, PRIMARY_ONLY, "requests_per_s")
    if not rows:
        raise LookupError(REPLICAS)
    return rows


def _speedup(run: Run) -> Told:
    row = _throughput_changes(run)[0]
    if row.change is None or row.low is None or row.high is None:
        return Told(None, changes.no_range(len(row.rounds)))
    between = f"between {digits.figure(1 + row.low, 3, math.floor)} and {digits.figure(1 + row.high, 3, math.ceil)}"
    if changes.gain([row]).shown == "nothing":
        return Told(None, f"The measurements vary too much: the replicas served anywhere {between} times as much.")
    rates = f"The primary alone served {digits.figure(row.before)} reads a second"
    rates += "" if row.interleaved else f", the replicas {digits.figure(row.value)}"
    return Told(1 + row.change, f"{rates}. The true factor is probably {between}.")


def _largest_latency_part(run: Run) -> Told:
    share = float(frames.utilisation(run).set_index("arm").loc[[PRIMARY_ONLY], "wait_share"].iloc[0])
    if math.isnan(share):
        return Told(None, "The wait for a connection was not recorded.")
    users, connections = (int(run.parameters[name] or 0) for name in ("vus", "connections"))
    spent = f"With the primary alone, {digits.percent(share)} of a read's time was spent in the queue."
    sharing = f" {count(users, 'user')} share {count(connections, 'connection')}, and each carries one read at a time."
    return Told(_WORKING if share < 0.5 else _WAITING, spent + sharing * (users > connections))


def _idle_cpu(run: Run) -> Told:
    account = account_of(run, [block for block in counted(run) if block.arm == PRIMARY_ONLY])
    if account is None or not account.servers:
        return Told(None, "The run did not record the servers' CPU use.")
    idle, cores = account.idle / account.cores, count(account.cores, "core")
    used = f"Of {cores}, the servers used {digits.rough(sum(account.servers.values()))}"
    used += f" and the load generator {digits.rough(account.generator)}."
    if account.disturbed:
        used += f" Other programs took {digits.rough(account.taken)}."
    if account.used_up:
        return Told(100 * idle, f"{used} A replica on this machine adds no cores: it has to share these.")
    return Told(100 * idle, f"{used} The primary was free to take what was left, so a replica here has no CPU to add.")


def picture(run: Run, *, promise: bool = True) -> Chart:
    """Chart the replicas' throughput against the primary's. With `promise`, add a bar for linear scaling."""
    rows, replicas = _throughput_changes(run), sum(node.role != "primary" for node in run.record.nodes)
    most = max(replicas if promise else 1, *(1 + (row.high or row.change or 0.0) for row in rows))
    return Below([_build_bars(row, replicas, most, promise) for row in rows])


def _build_bars(row: Row, replicas: int, most: float, promise: bool) -> Bars:
    times, low, high = (None if share is None else 1 + share for share in (row.change, row.low, row.high))
    text = "no CI" if times is None else f"{digits.figure(times)} ×"
    bars = [
        Bar("the primary alone", 1.0, "1 ×", f"{digits.figure(row.before)}/s", tone="blue"),
        Bar(count(replicas, "replica"), times, text, changes.rate_beside_ratio(row), low, high, "red"),
    ]
    if promise:
        bars.append(Bar("what was promised", float(replicas), f"{replicas} ×", tone="grey"))
    return Bars("Reads per second", bars, hint=row.label, most=most)


LESSON = Lesson(
    experiment="read-scaling",
    shown={
        "vus": "users; each sends its next request as soon as it has a response",
        "connections": "database connections that the users share",
        "replicas": "number of replicas",
    },
    questions=(
        Question("How many times as many reads will the replicas serve as the primary alone?", _speedup, unit="times"),
        Question("What will a read spend most of its time on?", _largest_latency_part, choices=(_WAITING, _WORKING)),
        Question(
            "While the primary serves reads alone, how much of this machine's CPU will be idle?", _idle_cpu, unit="%"
        ),
    ),
    quick_s=35,
    quick={
        "users": 20_000,
        "workloads": "get-user",
        "arms": f"{PRIMARY_ONLY},{REPLICAS}",
        "vus": 200,
        "connections": 16,
        "duration_s": 8,
        "rounds": 1,
        "comparison": "turns",
        "warmup_s": 0.2,
        "repeat_disturbed": 0,
        "interventions_s": 0,
    },
    picture=picture,
    sample="bda1f1",
)
