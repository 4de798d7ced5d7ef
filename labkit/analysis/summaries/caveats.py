"""Warnings that make a run's result less trustworthy, such as shared CPU or a saturated load generator."""

import math
from collections.abc import Sequence

from labkit._internal.names import INSERT
from labkit._internal.number_formatting import (
    finite_or_none,
    format_duration,
    format_number,
    format_quantity,
)
from labkit.analysis import frames
from labkit.analysis.formatting import format_arm_with_article
from labkit.analysis.frames import block_stats
from labkit.analysis.frames.host_cpu import describe_disturbed_turns, describe_external_cpu, summarize_cpu_interference
from labkit.analysis.frames.measured_blocks import (
    group_blocks_by_workload_and_arm,
    list_result_blocks,
    read_measured_blocks,
)
from labkit.analysis.frames.observed_facts import list_run_facts
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.frames.saturation_rules import has_busy_generator, has_slow_write_log
from labkit.analysis.frames.utilisation_and_validity import describe_most_common_error
from labkit.analysis.metric_definitions import CONTAINER_PROVIDERS
from labkit.analysis.statistics import compare
from labkit.analysis.summaries import paired_changes
from labkit.analysis.summaries.line_wrapping import truncate
from labkit.results.checkers import server_settings
from labkit.results.checkers.offered_load import MAX_ERROR_SHARE
from labkit.results.schema.answer import NO_FSYNC_TAG, PAUSED_REPLAY_TAG, Answer, Caveat
from labkit.results.store import Run

_MAX_PHRASE_CHARS = 140  # length limit for a warning that quotes a server's error message
SHARED_CPU_TAG = "shared CPU"
_LITTLES_LAW_TAG, _TOO_SHORT_TAG = "short rounds", "too short"
SHORT_LOAD_TAGS = (_LITTLES_LAW_TAG, _TOO_SHORT_TAG)
_UNSTEADY_LOAD = (
    "The load{names} was probably too short for a steady state: measure for longer, or use fewer virtual users"
)
_SLOW_WRITE_LOG = (
    "labkit's write log slowed the load, because the data folder is slow: put the clone on a local disk (on Windows, "
    "in WSL2's home folder), or set `LABKIT_DATA=~/labkit-data` (for the lab's container, in its `environment` in "
    "docker-compose.yaml)"
)
LOG_WARNING_TAG = "see the log"
MANUAL_RUN_TAG = "by hand"
"""The tag of the warning that a person stepped through the run manually.

This warning is listed before the one about shared CPU, because a person's pauses distort the timings more than other
programs do.
"""


def prepend_observed_facts(run: Run, answer: Answer) -> Answer:
    """Return a run's summary with its observed facts, such as a container's exit, as the first warnings."""
    facts = [Caveat(phrase=fact.phrase, tag=fact.tag) for fact in list_run_facts(run)]
    return answer.model_copy(update={"doubts": (*facts, *answer.doubts)})


def add_cpu_warnings(run: Run, warnings: Sequence[Caveat]) -> list[Caveat]:
    """Return `warnings`, extended with warnings about a CPU quota and about other programs that used the CPU.

    The warning about other programs comes first if they affected at least half of the measurements, unless the run
    was manual or its log has a warning, such as failed k6 checks. It also comes first if they disturbed separate turns.
    """
    warnings = [*warnings, *_warn_about_cpu_quota(run)]
    in_turns = describe_disturbed_turns(run, run.blocks)
    if (interference := summarize_cpu_interference(run)) is None:
        return [Caveat(phrase=in_turns, tag=SHARED_CPU_TAG), *warnings] if in_turns else warnings
    blocks, total, mean = interference
    when = "" if blocks == total else f" in {blocks} of {total} measurements"
    usage = f"{describe_external_cpu(mean)}{when}"
    if in_turns:
        phrase = f"{usage}: times and rates may be off in each comparison"
        return [Caveat(phrase=phrase, tag=SHARED_CPU_TAG), *warnings]
    cpu_warning = Caveat(phrase=f"{usage}: times and rates may be off", tag=SHARED_CPU_TAG)
    comes_first = 2 * blocks >= total and all(
        warning.tag not in (MANUAL_RUN_TAG, LOG_WARNING_TAG) for warning in warnings
    )
    return [cpu_warning, *warnings] if comes_first else [*warnings, cpu_warning]


def _warn_about_cpu_quota(run: Run) -> list[Caveat]:
    if (host := run.record.host) is None or host.cores_given is None:
        return []
    phrase = f"The run was limited to {host.cores_given:g} of {host.cores} cores: times and rates reflect that quota"
    return [Caveat(phrase=phrase, tag="CPU quota")]


