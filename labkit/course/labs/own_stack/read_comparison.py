"""Lab 4's read loads, before and after the move. The table, the chart and the finding share their figures."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import pandas as pd

from labkit._internal.number_formatting import (
    format_change_interval,
    format_number,
    format_quantity,
    format_relative_change,
    join_with_and,
)
from labkit.analysis.charts import Chart
from labkit.analysis.formatting import capitalize_first
from labkit.analysis.frames.compared_loads import ComparedLoad
from labkit.analysis.frames.load_usage import list_load_usages
from labkit.analysis.frames.query_samples import read_query_samples
from labkit.analysis.report.side_by_side_table import format_usage, side_by_side
from labkit.analysis.summaries.load_comparison import Change, IntervalKind, LoadComparison, estimate_change
from labkit.course.labs import read_finding
from labkit.course.labs.own_stack.read_check import is_separate_server
from labkit.course.labs.own_stack.step_runs import READ_TARGETS, Pair, get_load_facts, get_primary_name
from labkit.results.store import Run

SERVED_BY = "served_by"
"""The key of a load's facts that has the nodes which served each query."""
SERVING_SHARE = 0.8  # below 1, because an idle session reports the last scans of an earlier load up to 10 s late
_MIN_NODE_SHARE = 0.1  # of a load's table scans; a node with less has served only health checks or the like
_MAX_IDLE_SHARE = 0.02  # of the replicas' table scans; above 0, because a health check may scan a table
_FEW_REQUESTS = 100  # Below this, a single request changes the result by over 1 %.
_CHECKSUMS = {"indexes": "the indexes", "requests": "the requests", "definitions": "the requests"}
_MAX_ROW_CHANGE = 0.01  # the lab's own checks register some users
_MORE_CONNECTIONS_RATIO, _MORE_CONNECTIONS_COUNT = 1.4, 3  # A pool that grows on demand varies by a few connections.


def describe_changed_conditions(before: Run, after: Mapping[str, Any]) -> list[str]:
    """Return a warning if the facts and parameters `after` the move differ from those of a load before it."""
    first = {**before.parameters, **get_load_facts(before)}
    changes = [
        f"{name} from {first[name]:g} to {after[name]:g}"
        for name in ("vus", "duration_s")
        if first[name] != after[name]
    ]
    stored = first.keys() & after.keys()
    if "rows" in stored and not math.isclose(first["rows"], after["rows"], rel_tol=_MAX_ROW_CHANGE):
        changes.append(f"the table from {first['rows']:,} to {after['rows']:,} rows")
    differing = {name for name in stored & _CHECKSUMS.keys() if first[name] != after[name]}
    changes += dict.fromkeys(subject for name, subject in _CHECKSUMS.items() if name in differing)
    return [f"Besides the move, these changed between the loads: {join_with_and(changes)}."] if changes else []


