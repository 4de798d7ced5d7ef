"""Why lab 4's throughput was what it was: each load's limit, and what would raise it."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace

from labkit._internal.number_formatting import format_number
from labkit.analysis.frames.load_usage import DOCKER_PROXY, LoadUsage, list_load_usages
from labkit.analysis.frames.outside_backend import list_backend_processes
from labkit.analysis.frames.row_helpers import filter_rows, group_by
from labkit.analysis.frames.saturation_rules import OTHER_PROGRAMS, Saturation, find_saturation
from labkit.analysis.html_charts.cpu_shares import build_cpu_shares_chart
from labkit.analysis.html_charts.markup import tag
from labkit.analysis.html_charts.notebook_output import CellOutput, build_html_output
from labkit.analysis.summaries.html import render_inline_code
from labkit.kit.backend import request_costs
from labkit.labs.own_stack.step_runs import get_load_facts
from labkit.results.store import Run

_MIN_SESSIONS_PER_REQUEST = 0.1  # A new session costs about as much CPU as ten look-ups by key, or more.
_MIN_SESSIONS_PER_S = 10.0  # A pool that only grows to its size opens fewer.


class ReadLimits:
    """The limits of some loads, which are given by step and query. A run in turns has an arm for each step."""

    def __init__(self, runs_by_step: Mapping[str, Mapping[str, Run]]) -> None:
        queries = next(iter(runs_by_step.values()))
        self._runs = {(query, step): runs[query] for query in queries for step, runs in runs_by_step.items()}
        self._usages = {(query, step): _select_usage(run, step) for (query, step), run in self._runs.items()}
        first = next(iter(queries))
        self._facts = {f"{step} the move": get_load_facts(runs[first], step) for step, runs in runs_by_step.items()}
        self._limits = {key: find_saturation(usage) for key, usage in self._usages.items()}
        self._reconnecting = [key for key, usage in self._usages.items() if _opens_many_sessions(usage)]

    @property
    def is_labkit_a_limit(self) -> bool:
        return any(limit.kind == "generator" for limit in self._limits.values())

    @property
    def has_failure_cause(self) -> bool:
        return any(limit.failure_causes for limit in self._limits.values())

    def build_outputs(self, notes: Sequence[str] = ()) -> list[CellOutput]:
        """Render a sentence for each limit, the `notes`, and the bars of CPU use."""
        by_limit = group_by(self._limits, lambda key: self._name_limit(key) or self._limits[key].text)
        items = [
            tag("li", tag("b", f"{self._title_loads(keys)}."), " ", render_inline_code(self._describe_limit(keys)))
            for keys in by_limit.values()
        ]
        items += [tag("li", render_inline_code(note)) for note in notes if note]
        titled = {
            query if len(list_load_usages(run)) > 1 else f"{query}, {step}": run
            for (query, step), run in self._runs.items()
        }
        chart = build_cpu_shares_chart(titled)
        return [build_html_output(tag("ul", items)), *chart.to_cell_outputs()]

    def _title_loads(self, keys: Sequence[tuple[str, str]]) -> str:
        """Return words such as "get-user, before and after"."""
        if len(keys) == len(self._runs) > 1:
            return "All loads"
        by_query = group_by(keys, lambda key: key[0])
        return "; ".join(f"{query}, {' and '.join(step for _, step in loads)}" for query, loads in by_query.items())

    def _describe_limit(self, keys: Sequence[tuple[str, str]]) -> str:
        """State the limit that some loads share, with the figures of the last one."""
        query, step = keys[-1]
        limit = self._limits[query, step]
        has_other_figures = any(self._limits[key].evidence != limit.evidence for key in keys)
        source = f"for {query} {step} the move, " if has_other_figures else ""
        resource = self._rename_backend(limit.resource, keys[-1])
        return replace(limit, resource=resource, evidence=source + limit.evidence).text

    def _name_limit(self, key: tuple[str, str]) -> str:
        """Name a load's limit without its figures, so that equal limits get the same words; "" if it is unknown."""
        limit = self._limits[key]
        if limit.kind == "machine" and limit.node == OTHER_PROGRAMS:
            return f"{limit.resource} (busy with {limit.consumer})"
        return self._rename_backend(limit.resource, key)

    def _rename_backend(self, phrase: str, key: tuple[str, str]) -> str:
        """Call both backends of a run in turns "the backend", because one is a copy of the other."""
        names = {arm: backend.name for arm, backend in self._runs[key].record.arm_backends.items() if backend.name}
        if not {"before", "after"} <= set(names):
            return phrase
        whole_name = rf"(?<= ){re.escape(names[key[1]])}(?![^ ,])"  # "api" in "of api, and", but not in "of api-db"
        return re.sub(whole_name, "the backend", phrase)

    def _advise(self, key: tuple[str, str], *, scans_table: bool) -> str:
        """Name what would raise a load's limit. Loads that share a limit agree on whether cores are lacking."""
        if key in self._reconnecting and not scans_table and self._limits[key].kind != "generator":
            return "a pool that keeps its connections open"
        sharing = [other for other in self._limits if self._name_limit(other) == self._name_limit(key)]
        lacks_core = any(_lacks_spare_core(self._usages[other], self._limits[other].node) for other in sharing)
        remedy = _suggest_remedy(self._limits[key], self._usages[key], scans_table=scans_table, lacks_core=lacks_core)
        return self._rename_backend(remedy, key)

    def list_explanations(self) -> list[str]:
        """List the facts about costly requests, and what would raise the known limits."""
        scanning = request_costs.list_scanning_queries(self._facts)
        by_remedy = group_by(self._limits, lambda key: self._advise(key, scans_table=key[0] in scanning))
        advice = [
            f"What would probably raise the throughput{self._name_loads(keys)}: {remedy}."
            for remedy, keys in by_remedy.items()
            if remedy
        ]
        return [*request_costs.describe_costs(self._facts), *self._describe_reopening_pool(), *advice]

    def _describe_reopening_pool(self) -> list[str]:
        """Return a sentence if the backend kept opening connections under load, but not for a request alone."""
        if not (keys := self._list_reopening_loads()):
            return []
        rate = format_number(max(_count_sessions_per_s(self._usages[key]) for key in keys), 2)
        return [
            f"Under load, the backend opened up to {rate} connections per second{self._name_loads(keys)} "
            "(`pg_stat_database.sessions`). Its pool probably closes those above its minimum size."
        ]

    def _list_reopening_loads(self) -> list[tuple[str, str]]:
        without_pool = request_costs.list_connecting_queries(self._facts)
        return [(query, step) for query, step in self._reconnecting if query not in without_pool]

    def _describe_failure_causes(self) -> list[str]:
        """State the facts that explain failed requests: the first of each type, because the warnings have them all."""
        sentences: dict[str, str] = {}
        for (query, step), limit in self._limits.items():
            for fact in limit.failure_causes:
                sentences.setdefault(fact.tag, f"{fact.phrase} ({query}, {step} the move).")
        return list(sentences.values())

    def summarize(self) -> str:
        """Name the limits in one sentence, with the needless costs of requests, after any cause of failures."""
        by_limit = group_by(self._limits, self._name_limit)
        clauses = [f"{limit}{self._name_loads(keys)}" for limit, keys in by_limit.items() if limit]
        parts = [f"The limit was probably {', and '.join(clauses)}"] if clauses else []
        if unknown := by_limit.get(""):
            reason = f": {self._limits[unknown[0]].evidence}" if not clauses else ""
            parts.append(f"{'it' if clauses else 'The limit'} is unknown{self._name_loads(unknown)}{reason}")
        parts += [f"{query} scans a large table" for query in request_costs.list_scanning_queries(self._facts)]
        if connecting := request_costs.name_connecting_queries(self._facts):
            parts.append(f"the backend opens a connection for each request of {connecting}")
        if reopening := self._list_reopening_loads():
            parts.append(f"under load, the backend kept opening new connections{self._name_loads(reopening)}")
        parts += self._describe_unmeasured_backends()
        return " ".join([*self._describe_failure_causes(), "; ".join(parts) + "."])

    def _describe_unmeasured_backends(self) -> list[str]:
        by_clause = group_by(self._limits, lambda key: self._limits[key].unmeasured_backend)
        return [f"{clause}{self._name_loads(keys)}" for clause, keys in by_clause.items() if clause]

    def _name_loads(self, keys: Sequence[tuple[str, str]]) -> str:
        """Return words such as " for get-user" or " before the move"; empty if `keys` are all loads."""
        if len(keys) == len(self._runs):
            return ""
        steps = {step for _, step in keys}
        if len(steps) == 1 and len(keys) == len({query for query, _ in self._runs}):
            return f" {keys[0][1]} the move"
        names = [
            query if len(of_query) > 1 else f"{query} {of_query[0][1]} the move"
            for query, of_query in group_by(keys, lambda key: key[0]).items()
        ]
        return " for " + " and for ".join(names)