def warn_about_unknown_cpu_use(run: Run) -> list[Caveat]:
    """Warn if other programs' CPU use is unknown for some blocks, unless other blocks show that they took CPU."""
    phrase = "The run did not record whether other programs used the machine"
    is_unknown = frames.unaccounted(run) and summarize_cpu_interference(run) is None
    return [Caveat(phrase=phrase, tag="")] if is_unknown else []


def warn_about_too_few_rounds(rounds: int) -> Caveat:
    """Return the warning that a run with only `rounds` rounds has no confidence interval."""
    phrase = paired_changes.explain_no_interval(rounds).removesuffix(".")
    return Caveat(phrase=phrase, tag=format_quantity(rounds, "round"))


def describe_skipped_cases(run: Run) -> list[str]:
    """Return a note that lists the requested cases which the run left out, with the reasons; empty if it ran all."""
    skipped = [f"{case.what} ({case.reason})" for case in run.record.left_out]
    return [f"Not tried: {'; '.join(skipped)}."] if skipped else []


def warn_about_confounded_arms(run: Run) -> list[Caveat]:
    """Warn if two compared arms differ in more than one setting, so that the cause of a difference is unknown."""
    return [
        Caveat(
            phrase=f"The arms differ in {' and in '.join(diff.thing for diff in pair.differs)}: the cause is unknown",
            tag=f"{len(pair.differs)} things differ",
        )
        for pair in compare.comparisons(run)
        if len(pair.differs) > 1
    ][:1]


def collect_load_warnings(run: Run) -> list[Caveat]:
    """Warn about a growing request queue, a violation of Little's law, errors and a saturated load generator."""
    warnings = [
        Caveat(
            phrase=f"Requests queued on {format_arm_with_article(row.arm)}, "
            f"at {format_number(row.ended_per_s)} of {format_number(row.offered_per_s)} "
            "a second: latency grows with the run's length",
            tag="overloaded",
        )
        for row in iter_rows(frames.piled_up(run))
    ]
    warnings += _warn_about_too_short_test(run) or _warn_about_littles_law(run)
    return warnings + warn_about_failed_requests(run) + warn_about_busy_generator(run)


def _warn_about_littles_law(run: Run) -> list[Caveat]:
    """Name the loads that violate Little's law, which usually means that they did not reach a steady state."""
    if any(block.timeouts for block in read_measured_blocks(run)):
        return []  # The law needs a steady state, and longer rounds would not end the timeouts.
    checks = list(iter_rows(frames.littles_law(run)))
    short = [row for row in checks if not row.ok and finite_or_none(row.deviation_percent) is not None]
    if not short:
        return []
    names = " and".join(f" of {row.workload} on {format_arm_with_article(row.arm)}" for row in short)
    phrase = _UNSTEADY_LOAD.format(names=names if len(short) < len(checks) else "")
    in_turns = {block.workload for block in list_result_blocks(run) if block.batch is not None}
    worst = max(short, key=lambda row: abs(row.deviation_percent))
    if worst.workload in in_turns:  # The length of a load is only one of the things that can distort a turn.
        phrase = (
            f"Throughput or latency of {worst.workload} on {format_arm_with_article(worst.arm)} is off: by Little's "
            f"law, they give {format_number(worst.in_flight)} busy users, not {worst.vus:,.0f}. "
            "Measure again, for longer"
        )
    return [Caveat(phrase=phrase, tag=_LITTLES_LAW_TAG)]


def describe_short_loads(runs: Sequence[Run]) -> str:
    """Return one phrase for all of the runs whose warnings have one of `SHORT_LOAD_TAGS`."""
    warned = [(run, warning) for run in runs for warning in run.answer.doubts if warning.tag in SHORT_LOAD_TAGS]
    if len({warning.phrase for _, warning in warned}) == 1:
        return warned[0][1].phrase
    phrase = _UNSTEADY_LOAD.format(names="")
    if overlong := [found[0] for run, _ in warned if (found := _find_overlong_latency(run))]:
        longest_s = max(overlong)
        estimate = f"about {format_duration(1e3 * longest_s)} by Little's law"  # can differ from the recorded ones
        phrase += f". The longest mean latency, {estimate}, needs {math.ceil(2 * longest_s)} s"
    return phrase


def _warn_about_too_short_test(run: Run) -> list[Caveat]:
    """Warn if serving every user once takes longer than both the warm-up and the measured part."""
    if (found := _find_overlong_latency(run)) is None:
        return []
    latency_s, rounds = found
    cause = f"The test was too short for its latency of about {format_duration(1e3 * latency_s)}"
    advice = f"measure for {math.ceil(2 * latency_s)} s{' per round' if rounds > 1 else ''}"
    return [Caveat(phrase=f"{cause}: {advice}, or use fewer virtual users", tag=_TOO_SHORT_TAG)]