@dataclass(frozen=True)
class ReadComparison:
    """One or more pairs of loads, or with `before_url` the turns of two backends. Each figure pools all pairs."""

    pairs: Sequence[Pair]

    @property
    def queries(self) -> list[str]:
        """The queries that every pair has measured in both steps."""
        steps = [runs for pair in self.pairs for runs in pair.values()]
        return [query for query in steps[0] if all(query in runs for runs in steps)]

    @property
    def runs(self) -> dict[str, Run]:
        """All runs, by names such as "get-user, before", or with several pairs "get-user, before 2"."""
        return {
            f"{query}, {step} {number}" if len(self.pairs) > 1 else f"{query}, {step}": pair[step][query]
            for number, pair in enumerate(self.pairs, 1)
            for step, query in itertools.product(READ_TARGETS, self.queries)
        }

    @property
    def runs_by_step(self) -> dict[str, list[Run]]:
        """The runs "before" and "after" the move, in the order of their pairs, for `tables.side_by_side`.

        A run in turns has both steps as its arms, and is listed under its query.
        """
        return {step: [pair[step][query] for pair in self.pairs for query in self.queries] for step in READ_TARGETS}

    @property
    def shown_pair(self) -> Pair:
        """The runs whose limits the lab names."""
        return {step: {query: runs[query] for query in self.queries} for step, runs in self.pairs[0].items()}

    @cached_property
    def _loads(self) -> dict[str, Sequence[ComparedLoad]]:
        groups = LoadComparison(self.runs_by_step, paired=True).groups
        return {group.name: group.loads for group in groups if group.workload in self.queries}

    @cached_property
    def finding(self) -> read_finding.Finding:
        """The answer and the lines on the reads, as in lab 1. Lab 4 names the limits in a line of its own."""
        return read_finding.describe_reads(self.runs_by_step, names_limits=False, doubt=self._doubt_move())

    def _doubt_move(self) -> str:
        """Say in a clause which reads the table scans do not show to have moved; "" if all have."""
        if not any(self._describe_unexpected_scans()):
            return ""
        before, after = (get_load_facts(runs[self.queries[0]], step) for step, runs in self.shown_pair.items())
        nodes = {query: [facts.get(SERVED_BY, {}).get(query) for facts in (before, after)] for query in self.queries}
        moved = [query for query in self.queries if nodes[query] == list(READ_TARGETS.values())]
        if not 0 < len(moved) < len(self.queries):
            return "the table scans do not show that the reads moved to the replicas"
        others = join_with_and(query for query in self.queries if query not in moved)
        return (
            f"the reads of {join_with_and(moved)} moved to the replicas, but the table scans show no move of {others}"
        )

    def get_first_pair(self, query: str) -> dict[str, Run]:
        """Return a query's first run of each step, by titles for `plots.side_by_side`."""
        suffix = f" (pair 1 of {len(self.pairs)})" if len(self.pairs) > 1 else ""
        return {step + suffix: runs[query] for step, runs in self.pairs[0].items()}

    def tabulate(self) -> pd.DataFrame:
        """Return the table of `tables.side_by_side` for all queries."""
        return side_by_side(self.runs_by_step, paired=True)

    def tabulate_scans(self) -> pd.DataFrame:
        """Return each node's share of the table scans in each step, in percent."""
        if not all(map(_has_sampled_scans, self.runs.values())):
            return self._tabulate_checked_scans()
        shares = {step: _compute_scan_percents(runs) for step, runs in self.runs_by_step.items()}
        return pd.DataFrame(shares).fillna(0).astype(int).rename_axis("node")

    def _tabulate_checked_scans(self) -> pd.DataFrame:
        """Return the shares from the check before each step, which counted the replicas' scans together."""
        firsts = {step: runs[self.queries[0]] for step, runs in self.shown_pair.items()}
        last, shares = firsts["after"], {}
        names = {"primary": get_primary_name(last), "replicas": " + ".join(list_replica_names(last))}
        for step, run in firsts.items():
            facts = get_load_facts(run, step)
            scans = pd.Series({name: sum(facts.get(group, {}).values()) for group, name in names.items()})
            shares[step] = 100 * scans / scans.sum()
        return pd.DataFrame(shares).fillna(0).round().astype(int).rename_axis("node")

    def chart(self, with_quota: Mapping[str, Run] | None = None) -> Chart:
        """Chart each query's throughput and latency, and those of the loads `with_quota`, which are given by step."""
        loads = dict(self._loads)
        if with_quota:
            (group,) = LoadComparison(with_quota).groups
            users = format_quantity(with_quota["after"].parameter("vus", int), "user")  # fewer users wait less
            loads[f"{group.name}, quota, {users}"] = group.loads
        return read_finding.chart_loads(loads)

    def list_warnings(self) -> list[str]:
        """Return a warning if more than the move has changed since the first load."""
        first, last = self.pairs[0]["before"][self.queries[0]], self.pairs[-1]["after"][self.queries[0]]
        return describe_changed_conditions(first, {**last.parameters, **get_load_facts(last)})

    def describe_throughput(self) -> str:
        """Return the finding's lines on the throughput and on the method."""
        return f"{self.finding.lines.get('Throughput', '')} {self.describe_method()}".strip()

    def describe_latency(self) -> str:
        return self.finding.lines.get("Latency", "")

    def describe_method(self) -> str:
        """Say in one sentence how the loads were compared, and what weakens that comparison."""
        users = format_quantity(self.pairs[-1]["after"][self.queries[0]].parameter("vus", int), "user")
        clauses = [self._introduce_method(users), *self._describe_unexpected_scans()]
        clauses += filter(None, [self._describe_idle_replicas(), self._describe_uncertainty()])
        if unpaired := self._list_unpaired_queries():
            clauses.append(
                f"{join_with_and(unpaired)} did not run on both sides of the move, so there is no comparison"
            )
        if self.list_warnings():
            clauses.append("other conditions changed too (see the warnings)")
        if added := self._find_added_connections():
            clauses.append(f"with {join_with_and(added)}, the serving nodes also had more open connections")
        return capitalize_first("; ".join(clauses)) + "."

    def _list_unpaired_queries(self) -> list[str]:
        measured = dict.fromkeys(query for runs in self.pairs[0].values() for query in runs)
        return [query for query in measured if query not in self.queries]

    def _introduce_method(self, users: str) -> str:
        return f"each query had {format_quantity(len(self.pairs), 'pair')} of loads, with {users}"

    def _estimate_valid_changes(self, metric: str) -> dict[str, Change]:
        valid = {query: loads for query, loads in self._loads.items() if all(load.is_valid for load in loads)}
        return {query: estimate_change(before, after, metric) for query, (before, after) in valid.items()}

    def _describe_uncertainty(self) -> str:
        """Say why a change may be drift of the machine's speed; "" if the order of the loads guards against that."""
        kinds = {change.kind for change in self._estimate_valid_changes("requests_per_s").values()}
        if kinds == {None}:
            return "a change may be drift of the machine"
        if IntervalKind.PAIRS_IN_ONE_ORDER in kinds:
            return "all pairs ran in the same order, so a steady drift of the machine looks like a change"
        return ""

    def _has_moved_to_replicas(self) -> bool:
        """Return whether the samples show that a replica served each query after the move."""
        return all(_find_serving_nodes(after) - {get_primary_name(after.run)} for _, after in self._loads.values())

    def _describe_idle_replicas(self) -> str:
        """Name the replicas that served neither query after the move, although others did; otherwise return ""."""
        runs = [run for pair in self.pairs for run in pair["after"].values()]
        if not self._has_moved_to_replicas() or not (idle := set.intersection(*map(_find_idle_replicas, runs))):
            return ""
        serving = sorted({name for run in runs for name in list_replica_names(run)} - idle)
        percents = _compute_scan_percents(runs)
        shares = join_with_and(f"{name} had {percents[name]} %" for name in sorted(idle))
        return f"of the replicas, only {join_with_and(serving)} served the reads ({shares} of the table scans)"

    def _find_added_connections(self) -> dict[str, tuple[float, float]]:
        """Return the connections before and after the move, for each query with a clear increase."""
        added = {}
        for query, (first, second) in self._loads.items():
            before, after = _count_serving_connections(first), _count_serving_connections(second)
            usable = min(after, second.run.parameter("vus", int))  # A user has one request in flight.
            if usable >= _MORE_CONNECTIONS_RATIO * before and usable >= before + _MORE_CONNECTIONS_COUNT:
                added[query] = before, after
        return added

    def describe_added_connections(self) -> str:
        """Describe a clear increase in the connections that the users could keep busy; otherwise return ""."""
        added = self._find_added_connections()
        clauses = [f"from {before:.0f} to {after:.0f} with {query}" for query, (before, after) in added.items()]
        if not clauses:
            return ""
        # Pgpool-II connects each client to every node, so more open connections do not prove a larger pool.
        return (
            f"The connections to the serving nodes went {', and '.join(clauses)}. If the backend's pools grew, the "
            "move changed two things: for a fair comparison, keep their total size the same."
        )

    def _describe_unexpected_scans(self) -> Iterator[str]:
        scans = self.tabulate_scans()
        for step, runs in self.pairs[0].items():
            for query, served_by in get_load_facts(runs[self.queries[0]], step).get(SERVED_BY, {}).items():
                if is_separate_server(served_by):  # The loads sample only the nodes.
                    yield f"the {served_by} served {query} {step} the move"
            on_primary = scans[step][get_primary_name(runs[self.queries[0]])]
            on_target = on_primary if step == "before" else 100 - on_primary
            if not scans[step].any():
                yield f"no node reported a table scan {step} the move"
            elif on_target < 100 * SERVING_SHARE:
                yield f"the {READ_TARGETS[step]} had only {on_target} % of the table scans {step} the move"


