"""The first steps of a check of a backend: validate its reads, and wait until it serves them."""

import contextlib
import math
import time
from collections import Counter
from collections.abc import Iterator, Sequence

from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import becomes_true_within
from labkit.errors import BadInput, LabkitError
from labkit.kit.backend.discovery import rejected_requests
from labkit.kit.backend.discovery.openapi import Route, fetch_routes
from labkit.kit.http_api import ApiRequest
from labkit.kit.login_renewal import may_log_in_again

RESTART_DEADLINE_S = 60.0
_TRIAL_REQUESTS = 5
_ROLES = {"get-user": "get", "search-users": "search", "register": "register"}
_WAIT_ADVICE = "If it has stopped or has lost its database connections, check its log and restart it now."
_RESTART_BACKEND = make_text_remedy("restart the backend, and make it reconnect when the server ends a session")


def list_argument_problems(stack: object, **flags: object) -> list[str]:
    """List the problems of an argument that must be a cluster, and of those that must be True or False."""
    problems = [f"{name}: expected True or False" for name, value in flags.items() if value not in (True, False)]
    if not isinstance(stack, Cluster):
        problems.insert(0, f"stack: expected a cluster, as from `labkit.compose`, not a {type(stack).__name__}")
    return problems


def list_reads(requests: ApiRequest | Sequence[ApiRequest], other_problems: Sequence[str] = ()) -> list[ApiRequest]:
    """Return a request, or a list of them, as a list.

    Raises BadInput unless they only read, under distinct names, and the caller has found no `other_problems`.
    """
    listed = list(requests) if isinstance(requests, list | tuple) else [requests]
    reads = [each for each in listed if isinstance(each, ApiRequest)]
    problems = list(other_problems)
    if not reads or len(reads) < len(listed):
        problems.append("requests: expected a list of requests, such as [backend.get_user, backend.search]")
    names = Counter((request.api.origin.url, request.name) for request in reads)
    repeated = [name for (_, name), count in names.items() if count > 1]
    problems += [f"requests: several are named {name!r}; give each its own `name`" for name in repeated]
    problems += [
        f"requests: {request.name} may write; if it only reads, define it with read_only=True"
        for request in reads
        if not request.read_only
    ]
    if problems:
        raise BadInput(problems, subject="arguments")
    return reads


def wait_for_backend(
    requests: Sequence[ApiRequest], deadline_s: float = RESTART_DEADLINE_S, *, ended_sessions: int = 0
) -> None:
    """Log in again, and wait until each request succeeds five times. Raises BadInput, early for a rejection.

    `ended_sessions` is the number of the backend's sessions that labkit has ended since it last served the requests.
    """
    failures: list[tuple[str, LabkitError]] = []
    first_seen: dict[int, float] = {}

    def is_decided() -> bool:
        start = time.monotonic()
        failures[:] = _try_requests(requests, retry_s=min(deadline_s, 2))
        statuses = [rejected_requests.get_status(error) for _, error in failures]
        lasted_s = {status: time.monotonic() - first_seen.setdefault(status, start) for status in statuses}
        return all(lasted_s[status] >= rejected_requests.RETRY_S.get(status, math.inf) for status in statuses)

    with rejected_requests.announce_long_wait("the backend to serve its requests", deadline_s, _WAIT_ADVICE):
        is_in_time = becomes_true_within(is_decided, deadline_s, 0.25)
    if not failures:
        return
    if ended_sessions:
        ended = f"labkit ended {format_quantity(ended_sessions, 'idle session')} of the backend"
        raise BadInput(f"{failures[0][1].reason}\n    The backend has failed since {ended}", remedy=_RESTART_BACKEND)
    routes: dict[str, Route] = {}
    with contextlib.suppress(LabkitError):
        routes = fetch_routes(requests[0].api)
    waited = "" if is_in_time else f"waited {deadline_s:g} s for the backend: "
    raise BadInput([waited + rejected_requests.explain_failure(role, error, routes) for role, error in failures])


def _try_requests(requests: Sequence[ApiRequest], retry_s: float) -> Iterator[tuple[str, LabkitError]]:
    """Yield the role and the error of a login that fails, or else of each request that does."""
    try:
        for api in dict.fromkeys(request.api for request in requests):
            if may_log_in_again(api):
                api.repeat_login()
    except LabkitError as error:
        yield "login" if rejected_requests.get_status(error) else "", error
        return
    for request in requests:
        try:
            for _ in range(_TRIAL_REQUESTS):
                rejected_requests.send_checked(request, retry_s)
        except LabkitError as error:
            yield _ROLES.get(request.name, ""), error