def _find_overlong_latency(run: Run) -> tuple[float, int] | None:
    """Return the seconds that serving every user once takes, and the rounds, of the first load that is shorter.

    That time comes from Little's law, because the recorded latencies of such a test can miss most of the queue.
    """
    for _, _, blocks in group_blocks_by_workload_and_arm(run):
        block = max(blocks, key=lambda block: (block.facts.vus or 0, block.measured_s))
        facts = block.facts
        if not facts.vus or not block.answers or facts.batch is not None:
            continue
        latency_s = facts.vus * block.measured_s / block.ended - facts.think_s
        if facts.think_s and not facts.cut_short:  # After a long think time, the estimate is mostly rounding error.
            latency_s = min(latency_s, block.slowest_ms / 1e3)
        if latency_s > max(block.measured_s, (facts.warm_until_ns - facts.from_ns) / 1e9):
            return latency_s, len(blocks)
    return None


def describe_errors(errors: int, unknown: int, requests: int, target: str = "") -> str:
    """Count errors in a phrase. The `unknown` ones among them are not called failed: they may have committed."""
    total = format_quantity(requests, "request") + (f" to {target}" if target else "")
    if not unknown:
        return f"{errors:,} of {total} failed"
    if unknown == errors:
        return f"{unknown:,} of {total} had an unknown outcome"
    return f"{errors - unknown:,} of {total} failed, and {unknown:,} had an unknown outcome"


def warn_about_failed_requests(run: Run) -> list[Caveat]:
    """Warn if some requests were errors, but too few to make the run invalid."""
    loads = [load for load in iter_rows(frames.headline(run)) if load.errors > 0]
    if not loads or any(load.errors > MAX_ERROR_SHARE * load.requests for load in loads):
        return []
    unknown = sum(block.unknown for block in read_measured_blocks(run))
    errors = describe_errors(sum(load.errors for load in loads), unknown, int(frames.headline(run)["requests"].sum()))
    phrase = truncate(f"{errors}{describe_most_common_error(list_result_blocks(run))}", _MAX_PHRASE_CHARS)
    return [Caveat(phrase=phrase, tag="errors")]


def warn_about_busy_generator(run: Run) -> list[Caveat]:
    """Warn if a load generator waited for its write log, or was nearly always busy and may be the bottleneck."""
    if has_slow_write_log(run):
        return [Caveat(phrase=_SLOW_WRITE_LOG, tag="slow write log")]
    if not has_busy_generator(run) and not block_stats.list_loads_with_busy_generator(run):
        return []
    if run.parameters.get("workload") == INSERT:  # it allows only one process
        return [Caveat(phrase="The load generator was always busy and may be the bottleneck", tag="busy generator")]
    more = 1 + max((len(block.shards) or 1 for block in list_result_blocks(run)), default=1)
    with_make = f" (`make report PROCESSES={more}`)" if run.experiment == "read-scaling" else ""
    phrase = f"A load generator was always busy and may be the bottleneck: raise `processes` to {more}{with_make}"
    return [Caveat(phrase=phrase, tag="busy generator")]


def warn_about_disabled_fsync(*runs: Run) -> list[Caveat]:
    """Warn if one of the runs measured commits with fsync = off."""
    if any(map(server_settings.measures_commits_without_fsync, runs)):
        return [Caveat(phrase=server_settings.NO_FSYNC_WARNING, tag=NO_FSYNC_TAG)]
    return []


def warn_about_paused_replay(run: Run) -> list[Caveat]:
    """Warn about each replica that served the load while its WAL replay was paused."""
    return [
        Caveat(phrase=f"Reads from {node} may be stale: {cause}", tag=PAUSED_REPLAY_TAG)
        for node, cause in run.record.replay_pauses.items()
    ]


def warn_about_unflushed_commits(run: Run) -> list[Caveat]:
    """Warn that commits on macOS skip flushing the drive's cache, unless `wal_sync_method` is `fsync_writethrough`."""
    record = run.record
    if record.host is None or not record.host.os.startswith("Darwin") or record.provider == "attach":
        return []
    if {node.settings.get("wal_sync_method") for node in record.nodes if node.settings} == {"fsync_writethrough"}:
        return []
    cause = "Commit times on macOS exclude flushing the drive's cache: wal_sync_method was not fsync_writethrough"
    if record.provider in CONTAINER_PROVIDERS:
        cause = "Commit times on macOS may exclude flushing the drive's cache: Docker's virtual machine decides that"
    return [Caveat(phrase=cause, tag="no cache flush")]
