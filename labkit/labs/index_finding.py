"""Lab 6's finding: what an index changed for the search, at each number of users."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from labkit._internal.number_formatting import (
    MIB,
    format_count,
    format_duration,
    format_min_to_max,
    format_number,
    format_percent,
    format_quantity,
    join_with_and,
)
from labkit.analysis import frames
from labkit.analysis.frames.observed_facts import describe_max_connections, find_refused_connections, list_run_facts
from labkit.analysis.frames.utilisation_and_validity import validity_problems
from labkit.analysis.html_charts.notebook_output import CellOutput
from labkit.analysis.report.markdown_text import format_code_span
from labkit.analysis.summaries.run_warnings import group_warnings
from labkit.errors import BadInput
from labkit.kit.backend.failed_requests import compute_failed_share, has_wrong_requests
from labkit.kit.backend.index_use import IndexUse
from labkit.kit.backend.plans import Plan
from labkit.labs import lab_report
from labkit.labs.provenance import kernel_page
from labkit.results.checkers.offered_load import has_too_many_errors
from labkit.results.schema import LoadBlock
from labkit.results.schema.answer import CONTAINER_EXIT_TAG
from labkit.results.schema.base import DEADLINE_EXCEEDED
from labkit.results.store import Run

BEFORE, AFTER = "no index", "index"
_STEPS = {BEFORE: "Without the index", AFTER: "With the index"}
_MIN_CLEAR_RATIO = 1.5  # Single loads of one configuration can differ by tens of percent.
# `Parallel Seq Scan on users` or `Bitmap Index Scan on users_names`, or `Index Scan using users_pkey`
_SCAN = re.compile(r'(?:Parallel )?(?:Seq|Bitmap Index|Index|Index Only) Scan(?: Backward)? (?:on|using) (?:".+?"|\S+)')


class _Pair(NamedTuple):
    """The valid loads of one number of users, without and with the index."""

    users: int
    before: Run
    after: Run

    def read_figures(self, column: str) -> tuple[float, float]:
        return float(self.before.table()[column].iloc[0]), float(self.after.table()[column].iloc[0])

    @property
    def ratio(self) -> float:
        before, after = self.read_figures("requests_per_s")
        return after / before


def is_only_overloaded(run: Run) -> bool:
    """Return whether requests that timed out or failed under load are the only reason why a run is not valid."""
    has_failures = not frames.errors(run).empty or has_too_many_errors(run._blocks_of(LoadBlock))
    has_crashed = any(fact.tag == CONTAINER_EXIT_TAG for fact in list_run_facts(run))
    has_other_problem = has_wrong_requests(run) or has_crashed or bool(validity_problems(run))
    return bool(run.answer.problems) and has_failures and not has_other_problem


def check_steps(runs: Mapping[str, Sequence[Run]], plans: Mapping[str, str]) -> None:
    """Raise BadInput unless both steps have loads and a plan."""
    if missing := [step for step in _STEPS if not runs.get(step) or step not in plans]:
        raise BadInput(f"the loads or the plan of “{missing[0]}” are missing; run that cell first")


def build_finding(runs: Mapping[str, Sequence[Run]], plans: Mapping[str, str], use: IndexUse) -> CellOutput:
    """Render the answer, and a line for each subject. An index that the search ignored gets no ratio."""
    named = {f"{step}, {_name_users(_count_users(run))}": run for step in _STEPS for run in runs[step]}
    overloaded = {name: run for name, run in named.items() if is_only_overloaded(run)}
    others = {name: run for name, run in named.items() if name not in overloaded}
    pairs = [] if use.is_ignored else _pair_valid_loads(runs[BEFORE], runs[AFTER])
    lines: dict[str, str | list[str]] = {
        "Throughput": _describe_throughput(pairs),
        "Latency": _describe_latency(pairs[-1]) if pairs else "",
        "Overload": _describe_overload(runs),
        "Plan": _describe_plans(plans[BEFORE], plans[AFTER], use),
        "Index": _describe_index(use),
        "Warnings": [text[0].upper() + text[1:] for text in _list_warnings(others, overloaded)],
    }
    return lab_report.build_finding_list(
        lines, others, describe_ignored_index(use) if use.is_ignored else _answer(pairs)
    )


def describe_ignored_index(use: IndexUse) -> str:
    """Say that the search did not use the index, or scanned it for only a few of the requests."""
    names = join_with_and(format_code_span(index.name) for index in use.indexes)
    subject = f"the index {names}" if len(use.indexes) == 1 else f"the indexes {names}"
    if use.scans == 0:
        return f"The search did not use {subject}."
    searches = format_quantity(use.searches, "search", "searches")
    return f"Most searches did not use {subject}: {searches} caused {format_quantity(use.scans, 'scan')}."


def format_size(use: IndexUse) -> str:
    return f"{format_number(sum(index.size_bytes for index in use.indexes) / MIB)} MiB"


def _count_users(run: Run) -> int:
    return run.parameter("vus", int)


def _name_users(count: int) -> str:
    return format_quantity(count, "user")


def _pair_valid_loads(before: Sequence[Run], after: Sequence[Run]) -> list[_Pair]:
    """Pair the loads by their users. Abandoned requests take capacity, so an overloaded load would inflate a ratio."""
    first, second = ({_count_users(run): run for run in runs if not run.answer.problems} for runs in (before, after))
    return [_Pair(users, first[users], second[users]) for users in sorted(first.keys() & second.keys())]


def _answer(pairs: Sequence[_Pair]) -> str:
    """Give the figures at the most users. Single loads have no confidence interval, so a small ratio is no gain."""
    if not pairs:
        return "The loads give no ratio, because at each number of users, too many requests failed in at least one."
    pair = pairs[-1]
    before, after = map(format_number, pair.read_figures("requests_per_s"))
    users = _name_users(pair.users)
    if pair.ratio < _MIN_CLEAR_RATIO:
        return f"With {users}, the search served {after} requests per second with the index, and {before} without it."
    gain = f"{format_number(pair.ratio, 2)} times as many requests"
    return f"With the index, the search served {gain}: {after} per second instead of {before}, with {users}."


def _describe_throughput(pairs: Sequence[_Pair]) -> str:
    """Give the figures at the numbers of users that the answer lacks."""
    clauses = [
        f"from {' to '.join(map(format_number, pair.read_figures('requests_per_s')))} with {_name_users(pair.users)}"
        for pair in pairs[:-1]
    ]
    figures = f"The requests per second went {', and '.join(clauses)}. " if clauses else ""
    return f"{figures}Each figure is one load, so a small difference may be noise." if pairs else ""


def _describe_latency(pair: _Pair) -> str:
    p50, p99 = (" to ".join(map(format_duration, pair.read_figures(column))) for column in ("p50_ms", "p99_ms"))
    return f"With {_name_users(pair.users)}, the median went from {p50}, and p99 from {p99}."


def _describe_overload(runs: Mapping[str, Sequence[Run]]) -> str:
    """Give each overloaded series a sentence, or both one if they are alike; empty if there is none."""
    failures = {step: _describe_failures(runs[step]) for step in _STEPS}
    if failures[BEFORE] and failures[BEFORE] == failures[AFTER]:
        return f"Both without and with the index, {failures[BEFORE]}"
    return " ".join(f"{_STEPS[step]}, {text}" for step, text in failures.items() if text)


def _describe_failures(loads: Sequence[Run]) -> str:
    """Describe a series' overloaded loads, with the observed causes; empty if there is none."""
    overloaded = sorted(filter(is_only_overloaded, loads), key=_count_users)
    if not overloaded:
        return ""
    *fewer, most = map(_count_users, overloaded)
    users = join_with_and([*map(format_count, fewer), _name_users(most)])
    shares = format_min_to_max(map(compute_failed_share, overloaded), format_percent)
    sentence = f"{shares} of the requests failed with {users}"
    causes = dict.fromkeys(cause for run in overloaded for cause in _list_failure_causes(run))
    return f"{sentence}: {', and '.join(causes)}." if causes else f"{sentence}."


