"""Lab 4's comparison in which replicas can help: one more load in each step, with a CPU quota on every node."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from labkit._internal.number_formatting import format_quantity
from labkit._internal.progress import print_notice
from labkit.analysis.frames import compared_loads
from labkit.analysis.report.side_by_side_table import format_usage
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.compose import saved_settings
from labkit.course.labs.own_stack import capacity, read_check
from labkit.course.labs.own_stack.discovery import rejected_requests
from labkit.course.labs.own_stack.discovery.backend_api import mask_text
from labkit.course.labs.own_stack.read_comparison import list_replica_names
from labkit.course.labs.own_stack.step_runs import (
    READ_TARGETS,
    Reads,
    get_load_facts,
    get_primary_name,
    get_step,
    group_by_query,
    select_quota_runs,
    store_load_facts,
)
from labkit.errors import Declined, LabkitError
from labkit.kit.http_api import ApiRequest
from labkit.kit.measuring.notebook_runs import record_after_cell
from labkit.results.store import Run, read_run

_QUOTA_SHARE = 1 / 3  # Two replicas then need two thirds of the first load, which the backend has already served.
_MIN_QUOTA_CPUS = 0.1
_MAX_QUOTA_SHARE = 2 / 3  # A higher quota leaves the replicas too little to gain before another limit applies.
_MAX_DURATION_S = 8
_SKIP_REASON = "why_no_quota"  # a fact of the first load, so that it survives a kernel restart


@dataclass(frozen=True)
class QuotaPlan:
    """The query, the quota of each node, and the size of the load. Both steps have the same plan."""

    query: str
    cpus: float
    vus: int
    duration_s: float


@dataclass(frozen=True)
class ReadLoad:
    """The arguments of one of lab 4's load tests: `request`, `vus`, `duration_s` and `label`."""

    request: ApiRequest | dict[str, ApiRequest]
    vus: int
    duration_s: float
    label: str


def plan_quota(first_loads: Mapping[str, Run], replicas: int = 0) -> QuotaPlan:
    """Plan the comparison from the loads before the move, by query. Raises Declined if a quota would show nothing."""
    loads = {query: compared_loads.list_loads(run)[0] for query, run in first_loads.items()}
    percents = {query: load.read_figure(get_primary_name(load.run), "cpu_percent") for query, load in loads.items()}
    if not (measured := [query for query in percents if percents[query] >= 0]):  # NaN if it was not measured
        raise Declined("the primary's CPU use was not measured")
    load = loads[query := max(measured, key=percents.__getitem__)]
    if not load.is_valid:
        raise Declined(f"the first load of {query} is not valid, so its CPU use does not show what quota fits")
    used_cpus = percents[query] / 100
    cpus = max(_MIN_QUOTA_CPUS, round(_QUOTA_SHARE * used_cpus, 2))
    if cpus > _MAX_QUOTA_SHARE * used_cpus:
        used = f"the primary used only {format_usage(percents[query])} % of a core"
        raise Declined(f"{used}, so the smallest quota, {cpus:g} CPU, would hardly limit it")
    duration_s = min(load.run.parameter("duration_s", float), _MAX_DURATION_S)
    served_per_s = load.request_figures["requests_per_s"]
    idle_latency_s = get_load_facts(load.run).get(read_check.LATENCY_S, {}).get(query, 0.0)
    # A backend that is slow even when idle needs more users, or they would limit the replicas before the quota does.
    needed_users = round(served_per_s * idle_latency_s)
    fitting_users = max(needed_users, capacity.suggest_users(served_per_s * cpus / used_cpus, duration_s))
    users = min(load.run.parameter("vus", int), fitting_users)
    if users < replicas:  # A user has one request in flight.
        raise Declined(f"it would have only {format_quantity(users, 'user')}, too few to keep {replicas} replicas busy")
    return QuotaPlan(query, cpus, users, duration_s)


@contextlib.contextmanager
def limit_nodes(
    stack: Cluster,
    step: str,
    reads: Reads,
    limited: Mapping[str, Run],
    define: Callable[[], list[ApiRequest]],
    label: str,
) -> Iterator[ReadLoad | None]:
    """Limit the nodes during the with-block, and yield its load. A failure is printed, and never stops the lab."""
    first_loads = reads.get("before", ())
    with contextlib.ExitStack() as limits:
        load = None
        with _report_failure(step, first_loads):
            get_step(reads, "before")
            if planned := _prepare_load(stack, step, first_loads, select_quota_runs(limited, first_loads), define):
                plan, request = planned
                limits.enter_context(saved_settings.limit_all_nodes(stack, plan.cpus))
                load = ReadLoad(request, plan.vus, plan.duration_s, label)
        with _report_failure(step, first_loads):
            yield load


@contextlib.contextmanager
def _report_failure(step: str, first_loads: Sequence[Run]) -> Iterator[None]:
    try:
        yield
    except LabkitError as error:
        text = f"There is no load with a CPU quota {step} the move: {mask_text(error.reason)}."
        print_notice(text, in_hand_in=True)
        if first_loads:
            _store_skip_reason(first_loads, text)


def _store_skip_reason(first_loads: Sequence[Run], text: str) -> None:
    first = read_run(first_loads[0].path)  # The notebook's own Run may lack fields that were stored since.
    store_load_facts(first, {**get_load_facts(first), _SKIP_REASON: text})


def _prepare_load(
    stack: Cluster,
    step: str,
    first_loads: Sequence[Run],
    earlier: Mapping[str, Run],
    define: Callable[[], list[ApiRequest]],
) -> tuple[QuotaPlan, ApiRequest] | None:
    """Return the plan and its request; None if this step needs no load. Raises Declined if it would show nothing."""
    if step == "after" and not earlier:
        print_notice("No load with a CPU quota has followed the first loads, so there is none after the move.")
        return None
    _store_skip_reason(first_loads, "")
    plan = plan_quota(group_by_query(first_loads), len(stack.replicas()))
    requests = {request.name: request for request in rejected_requests.wait_for_backend(define)}
    if plan.query not in requests:
        raise Declined(f"{plan.query} is no longer one of the reads")
    served_by = read_check.find_serving_nodes(stack, [requests[plan.query]])["served_by"].iloc[0]
    if served_by in READ_TARGETS.values() and served_by != READ_TARGETS[step]:
        if step in earlier:  # as when the lab has kept the loads of a lone primary
            record_after_cell(earlier[step])
            return None
        raise Declined(f"the {served_by} served {plan.query}")
    return plan, requests[plan.query]


def explain_missing_quota(first_loads: Sequence[Run], limited: Mapping[str, Run], *, is_wanted: bool) -> str:
    """Say why no pair of loads with a quota has followed `first_loads`; "" if the user did not ask for one."""
    if reason := get_load_facts(read_run(first_loads[0].path)).get(_SKIP_REASON):
        return str(reason)
    has_begun = bool(select_quota_runs(limited, first_loads))
    if not (is_wanted or has_begun):
        return ""
    return f"The load with a CPU quota {'after' if has_begun else 'before'} the move was not run, or was interrupted."


def suggest_quota(first_loads: Sequence[Run]) -> str:
    """Suggest `allow_quota` if a quota would limit the primary; otherwise return ""."""
    try:
        plan = plan_quota(group_by_query(first_loads), len(list_replica_names(first_loads[0])))
    except Declined:
        return ""
    return (
        "To see what replicas with CPU of their own would gain, set `allow_quota = True`, and run the next cell "
        f"before you move the reads. It limits each PostgreSQL container to {plan.cpus:g} CPU for one short load."
    )
