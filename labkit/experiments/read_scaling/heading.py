"""The three results of a run with interleaved turns: the primary's CPU, throughput, and throughput under a quota."""

from __future__ import annotations

from collections.abc import Sequence

from labkit.analysis import frames
from labkit.analysis.answers import changes, digits
from labkit.analysis.frames import interleaved_turns, searches
from labkit.analysis.frames.recorded import counted
from labkit.names import PRIMARY_ONLY, REPLICAS
from labkit.run.schema import Interleaved
from labkit.run.schema.answer import Row
from labkit.run.store import Run
from labkit.units import count

_MAX_UNCHANGED = 0.15
"""An interval around zero that reaches further than this is inconclusive."""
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
    if not rows or any(row.low is None for row in rows):
        return changes.gain(rows).adds
    parts = []
    for number, row in enumerate(rows):
        name = row.label.partition(",")[0] if len(rows) > 1 else ""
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
    start = f"With a quota of {result.node_cpus:g} CPU per node, {replicas} served"
    if row.shows == "nothing":
        return f"{start} no significantly different number of reads."
    return f"{start} {1 + row.change:.1f} times as many reads."


def quota_left_out(run: Run) -> str:
    """Explain why the comparison under a CPU quota is missing; empty if it was made, or not asked for."""
    result = _under_quota(run)
    return (
        f"The comparison with a CPU quota per node was left out: {result.skipped}." if result and result.skipped else ""
    )


def _under_quota(run: Run) -> Interleaved | None:
    """The extra comparison that `quota_cpus` asks for has no blocks of continuous load."""
    workloads = {block.workload for block in counted(run)}
    return next((result for result in run.record.interleaved if result.workload not in workloads), None)


def _conditions(run: Run) -> str:
    if run.record.provider == "attach":
        return "On these servers"
    cpus = run.record.interleaved[0].node_cpus
    return f"With {cpus:g} CPU per node" if cpus else "On shared cores"


_UNCHANGED = "did not change significantly"


def _verb(row: Row) -> str:
    if row.shows != "nothing":
        return "rose" if row.shows == "better" else "fell"
    return _UNCHANGED if max(-(row.low or 0.0), row.high or 0.0) <= _MAX_UNCHANGED else "was inconclusive"


def _percent(value: float) -> str:
    return f"{value:.0f} %" if value >= 0.95 else f"{value:.1f} %"