def _list_failure_causes(run: Run) -> Iterator[str]:
    errors, refused = frames.errors(run), find_refused_connections(run)
    is_timeout = errors["sqlstate"] == DEADLINE_EXCEEDED
    if is_timeout.any():
        yield f"requests timed out after {run.parameters['timeout_s']:g} s"
    if refused.total:
        yield f"PostgreSQL refused connections{describe_max_connections(run, refused.nodes)}"
    if errors.loc[~is_timeout, "requests"].sum() > refused.total:
        yield "requests got an error"


def _describe_plans(before: str, after: str, use: IndexUse) -> str:
    first, second = (", ".join(map(format_code_span, dict.fromkeys(_SCAN.findall(plan)))) for plan in (before, after))
    if not (first and second):  # as for a call of a function
        return ""
    values = f"With {format_code_span(after.bindings)}, the" if isinstance(after, Plan) and after.bindings else "The"
    if first == second:
        return f"{values} plan has {first}, both without and with the index."
    if use.is_ignored and use.planned_scans:
        return f"{values} plan of `EXPLAIN` has {second}, unlike most of the backend's searches."
    return f"{values} plan changed from {first} to {second}."


def _describe_index(use: IndexUse) -> str:
    searches = format_quantity(use.searches, "successful search", "successful searches")
    scans = f"`idx_scan` counted {format_quantity(use.scans, 'scan')} during {searches} and the warm-ups"
    if use.open_transactions:
        scans += f"; it lacks the scans of {format_quantity(use.open_transactions, 'open transaction')}"
    collation = format_code_span(use.collation)
    return f"The size is {format_size(use)}, and {scans}. The database's collation is {collation}."


def _list_warnings(runs: Mapping[str, Run], overloaded: Mapping[str, Run]) -> Iterator[str]:
    """Yield each warning once, also of the student's own loads. An overloaded load has only observed facts."""
    known = {run.id for run in (*runs.values(), *overloaded.values())}
    added = {f"your load {run.label or run.path.name}": run for run in kernel_page.list_added_runs()}
    for warning in group_warnings({**runs, **{name: run for name, run in added.items() if run.id not in known}}):
        yield f"{warning.runs}: {warning.text}"
    for name, run in overloaded.items():
        yield from (f"{name}: {fact.phrase}." for fact in list_run_facts(run) if not fact.is_connection_limit)
