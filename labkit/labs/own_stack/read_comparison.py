"""Lab 4's read loads, before and after the move. The table, the chart and the finding share their figures."""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import pandas as pd

from labkit._internal.number_formatting import format_number, format_quantity, join_with_and
from labkit._internal.remedies import make_text_remedy
from labkit.analysis.formatting import capitalize_first
from labkit.analysis.frames.compared_loads import ComparedLoad
from labkit.analysis.frames.load_usage import list_load_usages
from labkit.analysis.html_charts import Chart
from labkit.analysis.report.side_by_side_table import format_usage
from labkit.analysis.statistics.change import IntervalKind
from labkit.analysis.summaries.load_comparison import LoadComparison, estimate_change
from labkit.errors import RunNotFound
from labkit.kit.backend.table_scans import NO_NODE, NODE_GROUPS, SERVED_BY
from labkit.labs import read_finding
from labkit.labs.own_stack import replica_scans, step_runs
from labkit.labs.own_stack.quota_loads import get_quota
from labkit.labs.own_stack.step_runs import READ_TARGETS, Pair, Reads, get_load_facts, get_primary_name
from labkit.results.store import Run

_FEW_REQUESTS = 100  # Below this, a single request changes the result by over 1 %.
_CHECKSUMS = {"indexes": "the indexes", "requests": "the requests", "definitions": "the requests"}
_MIN_PRIMARY_SCANS = 0.1  # per request; a node with fewer serves only health checks or the like
_MAX_ROW_CHANGE = 0.01  # the lab's own checks register some users
_MORE_CONNECTIONS_RATIO, _MORE_CONNECTIONS_COUNT = 1.4, 3  # A pool that grows on demand varies by a few connections.


def compare_reads(reads: Reads) -> ReadComparison:
    """Return the comparison of the lab's read loads, in pairs or in turns. Raises RunNotFound if a step is missing."""
    if step_runs.took_turns(reads):
        return ReadComparison([dict.fromkeys(READ_TARGETS, step_runs.get_step(reads, "after"))], in_turns=True)
    if not (comparison := ReadComparison(step_runs.list_pairs(reads))).queries:
        remedy = make_text_remedy("run the cell of the first loads again, with the reads on the primary")
        raise RunNotFound("no query was measured both before and after the move", remedy=remedy)
    return comparison


