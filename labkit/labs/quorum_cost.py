"""The cost of synchronous replication in lab 2, from one write load during which the primary alternated both modes."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import pandas as pd

from labkit._internal.number_formatting import format_abs_percent, format_number
from labkit.analysis.frames.block_timeline import tabulate_block_times, tabulate_operations
from labkit.analysis.summaries.paired_changes import build_paired_row, explain_no_interval, format_change_with_interval
from labkit.errors import BadInput
from labkit.results.schema.answer import KeyFigure
from labkit.results.store import Run

RUN_NAME = "alternating modes"
_RELOAD_S = 0.1  # not measured: the server's processes apply a reloaded setting a moment after the call


@dataclass(frozen=True)
class QuorumCost:
    """The changes from asynchronous replication to the synchronous `mode`, and the `turns` that they come from."""

    run: Run
    mode: str
    turns: pd.DataFrame
    latency: KeyFigure
    throughput: KeyFigure

    @property
    def pairs(self) -> int:
        return len(self.turns) // 2


def measure_cost(run: Run, modes: Sequence[str]) -> QuorumCost:
    """Split a write load into turns at its `configure` calls, which set `modes`, and compare the turns in pairs."""
    switches_s = tabulate_operations(run).query("verb == 'configure'")["second"].tolist()
    mode = _check_modes(modes, len(switches_s))
    (load,) = tabulate_block_times(run).to_dict("records")
    ends_s = [*switches_s[1:], (load["to_ns"] - load["from_ns"]) / 1e9]
    commits = run.requests().query("outcome == 'ok'")
    acknowledged_s = commits["second"] + commits["latency_ms"] / 1000

    rows, latencies_ms = [], []
    for number, (turn_mode, switch_s, end_s) in enumerate(zip(modes, switches_s, ends_s, strict=True)):
        start_s = switch_s + _RELOAD_S
        in_turn = commits[acknowledged_s.between(start_s, end_s)]
        latencies_ms.append(in_turn.loc[in_turn["second"] >= start_s, "latency_ms"])  # sent in this mode, too
        seconds = end_s - start_s if end_s > start_s else math.nan
        rows.append((number // 2 + 1, turn_mode, seconds, len(in_turn), latencies_ms[-1].median()))
    turns = pd.DataFrame(rows, columns=["pair", "mode", "seconds", "rows", "p50_ms"])
    turns["rows_per_s"] = turns["rows"] / turns["seconds"]

    before, after = (turns[turns["mode"] == each] for each in ("async", mode))
    medians = [pd.concat([latencies_ms[number] for number in each.index]).median() for each in (before, after)]
    rates = [each["rows"].sum() / each["seconds"].sum(skipna=False) for each in (before, after)]
    latency = build_paired_row(mode, "median commit, ms", "less", before["p50_ms"], after["p50_ms"], pooled=medians)
    rate = build_paired_row(mode, "rows per second", "more", before["rows_per_s"], after["rows_per_s"], pooled=rates)
    return QuorumCost(run, mode, turns, latency, rate)


def _check_modes(modes: Sequence[str], switches: int) -> str:
    """Return the synchronous one of `modes`. Raises BadInput unless they are pairs, with one mode for each switch."""
    if len(modes) != switches:
        raise BadInput(f"modes: {len(modes)} are given, but the load has {switches} calls of `configure`")
    synchronous = next((mode for mode in modes if mode != "async"), None)
    pairs = [set(modes[first : first + 2]) for first in range(0, len(modes), 2)]
    if synchronous is None or any(pair != {"async", synchronous} for pair in pairs):
        raise BadInput("modes: each pair of turns must have 'async' and the same synchronous mode, in either order")
    return synchronous


def describe_method(cost: QuorumCost) -> str:
    """Return the heading and the caption of the table, as Markdown."""
    return (
        "## The cost of synchronous replication\n\n"
        f"During one write load without a fault, the primary alternated both modes in {cost.pairs} pairs of short "
        "turns. A change is significant if its 95 % confidence interval, in parentheses, excludes 0."
    )


def tabulate_cost(cost: QuorumCost) -> pd.DataFrame:
    """Return the latency and the throughput of each mode, and their changes, as text."""
    rows = {
        row.measure: [format_number(row.before), format_number(row.value), _format_change(row)]
        for row in (cost.latency, cost.throughput)
    }
    table = pd.DataFrame.from_dict(rows, orient="index", columns=["asynchronous", cost.mode, "change"])
    return table.rename_axis("writes")


def describe_cost(cost: QuorumCost) -> str:
    """Return the finding's sentences on the latency and the throughput."""
    if cost.latency.change is None or cost.throughput.change is None:
        return f"The cost of `{cost.mode}` is unknown. {explain_no_interval(cost.pairs, 'pair')}"
    latency, throughput = _describe_latency(cost.latency), _describe_throughput(cost.throughput)
    return f"A separate load alternated both modes. With `{cost.mode}`, {latency}. {throughput}."


def _describe_latency(row: KeyFigure) -> str:
    if row.significant_direction == "nothing":
        return f"the median commit latency did not change significantly: {_format_change(row)}"
    return f"the median commit took {format_number(row.value)} ms instead of {format_number(row.before)}"


def _describe_throughput(row: KeyFigure) -> str:
    if row.significant_direction == "nothing":
        return f"Throughput did not change significantly: {_format_change(row)}"
    least, most = sorted(abs(limit or 0) for limit in (row.low, row.high))
    interval = f"{format_abs_percent(least, math.floor)} … {format_abs_percent(most, math.ceil)}"
    direction = "more" if row.significant_direction == "better" else "fewer"
    return f"The writers stored {format_abs_percent(row.change or 0)} % ({interval}) {direction} rows per second"


def _format_change(row: KeyFigure) -> str:
    return "no interval" if row.change is None else format_change_with_interval(row)
