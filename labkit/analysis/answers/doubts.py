"""What casts doubt on runs of any kind, each in one phrase."""

from __future__ import annotations

from collections.abc import Sequence

from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.answers import changes, digits
from labkit.analysis.answers.lines import cut
from labkit.analysis.frames import single_blocks
from labkit.analysis.frames.diagnosis import ERROR_LIMIT, first_error
from labkit.analysis.frames.host_cpu import STEADY, shared, slowest
from labkit.analysis.frames.recorded import counted
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics import compare
from labkit.analysis.words import arm_in_prose
from labkit.results.schema.answer import Doubt
from labkit.results.store import Run

_LONGEST = 140  # characters of a phrase that quotes a server
BY_HAND = "by hand"
"""The tag of a doubt that outweighs other programs: a reader's pauses are longer than any delay that they cause."""


def with_disturbance(run: Run, own: Sequence[Doubt]) -> list[Doubt]:
    """An answer's own doubts, and that others took CPU: first if they did in half of the measurements or more."""
    own = [*own, *_quota(run)]
    if (found := shared(run)) is None:
        return own
    blocks, every, mean = found
    who = "Other virtual machines" if (mean.stolen or 0) > (mean.others or 0) else "Other programs"
    when = "" if blocks == every else f" in {blocks} of {every} measurements"
    used = f"{who} used {digits.percent(mean.taken / mean.cores)} of the CPU{when}"
    doubt = Doubt(phrase=f"{used}: times and rates may be off", tag="shared CPU")
    first = 2 * blocks >= every and all(mine.tag != BY_HAND for mine in own)
    return [doubt, *own] if first else [*own, doubt]


def _quota(run: Run) -> list[Doubt]:
    if (host := run.record.host) is None or host.cores_given is None:
        return []
    phrase = f"The run was given {host.cores_given:g} of {host.cores} cores: times and rates are those of that share"
    return [Doubt(phrase=phrase, tag="CPU quota")]


def unaccounted(run: Run) -> list[Doubt]:
    """That it is not known whether other programs took CPU; empty if they did in some block."""
    phrase = "The run does not say whether other programs used the machine"
    return [Doubt(phrase=phrase, tag="")] if frames.unaccounted(run) and shared(run) is None else []


def noise(run: Run) -> list[Doubt]:
    """That the machine was not equally fast in all rounds."""
    if (speed := slowest(run)) >= STEADY:
        return []
    times = digits.figure(1 / speed, 2)
    return [Doubt(phrase=f"The machine's speed changed by a factor of {times} between rounds", tag="noisy")]


def no_range(rounds: int) -> Doubt:
    """That so many rounds give no range."""
    return Doubt(phrase=changes.no_range(rounds).removesuffix("."), tag=count(rounds, "round"))


def confounded(run: Run) -> list[Doubt]:
    """Comparisons in which several things differ."""
    return [
        Doubt(
            phrase=f"The sides differ in {' and in '.join(what.thing for what in pair.differs)}: the cause is unknown",
            tag=f"{len(pair.differs)} things differ",
        )
        for pair in compare.comparisons(run)
        if len(pair.differs) > 1
    ][:1]


def of_the_load(run: Run) -> list[Doubt]:
    """Where a load measured something else than the servers: its own queue, its own CPU, or wrongly."""
    found = [
        Doubt(
            phrase=f"Requests piled up on {arm_in_prose(row.arm)}, at {digits.figure(row.ended_per_s)} of "
            f"{digits.figure(row.offered_per_s)} a second: latency grows with the run's length",
            tag="overloaded",
        )
        for row in each(frames.piled_up(run))
    ]
    found += [
        Doubt(
            phrase=f"Little's law is off by {digits.change(row.deviation_percent / 100)} for {row.workload} on "
            f"{arm_in_prose(row.arm)}: rounds may be too short",
            tag="short rounds",
        )
        for row in each(frames.littles_law(run))
        if not row.ok and digits.known(row.deviation_percent) is not None
    ][:1]
    return found + few_errors(run) + generator_busy(run)


def few_errors(run: Run) -> list[Doubt]:
    """That some requests failed, though too few to make the run worthless."""
    loads = [load for load in each(frames.headline(run)) if load.errors > 0]
    if not loads or any(load.errors > ERROR_LIMIT * load.requests for load in loads):
        return []
    failed = f"{sum(load.errors for load in loads):,} of {frames.headline(run)['requests'].sum():,} requests failed"
    return [Doubt(phrase=cut(f"{failed}{first_error(counted(run))}", _LONGEST), tag="errors")]


def generator_busy(run: Run) -> list[Doubt]:
    """That the load generator had hardly any time left, which is no proof that it was the limit."""
    phrase = "The load generator's core was nearly full, so it may be the limit: raise `processes` to see"
    return [Doubt(phrase=phrase, tag="busy generator")] if single_blocks.generator_busy(run) else []
