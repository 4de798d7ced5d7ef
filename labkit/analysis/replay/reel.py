"""The frames of one failover: every sample where things happen, and few where nothing does."""

from __future__ import annotations

import bisect
from collections.abc import Sequence

import numpy as np

from labkit.analysis.animation import Frame, Reel, ServerView, Writers
from labkit.analysis.replay import story
from labkit.analysis.replay.facts import MS, SECOND, Takeover
from labkit.analysis.replay.lacking import Lacking
from labkit.analysis.replay.scene import Tableau

_EVENLY = 70
_STEP_NS = 50 * MS
_NEAR_NS = 200 * MS
_AROUND_NS = 5 * SECOND
_ROWS_OF_A_RATE = 40


def reel(of: Takeover, label: str, about: str = "") -> Reel:
    """It opens while there are two primaries, else just before the promotion, else when most was at risk."""
    scene = Tableau(Lacking(of))
    times = moments(scene)
    marks = tuple(mark for mark in story.happenings(scene, times[0]) if mark.time_s <= (times[-1] - times[0]) / 1e9)
    frames = []
    for before_ns, at_ns in zip([times[0], *times], times, strict=False):
        servers = scene.servers(at_ns)
        said, hint = story.told(scene, servers, at_ns)
        frames.append(
            Frame(
                (at_ns - times[0]) / 1e9,
                said,
                hint,
                servers,
                _writers(scene, servers, before_ns, at_ns),
                at_risk=_at_risk(servers, of.new),
                marks=marks,
                noun="row",
            )
        )
    opens = max(frames[bisect.bisect_left(times, of.fault_ns) :], key=lambda frame: frame.at_risk or 0)
    for successor in scene.lacking.tenures[1:2]:
        opens = frames[max(0, bisect.bisect_left(times, successor.from_ns) - 1)]
    divided = [frame for frame in frames if any(each.alone for each in frame.servers if each.name != of.new)]
    return Reel(label, frames, (divided or [opens])[-1].time_s, f"{about} {story.how_known(scene)}".strip())


def moments(scene: Tableau) -> list[int]:
    """When something happened, and times at which the nodes were asked: between these less is known."""
    of, later = scene.of, scene.lacking.tenures[1:]
    turns = [of.fault_ns, *of.held_ns.values(), *(each.from_ns for each in later)]
    turns += [int(each.confirmed.done_ns[0]) for each in later if len(each.confirmed.done_ns)]
    turns += [int(rows.done_ns[-1]) for node, rows in of.confirmed.items() if node != of.new and len(rows.done_ns)]
    # What comes long after the writers have ended would leave little of the strip to the failover.
    latest_ns = of.to_ns + (of.to_ns - of.from_ns) // 2
    ends = [at_ns for at_ns in (of.healed_ns, scene.recovered_ns, of.back_ns) if at_ns < latest_ns]
    asked = sorted({sample.asked_ns for mine in of.samples.values() for sample in mine})
    first_ns = max(
        of.from_ns,
        min(turns) - _AROUND_NS,
        *(min(mine[0].asked_ns, of.from_ns + SECOND) for mine in of.samples.values()),
    )
    first_ns = min(max(first_ns, of.from_ns + 2 * _STEP_NS), of.fault_ns)  # when there is a rate
    last_ns = max(turns + ends) + _AROUND_NS if later or ends else of.to_ns
    last_ns = max(min(last_ns, max(of.to_ns, *ends, first_ns)), *turns)
    asked = [at_ns for at_ns in asked or range(first_ns, last_ns + 1, _STEP_NS) if first_ns <= at_ns <= last_ns]
    evenly = np.searchsorted(asked, np.linspace(first_ns, last_ns, _EVENLY))
    chosen = {asked[min(place, len(asked) - 1)] for place in evenly.tolist() if asked}
    for turn_ns in turns:
        chosen.update(asked[bisect.bisect(asked, turn_ns - _NEAR_NS) : bisect.bisect(asked, turn_ns + _NEAR_NS)])
    events = {*turns, *ends, *(at_ns for at_ns, _ in of.steps), *(each.from_ns - MS for each in later)}
    events |= {of.follow_ns, of.to_ns, last_ns} if not of.samples else set()
    # A frame's time is kept in milliseconds. Of two in the same one, the later says more.
    every = sorted(at_ns for at_ns in chosen | events if first_ns <= at_ns <= last_ns)
    kept = [every[-1]]
    for at_ns in reversed(every):
        if kept[-1] - at_ns >= MS:
            kept.append(at_ns)
    return kept[::-1]


def _writers(scene: Tableau, servers: Sequence[ServerView], before_ns: int, at_ns: int) -> Writers:
    """The rate is that since the frame before; of a slow load over a longer time, or it would be mostly chance."""
    of, per_s, to = scene.of, 0.0, []
    for server in servers:
        rows = of.confirmed.get(server.name)
        if rows is None or server.role != "primary" or server.state != "up" or server.cut_off or at_ns > of.to_ns:
            continue
        if not (done := rows.by(at_ns)):
            continue
        enough_ns = max(int(rows.done_ns[max(0, done - _ROWS_OF_A_RATE)]), at_ns - SECOND)
        since_ns = min(before_ns, at_ns - _STEP_NS, enough_ns)
        since_ns = min(max(since_ns, int(rows.done_ns[0])), at_ns - _STEP_NS)
        usual_ns = (int(rows.done_ns[done - 1]) - since_ns) / max(1, done - rows.by(since_ns))
        if at_ns - rows.done_ns[done - 1] <= max(2 * _STEP_NS, 20 * usual_ns):
            per_s += (done - rows.by(since_ns)) / (at_ns - since_ns) * SECOND
            to.append(server.name)
    to = to or [scene.lacking.tenure(at_ns).node] * (at_ns <= of.to_ns)
    return Writers(scene.lacking.confirmed(at_ns), round(per_s), tuple(to))


def _at_risk(servers: Sequence[ServerView], stays: str | None) -> int:
    """What the best copy lacks for certain; beside two primaries, what only the one has that does not stay."""
    alone = [each.alone for each in servers if each.alone and each.name != stays]
    lacking = [each.lacks for each in servers if each.role == "replica" and each.lacks is not None]
    return min(alone or lacking, default=0)