def describe_quota_comparison(runs: Mapping[str, Run]) -> str:
    """Describe the throughput of the loads with a CPU quota, which are given by step."""
    (group,) = LoadComparison(runs).groups
    quotas = {list_load_usages(run)[0].quotas.get(get_primary_name(run)) for run in runs.values()} - {None}
    quota = f"a quota of {quotas.pop():g} CPU" if len(quotas) == 1 else "a CPU quota"
    users = format_quantity(runs["after"].parameter("vus", int), "user")
    fewest = min(int(run.table()["requests"].sum()) for run in runs.values())
    few = f"; a load had as few as {format_quantity(fewest, 'request')}" if fewest < _FEW_REQUESTS else ""
    return f"With {quota} for each node and {users}, {_describe_change(group.name, *group.loads)}{few}."


def describe_node_cpu(after: Run) -> str:
    """State each node's CPU use after the move, which shows a serving node below its quota too; "" if unmeasured."""
    usage = list_load_usages(after)[0]
    percents = usage.means["cpu_percent"]
    clauses = [f"{node} {format_usage(percents[node])} %" for node in usage.nodes if node in percents]
    return f"CPU use after the move, as a share of one core: {', '.join(clauses)}." if clauses else ""


def _describe_change(name: str, before: ComparedLoad, after: ComparedLoad) -> str:
    if not (before.is_valid and after.is_valid):
        return f"{name} has no valid comparison"
    change = estimate_change(before, after, "requests_per_s")
    text = f"{name} went from {format_number(change.before)} to {format_number(change.after)} requests/s"
    if math.isnan(change.relative):
        return text
    details = [format_relative_change(change.relative)]
    if change.interval:
        paired = "" if change.kind is IntervalKind.WITHIN_RUN else "paired "
        details += [f"{paired}95 % CI {format_change_interval(*change.interval)}", change.verdict]
    return f"{text} ({', '.join(details)})"


