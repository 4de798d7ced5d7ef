"""Sampled wait events as average active sessions over time. Charts and sentences both derive from `WaitProfile`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.number_formatting import format_number, format_percent
from labkit.analysis.frames import block_timeline, metric_series, node_time_series, resource_samples, run_time_axis
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.row_helpers import filter_rows, iter_rows
from labkit.results.store import Run

CPU, OTHER = "CPU", "other"
_EVENT = ["wait_event_type", "wait_event"]
_COLUMNS = ["workload", "arm", "second", "node", *_EVENT, "sessions"]
_MAX_LAYERS = 6  # in a chart; less frequent events are summed as `OTHER`
_MIN_OBSERVATIONS = 10  # the sampled active sessions that are needed to name a main wait
_MIN_CPU_CORES = 0.2  # below this, the servers' CPU use may be background work
_MEANINGS = {
    "IPC:SyncRep": "commits waiting for a synchronous replica",
    "IO:WalSync": "flushing WAL to disk",
    "IO:WALSync": "flushing WAL to disk",  # the spelling before PostgreSQL 17
    "LWLock:WALWrite": "waiting for another session's WAL flush",
    "IO:DataFileRead": "reading pages that are not in shared_buffers",
    "Lock:transactionid": "waiting for a row lock",
    "Lock:tuple": "queueing for a row lock",
    "Lock:relation": "waiting for a table lock",
    "Client:ClientRead": "waiting for the client",
    "Client:idle in transaction": "waiting for the client's next statement",
}


def waits(run: Run) -> pd.DataFrame:
    """Return the average active sessions by node, wait event and second. `Run.waits` describes the columns."""
    return _bin_samples(run)[_COLUMNS].copy()


def explain_missing_waits(run: Run) -> str:
    """Explain why a run, or one of its arms, has no wait events."""
    if reasons := describe_limitations(run):
        return reasons
    if run.has_table("waits"):
        return "no sample of pg_stat_activity fell within the measured load"
    return "this run has no samples of pg_stat_activity; imported runs and those of earlier releases have none"


@dataclass(frozen=True)
class WaitProfile:
    """The wait events of one workload and arm, summed over the nodes.

    `sessions` has a row per time bin, indexed by its middle, and a column per event, the most frequent first. A bin
    without any sample is NaN. `observations` counts the active sessions in all samples. `note` names missing data.
    """

    sessions: pd.DataFrame
    widths_s: pd.Series[float]
    observations: int
    note: str
    has_gaps: bool
    """Whether some bins lack a node, so that their sums are lower bounds."""
    cpu_cores: float
    """The average CPU use of the sampled nodes; 0 if it was not measured."""

    @property
    def averages(self) -> pd.Series[float]:
        """The average active sessions of each event, over the sampled time."""
        sampled_s = self.widths_s[self.sessions.notna().any(axis="columns")].sum()
        return self.sessions.mul(self.widths_s, axis="index").sum() / sampled_s

    @property
    def is_too_sparse(self) -> bool:
        """Whether the samples caught too little of the servers' work for the events' shares to mean anything."""
        return self._misses_most_cpu or self.observations < _MIN_OBSERVATIONS

    @property
    def _misses_most_cpu(self) -> bool:
        return self.cpu_cores > max(_MIN_CPU_CORES, 2 * float(self.averages.sum())) and not self.note

    def select_layers(self, events: list[str]) -> pd.DataFrame:
        """Return the columns of `sessions` for those `events` that occurred, followed by the sum of all others."""
        layers = self.sessions[[event for event in events if event in self.sessions]]
        rest = self.sessions.drop(columns=layers.columns)
        return layers.assign(**{OTHER: rest.sum(axis="columns", min_count=1)}) if len(rest.columns) else layers

    def describe_main_wait(self) -> str:
        """Return one sentence with the most frequent wait event and its share of the active sessions' time.

        A session is idle while it receives a request or sends a response. That is most of the work of a short query, so
        the sampled shares would mislead if the servers' CPU use far exceeds the active sessions.
        """
        averages = self.averages
        average = f"{'at least ' if self.has_gaps else ''}{format_number(averages.sum())}"
        if self._misses_most_cpu:
            return (
                f"CPU use, {format_number(self.cpu_cores)} cores, far exceeded the active sessions, {average} on "
                "average, so the servers spent most of their time on CPU that sampling misses, and little in waits."
            )
        if self.observations < _MIN_OBSERVATIONS:
            return f"Active sessions, {average} on average, were seen too rarely to name a main wait."
        shares = averages / averages.sum()
        parts = [f"{format_percent(shares[CPU])} of their time on CPU"] if shares.idxmax() == CPU else []
        if (waiting := shares.drop(CPU)).any():
            event = str(waiting.idxmax())
            meaning = f" ({_MEANINGS[event]})" if event in _MEANINGS else ""
            parts.append(f"{format_percent(shares[event])}{'' if parts else ' of their time'} in {event}{meaning}")
        return f"Active sessions, {average} on average, spent {' and '.join(parts)}."


@cache_per_run
def build_wait_profiles(run: Run) -> dict[tuple[str, str], WaitProfile]:
    """Return the profile of each workload and arm that has samples."""
    if (bins := _list_time_bins(run)).empty:
        return {}
    profiles, cpu = {}, filter_rows(resource_samples.resources(run), metric="cpu_percent")
    for (workload, arm), rows in _bin_samples(run).groupby(["workload", "arm"], sort=False):
        widths_s = filter_rows(bins, workload=str(workload), arm=str(arm)).set_index("second")["width_s"]
        events = (rows["wait_event_type"] + ":" + rows["wait_event"]).where(rows["wait_event_type"] != CPU, CPU)
        sessions = rows.assign(event=events).pivot_table("sessions", "second", "event", "sum").reindex(widths_s.index)
        order = sessions.mul(widths_s, axis="index").sum().sort_values(ascending=False, kind="stable").index
        # While one node is unresponsive, the sum covers only the others, and must not be read as an idle cluster.
        sampled_s = widths_s[rows["second"].unique()].sum()
        gaps = [
            f"{node} was not sampled for at least {format_number(gap_s, 2)} s"
            for node, seconds in rows.groupby("node")["second"]
            if (gap_s := sampled_s - widths_s[seconds.unique()].sum()) > 0.5
        ]
        note = "; ".join(filter(None, [*gaps, describe_limitations(run)]))
        observations = int(rows["total"].sum())
        cpu_percent = filter_rows(cpu, workload=str(workload), arm=str(arm)).groupby("node")["value"].mean()
        cores = float(cpu_percent[cpu_percent.index.isin(rows["node"])].sum()) / 100
        profile = WaitProfile(sessions[order], widths_s, observations, note, bool(gaps), cores)
        profiles[str(workload), str(arm)] = profile
    return profiles


def choose_chart_events(profiles: list[WaitProfile]) -> list[str]:
    """Return the events that get their own colour in charts of `profiles`: CPU, then the main waits of each."""
    scores: dict[str, tuple[int, float]] = {}
    for profile in profiles:
        for rank, (event, average) in enumerate(profile.averages.drop(CPU).items()):
            scores[str(event)] = min(scores.get(str(event), (rank, 0.0)), (rank, -average))
    return [CPU, *sorted(scores, key=scores.__getitem__)][:_MAX_LAYERS]


def describe_limitations(run: Run) -> str:
    """Name the nodes whose wait events are missing or incomplete, with the reason; "" if there are none."""
    reasons = [(node, of_node["waits"]) for node, of_node in run.record.not_measured.items() if "waits" in of_node]
    by_reason = metric_series.group_nodes_by_reason(pd.DataFrame(reasons, columns=["node", "reason"]))
    return "; ".join(f"{', '.join(nodes)}: {reason}" for reason, nodes in by_reason.items())


@cache_per_run
def _list_time_bins(run: Run) -> pd.DataFrame:
    """Return the time bins of `per_second`, each with its block, its width and its span on the run's clock."""
    turn_spans_ns, rows = run_time_axis.map_turn_spans(run), []
    for workload, block, middles in _iter_blocks_with_seconds(run):
        from_ns, to_ns = turn_spans_ns.get(block.block, (block.from_ns, block.to_ns))
        edges_ns = np.linspace(from_ns, to_ns, len(middles) + 1)
        width_s = (block.to_ns - block.from_ns) / 1e9 / len(middles)
        spans = zip(middles, edges_ns, edges_ns[1:], strict=False)
        rows += [(workload, block.arm, block.block, width_s, *span) for span in spans]
    return pd.DataFrame(rows, columns=["workload", "arm", "block", "width_s", "second", "from_ns", "to_ns"])