@dataclass(frozen=True)
class ReadComparison:
    """One or more pairs of loads, which each figure pools. A run `in_turns` has both steps of its pair as its arms."""

    pairs: Sequence[Pair]
    in_turns: bool = False

    @property
    def queries(self) -> list[str]:
        """The queries that every pair has measured in both steps."""
        steps = [runs for pair in self.pairs for runs in pair.values()]
        return [query for query in steps[0] if all(query in runs for runs in steps)]

    @property
    def is_one_pair(self) -> bool:
        return len(self.pairs) == 1 and not self.in_turns

    @property
    def runs(self) -> dict[str, Run]:
        """All runs, by names such as "get-user, before", or with several pairs "get-user, before 2"."""
        if self.in_turns:
            return {f"{query}, {step_runs.IN_TURNS}": run for query, run in self.pairs[0]["after"].items()}
        return {
            f"{query}, {step} {number}" if len(self.pairs) > 1 else f"{query}, {step}": pair[step][query]
            for number, pair in enumerate(self.pairs, 1)
            for step, query in itertools.product(READ_TARGETS, self.queries)
        }

    @property
    def runs_by_query(self) -> dict[str, dict[str, list[Run]]]:
        """Each query's runs for `tables.side_by_side`."""
        return {query: self._title_runs([query]) for query in self.queries}

    def _title_runs(self, queries: Sequence[str]) -> dict[str, list[Run]]:
        """Return the runs of some queries by step, in the order of their pairs; turns are listed by query."""
        if self.in_turns:
            return {query: [self.pairs[0]["after"][query]] for query in queries}
        return {step: [pair[step][query] for pair in self.pairs for query in queries] for step in READ_TARGETS}

    @property
    def shown_pair(self) -> Pair:
        """The runs whose limits the lab names."""
        return {step: {query: runs[query] for query in self.queries} for step, runs in self.pairs[0].items()}

    @cached_property
    def _loads(self) -> dict[str, Sequence[ComparedLoad]]:
        groups = LoadComparison(self._title_runs(self.queries), paired=True).groups
        return {group.name: group.loads for group in groups if group.workload in self.queries}

    @cached_property
    def finding(self) -> read_finding.Finding:
        """The answer and the lines on the reads. Table scans that show no move replace the answer."""
        answer, lines = read_finding.describe_backend_reads(self._title_runs(self.queries))
        if not lines:
            return read_finding.NO_VALID_RUN
        return read_finding.Finding(self._describe_unmoved() or answer, lines)

    def _list_wrong_nodes(self) -> Iterator[tuple[str, str, str]]:
        """Yield the query, the step and the serving nodes wherever `check_reads` found others than the step's."""
        for pair, (step, target) in itertools.product(self.pairs, READ_TARGETS.items()):
            served_by = get_load_facts(pair[step][self.queries[0]], step).get(SERVED_BY, {})
            yield from (
                (query, step, served_by[query]) for query in self.queries if served_by.get(query, target) != target
            )

    def _describe_unmoved(self) -> str:
        """Say which reads the table scans do not show to have moved; "" if all have."""
        if not (unmoved := dict.fromkeys(query for query, _, _ in self._list_wrong_nodes())):
            return ""
        if not (moved := [query for query in self.queries if query not in unmoved]):
            return "The table scans do not show that the reads moved to the replicas."
        names, others = join_with_and(moved), join_with_and(unmoved)
        return f"The reads of {names} moved to the replicas, but the table scans show no move of {others}."

    def describe_idle_replicas(self) -> str:
        """Name the replicas that the first loads after the move left out; "" if there were none."""
        scans = get_load_facts(self.pairs[0]["after"][self.queries[0]]).get(replica_scans.FACT, {})
        return replica_scans.describe_idle_replicas(scans)

    def tabulate_scans(self) -> pd.DataFrame:
        """Return the replicas' share of each query's table scans in `check_reads`, in percent, by step."""
        shares = {}
        for step, runs in self.shown_pair.items():
            facts = get_load_facts(runs[self.queries[0]], step)
            scans = pd.DataFrame({nodes: facts.get(nodes, {}) for nodes in NODE_GROUPS}, self.queries, dtype=float)
            shares[step] = 100 * scans["replicas"] / scans.sum(axis="columns")
        return pd.DataFrame(shares).rename_axis("query")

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
        before, after = self.pairs[0]["before"][self.queries[0]], self.pairs[-1]["after"][self.queries[0]]
        first, last = ({**run.parameters, **get_load_facts(run)} for run in (before, after))
        differing = {name for name in first.keys() & last.keys() if first[name] != last[name]}
        changes = [
            f"{name} from {first[name]:g} to {last[name]:g}" for name in ("vus", "duration_s") if name in differing
        ]
        if "rows" in differing and not math.isclose(first["rows"], last["rows"], rel_tol=_MAX_ROW_CHANGE):
            changes.append(f"the table from {first['rows']:,} to {last['rows']:,} rows")
        changes += dict.fromkeys(subject for name, subject in _CHECKSUMS.items() if name in differing)
        return [f"Besides the move, these changed between the loads: {join_with_and(changes)}."] if changes else []

    def describe_method(self) -> str:
        """Say in one sentence how the loads were compared, and what weakens that comparison."""
        users = format_quantity(self.pairs[-1]["after"][self.queries[0]].parameter("vus", int), "user")
        if self.in_turns:
            clauses = [f"a backend from before the move and one from after it took turns, each with {users}"]
        else:
            clauses = [f"each query had {format_quantity(len(self.pairs), 'pair')} of loads, with {users}"]
        for query, step, nodes in dict.fromkeys(self._list_wrong_nodes()):
            clauses.append(f"{nodes if nodes == NO_NODE else f'the {nodes}'} served {query} {step} the move")
        if self._has_fixed_order():
            clauses.append("all pairs ran in the same order, so a steady drift of the machine looks like a change")
        measured = dict.fromkeys(query for runs in self.pairs[0].values() for query in runs)
        if unpaired := [query for query in measured if query not in self.queries]:
            clauses.append(
                f"{join_with_and(unpaired)} did not run on both sides of the move, so there is no comparison"
            )
        if self.list_warnings():
            clauses.append("other conditions changed too (see the warnings)")
        if added := self._find_added_connections():
            clauses.append(f"with {join_with_and(added)}, the serving nodes also had more open connections")
        return capitalize_first("; ".join(clauses)) + "."

    def _has_fixed_order(self) -> bool:
        """Return whether a confidence interval comes from pairs whose loads all ran in the same order."""
        valid = [loads for loads in self._loads.values() if all(load.is_valid for load in loads)]
        changes = [estimate_change(before, after, "requests_per_s") for before, after in valid]
        return any(change.kind is IntervalKind.PAIRS_IN_ONE_ORDER for change in changes)

    def _find_added_connections(self) -> dict[str, tuple[float, float]]:
        """Return the connections before and after the move, for each query with a clear increase."""
        if self.in_turns or any(self._list_wrong_nodes()):  # In turns, both backends' pools stay open.
            return {}
        added = {}
        for query, (first, second) in self._loads.items():
            before = first.read_figure(get_primary_name(first.run), "connections")
            after = sum(second.read_figure(name, "connections") for name in _list_serving_nodes(second.run, query))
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


def _list_serving_nodes(after: Run, query: str) -> list[str]:
    """List the replicas, and the primary if `check_reads` has found that it still serves a share of a query."""
    has_primary = get_load_facts(after).get("primary", {}).get(query, 0) >= _MIN_PRIMARY_SCANS
    return [node.name for node in after.record.nodes if node.role == "replica" or has_primary]


def describe_quota_comparison(runs: Mapping[str, Run]) -> str:
    """Describe the throughput of the loads with a CPU quota, which are given by step."""
    (group,) = LoadComparison(runs).groups
    quotas = set(map(get_quota, runs.values())) - {None}
    quota = f"At {quotas.pop():g} cores" if len(quotas) == 1 else "With a CPU quota"
    users = format_quantity(runs["after"].parameter("vus", int), "user")
    fewest = min(int(run.table()["requests"].sum()) for run in runs.values())
    few = f"; a load had as few as {format_quantity(fewest, 'request')}" if fewest < _FEW_REQUESTS else ""
    return f"{quota} for each server, and with {users}, {_describe_change(group.name, *group.loads)}{few}."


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
    return f"{name} went from {format_number(change.baseline)} to {format_number(change.other)} per second"
