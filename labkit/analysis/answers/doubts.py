"""Warnings that make a run's result less trustworthy, such as shared CPU, noise or a saturated load generator."""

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

_MAX_PHRASE_CHARS = 140  # for a warning that quotes a server's error message
BY_HAND = "by hand"
"""The tag for a run stepped through by hand. It outranks shared CPU, because a person's pauses are the longer delay."""


def with_disturbance(run: Run, own: Sequence[Doubt]) -> list[Doubt]:
    """Add the warnings about a CPU quota and about other programs using the CPU to an Answer's own warnings.

    The warning about other programs comes first if they affected at least half of the measurements.
    """
    own = [*own, *_cpu_quota(run)]
    if (sharing := shared(run)) is None:
        return own
    blocks, total, mean = sharing
    culprit = "Other virtual machines" if (mean.stolen or 0) > (mean.others or 0) else "Other programs"
    when = "" if blocks == total else f" in {blocks} of {total} measurements"
    usage = f"{culprit} used {digits.percent(mean.taken / mean.cores)} of the CPU{when}"
    doubt = Doubt(phrase=f"{usage}: times and rates may be off", tag="shared CPU")
    comes_first = 2 * blocks >= total and all(warning.tag != BY_HAND for warning in own)
    return [doubt, *own] if comes_first else [*own, doubt]


def _cpu_quota(run: Run) -> list[Doubt]:
    if (host := run.record.host) is None or host.cores_given is None:
        return []
    phrase = f"The run was limited to {host.cores_given:g} of {host.cores} cores: times and rates reflect that quota"
    return [Doubt(phrase=phrase, tag="CPU quota")]


def unaccounted(run: Run) -> list[Doubt]:
    """Warn if other programs' CPU use was not measured, unless some block already shows that they used CPU."""
    phrase = "The run did not record whether other programs used the machine"
    return [Doubt(phrase=phrase, tag="")] if frames.unaccounted(run) and shared(run) is None else []


def noise(run: Run) -> list[Doubt]:
    """Warn if the machine's speed varied between rounds."""
    if (speed := slowest(run)) >= STEADY:
        return []
    times = digits.figure(1 / speed, 2)
    return [Doubt(phrase=f"The machine's speed changed by a factor of {times} between rounds", tag="noisy")]


def no_range(rounds: int) -> Doubt:
    """Return the warning that this number of rounds gives no confidence interval."""
    return Doubt(phrase=changes.no_range(rounds).removesuffix("."), tag=count(rounds, "round"))


def confounded(run: Run) -> list[Doubt]:
    """Warn about the first comparison whose arms differ in more than one factor."""
    return [
        Doubt(
            phrase=f"The arms differ in {' and in '.join(what.thing for what in pair.differs)}: the cause is unknown",
            tag=f"{len(pair.differs)} things differ",
        )
        for pair in compare.comparisons(run)
        if len(pair.differs) > 1
    ][:1]


def of_the_load(run: Run) -> list[Doubt]:
    """Warn about a growing request queue, a violation of Little's law, errors and a saturated load generator."""
    warnings = [
        Doubt(
            phrase=f"Requests piled up on {arm_in_prose(row.arm)}, at {digits.figure(row.ended_per_s)} of "
            f"{digits.figure(row.offered_per_s)} a second: latency grows with the run's length",
            tag="overloaded",
        )
        for row in each(frames.piled_up(run))
    ]
    warnings += [
        Doubt(
            phrase=f"Little's law is off by {digits.change(row.deviation_percent / 100)} for {row.workload} on "
            f"{arm_in_prose(row.arm)}: rounds may be too short",
            tag="short rounds",
        )
        for row in each(frames.littles_law(run))
        if not row.ok and digits.known(row.deviation_percent) is not None
    ][:1]
    return warnings + few_errors(run) + generator_busy(run)


def few_errors(run: Run) -> list[Doubt]:
    """Warn if some requests failed, but too few to make the run invalid."""
    loads = [load for load in each(frames.headline(run)) if load.errors > 0]
    if not loads or any(load.errors > ERROR_LIMIT * load.requests for load in loads):
        return []
    failed = f"{sum(load.errors for load in loads):,} of {frames.headline(run)['requests'].sum():,} requests failed"
    return [Doubt(phrase=cut(f"{failed}{first_error(counted(run))}", _MAX_PHRASE_CHARS), tag="errors")]


def generator_busy(run: Run) -> list[Doubt]:
    """Warn if the load generator's CPU was nearly saturated. This does not prove that it was the bottleneck."""
    phrase = "The load generator's core was nearly full and may be the bottleneck: raise `processes` to check"
    return [Doubt(phrase=phrase, tag="busy generator")] if single_blocks.generator_busy(run) else []


def unflushed_commits(run: Run) -> list[Doubt]:
    """Warn if labkit's servers ran on macOS with a `wal_sync_method` other than `fsync_writethrough`."""
    record = run.record
    if record.host is None or not record.host.os.startswith("Darwin") or record.provider == "attach":
        return []
    if {node.settings.get("wal_sync_method") for node in record.nodes if node.settings} == {"fsync_writethrough"}:
        return []
    cause = "Commit times on macOS exclude flushing the drive's cache: wal_sync_method was not fsync_writethrough"
    if record.provider == "docker":
        cause = "Commit times on macOS may exclude flushing the drive's cache: Docker's virtual machine decides that"
    return [Doubt(phrase=cause, tag="no cache flush")]