def _iter_blocks_with_seconds(run: Run) -> Iterator[tuple[str, Any, Any]]:
    """Yield a workload, a row of `tabulate_block_times`, and the seconds that `per_second` has for them."""
    if not run.has_table("waits"):
        return
    blocks, seconds = block_timeline.tabulate_block_times(run).reset_index(), node_time_series.per_second(run)
    loads = {key: rows["second"].to_numpy() for key, rows in seconds.groupby(["workload", "arm"], sort=False)}
    for block in iter_rows(blocks[blocks["to_ns"] > blocks["from_ns"]]):
        span_s, own = (block.to_ns - block.from_ns) / 1e9, (block.workload, block.arm)
        # `per_second` may divide a block's requests into several workloads, such as reads and writes.
        for key in [own] if own in loads else [key for key in loads if key[1] == block.arm] or [own]:
            middles = loads.get(key, np.empty(0))
            middles = middles[(block.begins_s < middles) & (middles < block.begins_s + span_s)]
            if not len(middles):  # The block has no stored requests.
                count = max(1, round(span_s))
                middles = block.begins_s + (np.arange(count) + 0.5) * span_s / count
            yield str(key[0]), block, middles


@cache_per_run
def _bin_samples(run: Run) -> pd.DataFrame:
    """Return the rows of `waits`, and as `total` the sum of the sessions over each bin's samples."""
    bins, sample_rows, sample_bins = _list_time_bins(run), [], []
    if not bins.empty:
        samples = run.table("waits").sort_values("t_ns", kind="stable")
        times, sampled_blocks = samples["t_ns"].to_numpy(), samples["block"].to_numpy()
        from_ns, to_ns = bins["from_ns"].to_numpy(), bins["to_ns"].to_numpy()
        bins_by_block: Any = bins.groupby(["workload", "block"], sort=False).indices
        for (_, block), block_bins in bins_by_block.items():
            first, end = np.searchsorted(times, [from_ns[block_bins[0]], to_ns[block_bins[-1]]])
            in_block = first + np.flatnonzero(np.isin(sampled_blocks[first:end], [-1, block]))
            sample_rows.append(in_block)
            sample_bins.append(block_bins[np.searchsorted(from_ns[block_bins], times[in_block], side="right") - 1])
    if not any(map(len, sample_rows)):
        kinds = dict.fromkeys(("second", "sessions", "total"), "float64")
        return pd.DataFrame({name: pd.Series(dtype=kinds.get(name, "str")) for name in (*_COLUMNS, "total")})
    rows = samples.iloc[np.concatenate(sample_rows)].assign(bin=np.concatenate(sample_bins))
    text = dict.fromkeys(["node", *_EVENT], str)
    totals = rows.groupby(["bin", "node", *_EVENT], observed=True)["sessions"].sum().reset_index(name="total")
    counts = rows.groupby(["bin", "node"], observed=True)["t_ns"].nunique().reset_index(name="samples")
    totals, loads = totals.astype(text), bins[["workload", "arm"]]
    counts = counts.astype({"node": str}).join(bins[["workload", "arm", "second"]], on="bin")
    # Give each sampled bin a row for every event of its arm, so that a mean over the rows includes the zeros.
    running = loads.assign(wait_event_type=CPU, wait_event=CPU)
    events = pd.concat([running, totals.join(loads, on="bin")[list(running)]]).drop_duplicates()
    dense = counts.merge(events).merge(totals, how="left").fillna({"total": 0})
    return dense.assign(sessions=dense["total"] / dense["samples"])
