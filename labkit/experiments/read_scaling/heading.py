"""The three results of a run with interleaved turns: the primary's CPU, throughput, and throughput under a quota."""

from __future__ import annotations

from collections.abc import Sequence

from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.answers import changes, digits
from labkit.analysis.frames import interleaved_turns, searches
from labkit.analysis.frames.recorded import counted
from labkit.results.schema import Interleaved
from labkit.results.schema.answer import Doubt, Row
from labkit.results.store import Run

_MAX_UNCHANGED = 0.15
"""An interval around zero that reaches further than this is inconclusive."""
_UNCHANGED = "did not change significantly"
_MIN_BUSY_PERCENT = 5.0


def primary_cpu(run: Run) -> str:
    """Describe what moving the first workload to the replicas did to the primary's CPU; empty if that is unknown."""
    primary = next((node.name for node in run.record.nodes if node.role == "primary"), None)
    usage, workload = frames.resources(run), counted(run)[0].workload
    cpu = usage[(usage["metric"] == "cpu_percent") & (usage["node"] == primary) & (usage["workload"] == workload)]
    mean = cpu.groupby("arm")["value"].mean()
    if not {PRIMARY_ONLY, REPLICAS} <= set(mean.index):
        return ""
    before, after = float(mean[PRIMARY_ONLY]), float(mean[REPLICAS])
    span = f"from {_percent(before)} to {_percent(after)} of a core"
    if before >= _MIN_BUSY_PERCENT and after < before / 2:
        return f"Replicas took the reads off the primary: its CPU fell {span}."
    return f"With reads on the replicas, the primary's CPU went {span}."


def throughput(run: Run, rows: Sequence[Row]) -> str:
    """Describe the change of throughput of each workload, with its confidence interval."""
    if all(row.low is None for row in rows):
        return changes.gain(rows).adds
    parts, is_named, rows = [], len(rows) > 1, [row for row in rows if row.low is not None]
    for number, row in enumerate(rows):
        name = row.label.partition(",")[0] if is_named else ""
        verb = "" if number and _verb(row) == _verb(rows[number - 1]) else _verb(row)
        size = f"({digits.change(row.change)}, {'95 % CI' if not number else 'CI'} {digits.range_of(row)})"
        parts.append(" ".join(filter(None, (verb, name and f"for {name}", size))))
    joined = " or " if {_verb(row) for row in rows} == {_UNCHANGED} else " and "
    return f"{_conditions(run)} throughput {joined.join(parts)}."


def quota_row(run: Run) -> Row | None:
    """Return the comparison under a CPU quota, whose rates are those of its turns; None if there is none."""
    result = _under_quota(run)
    rates = result and interleaved_turns.paired_rates(run, result.workload, REPLICAS, PRIMARY_ONLY)
    if not result or not rates:
        return None
    label = searches.label(run, result.workload)
    return changes.paired(label, *changes.MEASURES["requests_per_s"], *rates).changed(interleaved=True)


def quota(run: Run) -> str:
    """Describe what the replicas served with a CPU quota on each node; empty if that was not measured."""
    result, row = _under_quota(run), quota_row(run)
    if result is None or row is None or row.change is None:
        return ""
    replicas = count(len(result.arms[REPLICAS].nodes), "replica")
    is_named = len({block.workload for block in counted(run)}) > 1
    start, name = f"With a quota of {result.node_cpus:g} CPU per node,", f"{row.label.partition(',')[0]} " * is_named
    if row.shows == "nothing" or not is_large(row):
        return f"{start} {name}throughput {_verb(row)} ({digits.change(row.change)}, CI {digits.range_of(row)})."
    return f"{start} {replicas} served {1 + row.change:.1f} times as many {name}reads."


def is_large(row: Row) -> bool:
    """Return whether the whole confidence interval of a change lies beyond what counts as unchanged."""
    return (row.low or 0.0) > _MAX_UNCHANGED or (row.high or 0.0) < -_MAX_UNCHANGED


def throttled_with_many_connections(run: Run) -> list[Doubt]:
    """Warn if the main comparison ran on nodes that already had a small CPU limit."""
    cpus = _own_limit(run)
    phrase = "The nodes had a CPU limit, and the primary more connections than each replica: that overstates a gain"
    return [Doubt(phrase=f"{phrase}; use cpu-budget", tag="CPU limit")] if cpus and cpus < 1 else []


def quota_left_out(run: Run) -> str:
    """Explain why the comparison under a CPU quota is missing; empty if it was made, or not asked for."""
    result = _under_quota(run)
    return (
        f"The comparison with a CPU quota per node was left out: {result.skipped}." if result and result.skipped else ""
    )


def _under_quota(run: Run) -> Interleaved | None:
    """The extra comparison that `quota_cpus` asks for has no blocks of continuous load."""
    workloads = {block.workload for block in counted(run)}
    return next((each for each in run.record.interleaved if each.node_cpus and each.workload not in workloads), None)


def _own_limit(run: Run) -> float | None:
    """Return the CPU limit that the nodes had in the main comparison."""
    workloads = {block.workload for block in counted(run)}
    return next((each.node_cpus for each in run.record.interleaved if each.workload in workloads), None)


def _conditions(run: Run) -> str:
    if run.record.provider == "attach":
        return "On these servers"
    cpus = _own_limit(run)
    return f"With {cpus:g} CPU per node" if cpus else "On shared cores"


def _verb(row: Row) -> str:
    if row.shows != "nothing":
        return "rose" if row.shows == "better" else "fell"
    return _UNCHANGED if max(-(row.low or 0.0), row.high or 0.0) <= _MAX_UNCHANGED else "gave an inconclusive result"


def _percent(value: float) -> str:
    return f"{value:.0f} %" if value >= 0.95 else f"{value:.1f} %"
