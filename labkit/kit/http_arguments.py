"""The arguments of a load test whose workload is requests to an HTTP API."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from labkit.errors import BadInput
from labkit.kit.http_api import ApiRequest, HttpApi
from labkit.kit.parameters.offered_load import OfferedLoadParameters
from labkit.loadgen.http_api.workload import MAX_REQUEST_NAMES, ApiWorkload

SQL_ONLY_OPTIONS = (
    *("policy", "hit_ratio", "define", "setup", "rows_per_tx", "payload_bytes"),
    *("comparison", "turns_s"),
)
_OPEN_LOOP_CONNECTIONS = (32, 1000)
_MAX_WORKLOAD_NAME_LENGTH = 60


def is_http_workload(workload: object) -> bool:
    """Return whether a workload is meant as HTTP requests, although it may be invalid."""
    items = workload if isinstance(workload, list | tuple) else [workload]
    return any(isinstance(item, ApiRequest | HttpApi) for item in items)


def build_api_workload(workload: object) -> ApiWorkload:
    """Combine a request, or a list of requests, into a workload. Raises BadInput."""
    requests: Sequence[Any] = workload if isinstance(workload, list | tuple) else [workload]
    if not all(isinstance(request, ApiRequest) for request in requests):
        raise BadInput('workload: expected a request such as api.get("/user/get/{id}", users), or a list of requests')
    names = Counter(request.name for request in requests)
    problems = [
        f"workload: {count} requests are named {name!r}; give each its own `name`, or use one with a `weight`"
        for name, count in names.items()
        if count > 1
    ]
    if len(names) > MAX_REQUEST_NAMES:
        problems.append(f"workload: a load has at most {MAX_REQUEST_NAMES} different requests")
    if len({request.api.origin for request in requests}) > 1:
        problems.append("workload: the requests of one load must go to one server; use a background load for another")
    if problems:
        raise BadInput(problems, subject="arguments")
    name = " + ".join(names)
    if len(names) > 1 and len(name) > _MAX_WORKLOAD_NAME_LENGTH:
        name = f"{requests[0].name} + {len(names) - 1} more"
    return ApiWorkload(name, requests[0].api.origin, tuple(request.prepare_for_load() for request in requests))


def list_http_problems(workload: ApiWorkload, on: object, given: Mapping[str, Any], executor: object) -> list[str]:
    """List the arguments that do not apply to an HTTP workload, and the reason if its server cannot be reached."""
    problems = [f"{name}: does not apply to HTTP requests" for name in SQL_ONLY_OPTIONS if name in given]
    if not (isinstance(on, str) and on == "primary"):
        problems.append("on: does not apply to HTTP requests, because your backend chooses the nodes")
    if executor is not None and workload.logs_keys:
        problems.append("executor: a request with `key` or `sent_key` records its keys on this machine; omit executor")
    try:
        workload.origin.connect().close()
    except BadInput as error:
        problems.append(f"workload: {' '.join(str(error).split())}")
    return problems


def choose_connection_count(p: OfferedLoadParameters) -> int:
    """Return the default number of HTTP connections: one per user, or enough for a second's requests at `rate`."""
    peak = math.ceil(max([p.rate or p.vus, *(stage.value for stage in p.stages)]))
    if not p.rate:
        return peak
    fewest, most = _OPEN_LOOP_CONNECTIONS
    return max(p.processes, min(max(peak, fewest), most, p.max_in_flight))
