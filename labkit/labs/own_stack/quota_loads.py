"""Lab 4's comparison in which replicas can help: one more load in each step, with a CPU quota on every node."""

import time
from collections.abc import Sequence
from typing import Any

import pandas as pd

from labkit._internal.number_formatting import format_quantity
from labkit.analysis.frames.load_usage import list_load_usages
from labkit.analysis.report.side_by_side_table import format_usage
from labkit.clusters.capabilities import SupportsUsageMetrics
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import Declined
from labkit.kit.backend import capacity, table_scans
from labkit.kit.backend.probe import Probe, run_probe
from labkit.kit.http_api import ApiRequest
from labkit.kit.measuring.notebook_runs import record_after_cell
from labkit.kit.measuring.solo_readings import read_current_usage
from labkit.labs.own_stack.step_runs import READ_TARGETS, get_primary_name
from labkit.results.checkers.offered_load import MAX_ERROR_SHARE
from labkit.results.store import Run

_QUOTA_SHARE = 1 / 3  # Two replicas then need two thirds of the probe's load, which the backend has already served.
_MIN_QUOTA_CPUS = 0.1
_MAX_QUOTA_SHARE = 2 / 3  # A higher quota leaves the replicas too little to gain before another limit applies.
_MAX_DURATION_S = 8
_PROBE_S, _MAX_PROBE_USERS = 3.0, 256  # Each user of a probe is a thread.


def plan_load(
    stack: Cluster,
    reads: Sequence[ApiRequest],
    checks: pd.DataFrame,
    users: int,
    duration_s: float,
    step: str,
    earlier: Run | None,
) -> dict[str, Any]:
    """Plan a step's load with a quota. Raises Declined if it would be useless.

    `checks` has the nodes that now serve `reads`, and `earlier` is the last load with a quota before the move.
    """
    served_by = set(checks[table_scans.SERVED_BY]) & set(table_scans.NODE_GROUPS)
    if wrong := served_by - {READ_TARGETS[step]}:
        if step == "before" and earlier and len(earlier.record.nodes) == 1:  # like the first loads of a lone primary
            record_after_cell(earlier)
            return {}
        raise Declined(f"the {wrong.pop()} served the reads")
    if step == "after" and earlier:
        return _plan_repetition(earlier, reads)
    plan = _plan_from_probes(stack, reads, users, duration_s, checks[table_scans.LATENCY_S].to_dict())
    with stack.cpu_quota(plan["cpus"]):  # An engine that refuses the limit must not stop the lab.
        return plan


def get_quota(run: Run) -> float | None:
    """Return the primary's CPU quota during a load."""
    return list_load_usages(run)[0].quotas.get(get_primary_name(run))


def _plan_repetition(earlier: Run, reads: Sequence[ApiRequest]) -> dict[str, Any]:
    query = earlier.parameter("workload", str)
    if not (request := next((each for each in reads if each.name == query), None)):
        raise Declined(f"{query} is no longer one of the reads")
    if not (cpus := get_quota(earlier)):
        raise Declined("the quota of the load before the move was not measured")
    return {"cpus": cpus, "request": request} | {name: earlier.parameters[name] for name in ("vus", "duration_s")}


def _plan_from_probes(
    stack: Cluster, reads: Sequence[ApiRequest], users: int, duration_s: float, idle_latency_s: dict[Any, float]
) -> dict[str, Any]:
    """Choose the read that costs the primary the most CPU, a quota that limits it, and the users that fit."""
    measured = {each: _probe_cpus(stack.primary(), each, min(users, _MAX_PROBE_USERS)) for each in reads}
    request = max(measured, key=lambda each: measured[each][0])
    used_cpus, probe = measured[request]
    if probe.failed_share > MAX_ERROR_SHARE:
        raise Declined(f"over 1 % of {request.name} failed, so its CPU use does not show what quota fits")
    cpus = max(_MIN_QUOTA_CPUS, round(_QUOTA_SHARE * used_cpus, 2))
    if cpus > _MAX_QUOTA_SHARE * used_cpus:
        used = f"the primary used only {format_usage(100 * used_cpus)} % of a core"
        raise Declined(f"{used}, so the smallest quota, {cpus:g} CPU, would hardly limit it")
    duration_s = min(duration_s, _MAX_DURATION_S)
    # A backend that is slow even when idle needs more users, or they would limit the replicas before the quota does.
    needed_users = round(probe.requests_per_s * idle_latency_s[request.name])
    vus = min(users, max(needed_users, capacity.suggest_users(probe.requests_per_s * cpus / used_cpus, duration_s)))
    if vus < (replicas := len(stack.replicas())):  # A user has one request in flight.
        raise Declined(f"it would have only {format_quantity(vus, 'user')}, too few to keep {replicas} replicas busy")
    return {"cpus": cpus, "request": request, "vus": vus, "duration_s": duration_s}


def _probe_cpus(primary: Node, request: ApiRequest, users: int) -> tuple[float, Probe]:
    """Return the cores that the primary uses during a probe, and that probe."""
    first_cpu_s, start = _read_cpu_s(primary), time.monotonic()
    probe = run_probe(request, users, _PROBE_S)
    elapsed_s = time.monotonic() - start
    return (_read_cpu_s(primary) - first_cpu_s) / elapsed_s, probe


def _read_cpu_s(node: Node) -> float:
    cpu_s = read_current_usage(node.control).cpu_s if isinstance(node.control, SupportsUsageMetrics) else None
    if cpu_s is None:
        raise Declined("the primary's CPU use cannot be measured")
    return cpu_s
