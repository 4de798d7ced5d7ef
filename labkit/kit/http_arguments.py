"""The arguments of a load test whose workload is requests to an HTTP API."""

import dataclasses
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from labkit._internal.error_text import escape_control_characters
from labkit._internal.names import API
from labkit.errors import BadInput
from labkit.kit.http_api import ApiRequest, HttpApi
from labkit.kit.parameters.offered_load import OfferedLoadParameters
from labkit.loadgen.http_api.workload import MAX_REQUEST_NAMES, ApiWorkload

SQL_ONLY_OPTIONS = ("policy", "hit_ratio", "name", "define", "setup", "rows_per_tx", "payload_bytes")
COMPARISON_OPTIONS = ("comparison", "turns_s")
_EXPECTED_REQUESTS = 'expected a request such as api.get("/user/get/{id}", users), or a list of requests'
_EXPECTED_ARMS = (
    'workload: a dict compares HTTP backends, as in {"old": old.get(path), "new": new.get(path)}; '
    'to compare nodes, pass one workload and a dict as `on`, such as on={"primary": "primary", "replicas": "replicas"}'
)
_OPEN_LOOP_CONNECTIONS = (32, 1000)
_SETTLING_SHARE, MAX_SETTLING_S = 0.25, 5.0
_MAX_WORKLOAD_NAME_LENGTH = 60
_MAX_ARM_NAME_LENGTH = 40


def is_http_workload(workload: object) -> bool:
    """Return whether a workload is meant as HTTP requests, although it may be invalid."""
    items = workload if isinstance(workload, list | tuple) else [workload]
    return any(isinstance(item, ApiRequest | HttpApi) for item in items)


def list_requests(workload: object) -> list[ApiRequest]:
    """List the HTTP requests of a workload, with those of all its arms; none for SQL."""
    if isinstance(workload, Mapping):
        return list_requests(list(workload.values()))
    if isinstance(workload, list | tuple):
        return [request for item in workload for request in list_requests(item)]
    return [workload] if isinstance(workload, ApiRequest) else []


def build_api_arms(workload: object) -> dict[str, ApiWorkload]:
    """Return the requests of each arm, all under one workload name; empty for SQL. Raises BadInput."""
    if not isinstance(workload, Mapping):
        return {API: build_api_workload(workload)} if is_http_workload(workload) else {}
    if not any(map(is_http_workload, workload.values())):
        raise BadInput(_EXPECTED_ARMS)
    arms, problems = {}, []
    for arm, requests in workload.items():
        problems += list_arm_name_problems("workload", arm)
        try:
            arms[arm] = build_api_workload(requests, f"workload[{arm!r:.60}]")
        except BadInput as error:
            problems += error.problems
    if problems:
        raise BadInput(problems, subject="arguments")
    name = _join_names(list(dict.fromkeys(each.name for each in arms.values())), "or")
    has_mix = any(len(each.requests) > 1 for each in arms.values())
    if len(arms) > 1:
        arms = {
            arm: dataclasses.replace(each, arm_number=number, arm_name=arm)
            for number, (arm, each) in enumerate(arms.items(), 1)
        }
    return {arm: dataclasses.replace(each, name=name, records_names=has_mix) for arm, each in arms.items()}


def list_arm_name_problems(argument: str, name: object) -> list[str]:
    """List the problem of a dict's key that cannot name an arm, if any."""
    is_text = isinstance(name, str) and escape_control_characters(name, "") == name
    if is_text and 0 < len(str(name).strip()) <= _MAX_ARM_NAME_LENGTH:
        return []
    return [f"{argument}: {name!r:.60} is not a target name; use a string of 1 to {_MAX_ARM_NAME_LENGTH} characters"]


def build_api_workload(workload: object, argument: str = "workload") -> ApiWorkload:
    """Combine a request, or a list of requests, into a workload. Raises BadInput, which names `argument`."""
    requests: Sequence[Any] = workload if isinstance(workload, list | tuple) else [workload]
    if not requests or not all(isinstance(request, ApiRequest) for request in requests):
        raise BadInput(f"{argument}: {_EXPECTED_REQUESTS}")
    names = Counter(request.name for request in requests)
    problems = [
        f"{argument}: {count} requests are named {name!r}; give each its own `name`, or use one with a `weight`"
        for name, count in names.items()
        if count > 1
    ]
    if len(names) > MAX_REQUEST_NAMES:
        problems.append(f"{argument}: a load has at most {MAX_REQUEST_NAMES} different requests")
    if len({request.api.origin for request in requests}) > 1:
        problems.append(
            f"{argument}: the requests of one list must go to one server; compare servers with a dict, "
            "or use a background load for another"
        )
    if problems:
        raise BadInput(problems, subject="arguments")
    name = _join_names(list(names), "+")
    return ApiWorkload(name, requests[0].api.origin, tuple(request.prepare_for_load() for request in requests))


def _join_names(names: Sequence[str], word: str) -> str:
    joined = f" {word} ".join(names)
    is_too_long = len(names) > 1 and len(joined) > _MAX_WORKLOAD_NAME_LENGTH
    return f"{names[0]} {word} {len(names) - 1} more" if is_too_long else joined


def list_http_problems(
    arms: Mapping[str, ApiWorkload], on: object, given: Mapping[str, Any], executor: object
) -> list[str]:
    """List the arguments that do not apply to an HTTP workload, and the reason if a server cannot be reached."""
    problems = [f"{name}: does not apply to HTTP requests" for name in SQL_ONLY_OPTIONS if name in given]
    if len(arms) == 1:
        problems += [
            f"{name}: applies to a dict of several HTTP requests" for name in COMPARISON_OPTIONS if name in given
        ]
    if not (isinstance(on, str) and on == "primary"):
        problems.append("on: does not apply to HTTP requests, because your backend chooses the nodes")
    if executor is not None and any(workload.logs_keys for workload in arms.values()):
        problems.append("executor: a request with `key` or `sent_key` records its keys on this machine; omit executor")
    for arm, workload in arms.items():
        try:
            workload.origin.connect().close()
        except BadInput as error:
            argument = "workload" if list(arms) == [API] else f"workload[{arm!r}]"
            problems.append(f"{argument}: {' '.join(str(error).split())}")
    return problems


def choose_warmup_s(p: OfferedLoadParameters, arms: Mapping[str, ApiWorkload]) -> float:
    """Return the default warm-up. A plain load of reads gets a longer one, in which pools and caches fill."""
    is_plain = len(arms) == 1 and p.rounds == 1 and not p.stages
    if not is_plain or any(workload.writes for workload in arms.values()):
        return p.warmup_s
    return max(p.warmup_s, choose_settling_s(p.duration_s))


def choose_settling_s(duration_s: float) -> float:
    """Return the seconds that a backend's pools and the servers' caches get to fill before a load of `duration_s`."""
    return min(_SETTLING_SHARE * duration_s, MAX_SETTLING_S)


def choose_connection_count(p: OfferedLoadParameters) -> int:
    """Return the default number of HTTP connections: one per user, or enough for a second's requests at `rate`."""
    peak = math.ceil(max([p.rate or p.vus, *(stage.value for stage in p.stages)]))
    if not p.rate:
        return peak
    fewest, most = _OPEN_LOOP_CONNECTIONS
    return max(p.processes, min(max(peak, fewest), most, p.max_in_flight))
