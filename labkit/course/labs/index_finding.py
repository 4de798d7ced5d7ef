"""Lab 6's finding: what an index changed for the search, at each number of users."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from labkit._internal.number_formatting import (
    format_duration,
    format_number,
    format_percent,
    format_quantity,
    join_with_and,
)
from labkit.analysis import frames
from labkit.analysis.charts.notebook_output import CellOutput
from labkit.analysis.frames.observed_facts import list_run_facts
from labkit.analysis.frames.utilisation_and_validity import validity_problems
from labkit.analysis.summaries.run_warnings import group_warnings
from labkit.course.labs import lab_report
from labkit.course.provenance import kernel_page
from labkit.errors import BadInput
from labkit.kit.backend.failed_requests import is_wrong_request
from labkit.results.checkers.offered_load import MAX_ERROR_SHARE, has_too_many_errors
from labkit.results.schema import LoadBlock
from labkit.results.schema.answer import CONTAINER_EXIT_TAG
from labkit.results.schema.base import DEADLINE_EXCEEDED
from labkit.results.store import Run

_BEFORE, _AFTER = "no index", "index"
_STEPS = {_BEFORE: "Without the index", _AFTER: "With the index"}
# `Parallel Seq Scan on users` or `Bitmap Index Scan on users_names`, or `Index Scan using users_pkey`
_SCAN = re.compile(r"(?:Parallel )?(?:Seq|Bitmap Index|Index|Index Only) Scan(?: Backward)? (?:on|using) \S+")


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
    errors = frames.errors(run)
    has_failures = not errors.empty or has_too_many_errors(run._blocks_of(LoadBlock))
    wrong = errors.loc[[is_wrong_request(code) for code in errors["sqlstate"]], "requests"].sum()
    has_wrong_requests = wrong > MAX_ERROR_SHARE * run.table()["requests"].sum()
    has_crashed = any(fact.tag == CONTAINER_EXIT_TAG for fact in list_run_facts(run))
    has_other_problem = has_wrong_requests or has_crashed or bool(validity_problems(run))
    return bool(run.answer.problems) and has_failures and not has_other_problem


def build_finding(runs: Mapping[str, Sequence[Run]], plans: Mapping[str, str]) -> CellOutput:
    """Render the answer, and a line for each subject. Raises BadInput if a step is missing."""
    if missing := [step for step in _STEPS if not runs.get(step) or step not in plans]:
        raise BadInput(f"the loads or the plan of “{missing[0]}” are missing; run that cell first")
    named = {f"{step}, {_name_users(_count_users(run))}": run for step in _STEPS for run in runs[step]}
    overloaded = {name: run for name, run in named.items() if is_only_overloaded(run)}
    others = {name: run for name, run in named.items() if name not in overloaded}
    pairs = _pair_valid_loads(runs[_BEFORE], runs[_AFTER])
    lines = {
        "Throughput": _describe_ratios(pairs),
        "Latency": _describe_latency(pairs[-1]) if pairs else "",
        "Overload": _describe_overload(runs),
        "Plan": _describe_plans(plans[_BEFORE], plans[_AFTER]),
        "Comparison": "Each figure comes from one load, without a confidence interval: a ratio near 1 may be noise.",
        "Warnings": " ".join(text[0].upper() + text[1:] for text in _list_warnings(others, overloaded)),
    }
    return lab_report.build_finding_list(lines, others, _answer(pairs))


def _count_users(run: Run) -> int:
    return run.parameter("vus", int)


def _name_users(count: int) -> str:
    return format_quantity(count, "user")


def _pair_valid_loads(before: Sequence[Run], after: Sequence[Run]) -> list[_Pair]:
    """Pair the loads by their users. Abandoned requests take capacity, so an overloaded load would inflate a ratio."""
    first, second = ({_count_users(run): run for run in runs if not run.answer.problems} for runs in (before, after))
    return [_Pair(users, first[users], second[users]) for users in sorted(first.keys() & second.keys())]


def _answer(pairs: Sequence[_Pair]) -> str:
    """Give the figures at the most users, and no verdict: single loads have no confidence interval."""
    if not pairs:
        return "The loads give no ratio, because at each number of users, one of the two had too many failed requests."
    pair = pairs[-1]
    before, after = map(format_number, pair.read_figures("requests_per_s"))
    figures = f"{before} requests per second without the index and {after} with it"
    return f"With {_name_users(pair.users)}, the search served {figures}, a ratio of {format_number(pair.ratio, 2)}."


def _describe_ratios(pairs: Sequence[_Pair]) -> str:
    if len(pairs) < 2:
        return ""
    ratios = join_with_and(f"{format_number(pair.ratio, 2)} with {_name_users(pair.users)}" for pair in pairs)
    return f"The ratio of the throughput with the index to that without was {ratios}."


def _describe_latency(pair: _Pair) -> str:
    p50, p99 = (" to ".join(map(format_duration, pair.read_figures(column))) for column in ("p50_ms", "p99_ms"))
    return f"With {_name_users(pair.users)}, the median went from {p50}, and p99 from {p99}."


def _describe_overload(runs: Mapping[str, Sequence[Run]]) -> str:
    """Give the shares of failed requests in each overloaded load; empty if there is none."""
    failures = {step: [_describe_failures(run) for run in runs[step] if is_only_overloaded(run)] for step in _STEPS}
    if not any(failures.values()):
        return ""
    sentences = [f"{_STEPS[step]}, {'; '.join(clauses)}." for step, clauses in failures.items() if clauses]
    method = "Such a load gets no ratio. A timeout counts with its wait, so the latency is then a lower bound."
    return " ".join([*sentences, method])


def _describe_failures(run: Run) -> str:
    errors, requests = frames.errors(run), run.table()["requests"].sum()
    is_timeout = errors["sqlstate"] == DEADLINE_EXCEEDED
    counts = {
        f"timed out after {run.parameters['timeout_s']:g} s": errors.loc[is_timeout, "requests"].sum(),
        "got an error": errors.loc[~is_timeout, "requests"].sum(),
    }
    shares = [f"{format_percent(count / requests)} {outcome}" for outcome, count in counts.items() if count]
    users = _name_users(_count_users(run))
    return f"of the requests of {users}, {join_with_and(shares) if shares else 'none succeeded'}"


def _describe_plans(before: str, after: str) -> str:
    first, second = (", ".join(f"`{scan}`" for scan in dict.fromkeys(_SCAN.findall(plan))) for plan in (before, after))
    if not (first and second):  # as for a call of a function
        return ""
    return f"The plan has {first} both without and with the index." if first == second else f"{first} became {second}."


def _list_warnings(runs: Mapping[str, Run], overloaded: Mapping[str, Run]) -> Iterator[str]:
    """Yield each warning once, also of the student's own loads. An overloaded load has only its observed facts."""
    known = {run.id for run in (*runs.values(), *overloaded.values())}
    added = {f"your load {run.label or run.path.name}": run for run in kernel_page.list_added_runs()}
    for warning in group_warnings({**runs, **{name: run for name, run in added.items() if run.id not in known}}):
        yield f"{warning.runs}: {warning.text}"
    for name, run in overloaded.items():
        yield from (f"{name}: {fact.phrase}." for fact in list_run_facts(run))