def _find_serving_nodes(load: ComparedLoad) -> set[str]:
    """Return the nodes with a clear share of a load's table scans; none if the scans were not sampled."""
    if not all(map(_has_sampled_scans, load.runs)):
        return set()
    scans = pd.DataFrame(map(count_scans, load.runs)).sum()
    return set(scans.index[scans > _MIN_NODE_SHARE * scans.sum()])


def list_replica_names(run: Run) -> list[str]:
    return [node.name for node in run.record.nodes if node.role == "replica"]


def _find_idle_replicas(run: Run) -> set[str]:
    """Return the replicas with hardly any of the replicas' table scans; none unless all were sampled."""
    replicas = list_replica_names(run)
    if not _has_sampled_scans(run) or any(_read_scan_counter(run, name).count() < 2 for name in replicas):
        return set()
    scans = count_scans(run)
    threshold = _MAX_IDLE_SHARE * sum(scans[name] for name in replicas)
    return {name for name in replicas if scans[name] < threshold}


def _compute_scan_percents(runs: Sequence[Run]) -> pd.Series[int]:
    counts: pd.Series[int] = pd.DataFrame(map(count_scans, runs)).sum()
    return (100 * counts / counts.sum()).fillna(0).round().astype(int)


def _count_serving_connections(load: ComparedLoad) -> float:
    """Return the mean open connections of all serving nodes together; NaN if those nodes are unknown."""
    nodes = _find_serving_nodes(load)
    return sum(load.read_figure(node, "connections") for node in nodes) if nodes else math.nan


def _has_sampled_scans(run: Run) -> bool:
    """Return False if a student has renamed or removed the lab's sampled query."""
    samples = read_query_samples(run)
    return all("scans" in getattr(samples.get(f"scans on {node.name}"), "values", ()) for node in run.record.nodes)


def _read_scan_counter(run: Run, node: str) -> pd.Series[float]:
    return run.samples(f"scans on {node}")["scans"]


def count_scans(run: Run) -> pd.Series[int]:
    """Return each node's table scans during a load that has sampled them as "scans on NODE"."""
    counters = {node.name: _read_scan_counter(run, node.name) for node in run.record.nodes}
    return pd.Series({name: int(counter.diff().clip(lower=0).sum()) for name, counter in counters.items()})