def _select_usage(run: Run, step: str) -> LoadUsage:
    usages = list_load_usages(run)
    return next((usage for usage in usages if usage.arm == step), usages[0])


def _count_sessions_per_s(usage: LoadUsage) -> float:
    """Return the rate of pg_stat_database.sessions over all nodes; 0 if it was not sampled, as up to labkit 0.14."""
    rates = filter_rows(usage.samples, metric="sessions_per_s")
    return float(rates.groupby("node", observed=True)["value"].mean().sum())


def _opens_many_sessions(usage: LoadUsage) -> bool:
    requests_per_s = usage.average(lambda block: block.measured / block.measured_s)
    return _count_sessions_per_s(usage) >= max(_MIN_SESSIONS_PER_S, _MIN_SESSIONS_PER_REQUEST * requests_per_s)


def _lacks_spare_core(usage: LoadUsage, name: str) -> bool:
    if not usage.is_generator_on_machine and name in list_backend_processes(usage.run):
        return False  # The measured cores are those of Docker's virtual machine, which this backend does not use.
    return usage.cpu is not None and usage.cpu.idle < 1


def _suggest_remedy(limit: Saturation, usage: LoadUsage, *, scans_table: bool, lacks_core: bool) -> str:
    """Name what would raise a limit; "" if the limit is unknown, or if its figures suggest no remedy."""
    is_node = limit.node in usage.nodes
    if scans_table and is_node and limit.resource:
        return "an index with which the query reads fewer rows"
    match limit.kind:
        case "quota" if limit.is_cpuset:
            return f"more cores in {limit.resource}"
        case "quota":
            return "more replicas, or a higher quota" if is_node else f"a higher CPU limit for {limit.node}"
        case "one core":
            cores = ", and cores for them" if lacks_core else ""
            return f"more worker processes in {limit.node}{cores}"
        case "generator":
            return "more load generators, which the option `processes` of `load_test` starts"
        case "machine" if limit.node != OTHER_PROGRAMS:
            return "replicas with CPU of their own" if is_node else _suggest_more_cores(limit.node, usage)
    return ""


def _suggest_more_cores(consumer: str, usage: LoadUsage) -> str:
    """Name the remedy for a full machine whose largest consumer is no node. One worker cannot use a second core."""
    if consumer in usage.server_cores and consumer != DOCKER_PROXY:
        return f"more cores, and more worker processes in {consumer} unless it can already use them"
    return "more cores"
