"""The steps around lab 4's read loads: the login, the check of the serving nodes, the warm-up, and the later checks."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import pandas as pd

from labkit._internal.progress import print_notice
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.compose.separate_servers import REPLICA_ADVICE
from labkit.course.labs.own_stack import capacity, read_check, request_costs, second_backend
from labkit.course.labs.own_stack.discovery import rejected_requests
from labkit.course.labs.own_stack.discovery.backend_api import BackendApi, describe_request, has_new_users_values
from labkit.course.labs.own_stack.discovery.user_table import find_user_table
from labkit.course.labs.own_stack.read_comparison import SERVED_BY
from labkit.course.labs.own_stack.step_runs import QUERIES, READ_TARGETS, SECOND_BACKEND, get_start
from labkit.errors import Declined
from labkit.kit.http_api import ApiRequest
from labkit.results.store import Run

Workload = ApiRequest | dict[str, ApiRequest]
"""A query's request, or for turns its requests to the backends "before" and "after"."""
DefineReads = Callable[[BackendApi], list[ApiRequest]]

_MOVE_PARAMETERS = {"before": "move_reads_back", "after": "move_reads"}
_KEEP_ON_PRIMARY = "make before_url a backend that the move does not affect, and that reads from the primary"
_SKIP_CHECK = make_text_remedy("if a cache serves the reads, set check_reads = False to go on with a warning")
_REMOVE_QUERY = make_text_remedy("remove that query from `define_reads`, run its cell, and then this one")
_INDEXES = "SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = %s::regclass ORDER BY 1"


def log_in(api: BackendApi, define_reads: DefineReads, before_url: str | None) -> list[Workload]:
    """Return each query's workload once the backend serves it. Raises BadInput."""
    # Waiting also lets the backend finish the requests that the previous load has abandoned.
    requests = rejected_requests.wait_for_backend(lambda: _check_definitions(define_reads(api)))
    if not before_url:
        return list(requests)
    unmoved = second_backend.define_reads(api, before_url, define_reads)
    return [{"before": before, "after": after} for before, after in zip(unmoved, requests, strict=True)]


def _check_definitions(requests: Any) -> list[ApiRequest]:
    """Raise TypeError or ValueError for a mistake in the notebook, which waiting for the backend would not correct."""
    if not isinstance(requests, list | tuple) or not all(isinstance(each, ApiRequest) for each in requests):
        raise TypeError(
            "define_reads must return a list of requests, such as backend.log_in().get(path, backend.users)"
        )
    if not requests:
        raise ValueError("define_reads must return at least one request")
    if repeated := [name for name, count in Counter(each.name for each in requests).items() if count > 1]:
        raise ValueError(f"define_reads returns several requests named {repeated[0]!r}; give each its own `name`")
    return list(requests)


def split_backends(workloads: Sequence[Workload]) -> tuple[list[ApiRequest], list[ApiRequest]]:
    """Return the requests to the lab's backend, and those to the second one, of which only turns have any."""
    requests = [each["after"] if isinstance(each, dict) else each for each in workloads]
    return requests, [each["before"] for each in workloads if isinstance(each, dict)]


def check_step(
    stack: Cluster, api: BackendApi, workloads: Sequence[Workload], step: str, *, stop: bool
) -> dict[str, Any]:
    """Check which nodes serve each backend, and return the facts to store with the step's loads. Raises Declined."""
    requests, unmoved = split_backends(workloads)
    facts = _read_conditions(stack, api, requests) | check_serving_nodes(stack, requests, step, stop=stop)[1]
    facts["step"] = step
    if unmoved:
        facts[SECOND_BACKEND] = check_serving_nodes(stack, unmoved, "before", _KEEP_ON_PRIMARY, stop=stop)[1]
    if step == "before":
        for sentence in request_costs.describe_costs({step: facts}):  # may explain an overload
            print_notice(sentence)
    return facts


def check_serving_nodes(
    stack: Cluster, requests: Sequence[ApiRequest], step: str, advice: str = "", *, stop: bool
) -> tuple[pd.DataFrame, dict[str, Any]]:
    """Return the scans of each request, and the facts to store with a load. Warn or `stop` if the nodes are wrong."""
    target, table = READ_TARGETS[step], read_check.measure_requests(stack, requests)
    if rows := "".join(
        f"\n  - {row.Index}: {row.served_by} (scans per request: primary {row.primary}, replicas {row.replicas})"
        for row in table[table[SERVED_BY] != target].itertuples()
    ):
        reason = f"the wrong nodes served these queries:{rows}\n"
        reason += f"{step.capitalize()} the move, the {target} must serve each query"
        if any(map(read_check.is_separate_server, table[SERVED_BY])):
            reason += f". A separate server is not in the cluster: {REPLICA_ADVICE}"
        if stop:
            advice = advice or f"make the backend read from the {target}, by hand or with {_MOVE_PARAMETERS[step]}"
            remedies = [make_text_remedy(f"{advice}, and run this cell again"), _SKIP_CHECK]
            if set(table.index[table[SERVED_BY] != target]).isdisjoint(QUERIES):
                remedies.append(_REMOVE_QUERY)
            raise Declined(reason, remedy=remedies)
        print_notice(f"Warning: {reason}", in_hand_in=True)
    table = read_check.add_row_counts(stack, requests, table)
    return table.drop(columns=read_check.COSTS), {str(name): table[name].to_dict() for name in table}


def count_rows(stack: Cluster, api: BackendApi) -> int:
    """Count the rows in the backend's table of users."""
    with stack.primary().session() as connection:
        table = find_user_table(connection, api.table).name
    return int(stack.primary().sql(f"SELECT count(*) FROM {table}")["count"][0])


def _read_conditions(stack: Cluster, api: BackendApi, requests: Sequence[ApiRequest]) -> dict[str, Any]:
    """Read what must not change between the loads. A path may hold a secret, so only checksums are kept."""
    with stack.primary().session() as connection:
        indexes = connection.execute(_INDEXES, [find_user_table(connection, api.table).name]).fetchall()
    conditions = {
        "queries": [request.name for request in requests],
        "rows": count_rows(stack, api),
        "indexes": zlib.crc32(str(indexes).encode()),
        "requests": api.compute_read_checksum(),
    }
    if not has_new_users_values(
        api
    ):  # Each start of the lab registers another user, whose id is then part of a request.
        conditions["definitions"] = zlib.crc32(str(list(map(describe_request, requests))).encode())
    return conditions


def warm_up(stack: Cluster, workloads: Sequence[Workload], users: int, duration_s: float) -> None:
    """Fill the pools of each backend, and the servers' caches. Raises Declined if two backends take all connections."""
    requests, unmoved = split_backends(workloads)
    if unmoved:
        second_backend.check_connection_limit(stack, [*requests, *unmoved], users)
    for request in (*requests, *unmoved):
        capacity.warm_up(request, users, duration_s)


def find_loads_without_replicas(stack: Cluster, api: BackendApi, reads: Mapping[str, Sequence[Run]]) -> list[Run]:
    """Return the first loads if they ran on a lone primary, and its new replicas already serve the reads."""
    runs = list(reads.get("before", ()))
    if not runs or len(runs[0].record.nodes) > 1 or not stack.replicas():
        return []
    requests = rejected_requests.wait_for_backend(api.define_reads)
    if "replicas" not in set(read_check.find_serving_nodes(stack, requests)["served_by"]):
        return []
    day = get_start(runs[0]).partition("T")[0]
    print_notice(f"The loads before the move ran on {day}, when the stack had no replica.", in_hand_in=True)
    return runs
