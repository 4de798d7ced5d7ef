"""`labkit.fit_users`: a number of virtual users with which a backend's requests neither time out nor fail."""

import contextlib
import re
import time
import warnings
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from labkit._internal.log_translations import NO_CONNECTION_SLOT
from labkit._internal.notices import print_notice
from labkit._internal.number_formatting import format_number, format_percent
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.errors import BadInput, ClusterError, Declined
from labkit.kit.backend import capacity, failed_requests, waiting
from labkit.kit.backend.probe import NO_RESPONSE, Probe, run_probe
from labkit.kit.http_api import ApiRequest
from labkit.kit.load_options import LoadTestOptions
from labkit.kit.parameters.base import AUTO

_CONNECTIONS = "SELECT count(*) FROM pg_stat_activity WHERE datid IS NOT NULL AND usesysid IS NOT NULL"
_CONNECTION_LIMITS = """
SELECT current_setting('max_connections')::int,
       current_setting('superuser_reserved_connections')::int
           + coalesce(current_setting('reserved_connections', true)::int, 0)"""  # the latter exists from PostgreSQL 16
_REFUSAL = "|".join(map(re.escape, NO_CONNECTION_SLOT))
_FILL_S, _POLL_S = 1.0, 0.05
_SHRINK_POOLS = make_text_remedy(
    "limit the backends to smaller pools of the same size, or raise max_connections on the replicas and then on the "
    "primary; then restart the backends"
)


def fit_users(
    stack: Cluster,
    requests: Sequence[ApiRequest],
    vus: int | str = AUTO,
    *,
    duration_s: float = 20,
    allow_overload: bool = False,
) -> int:
    """Probe a backend with each read, and return a number of virtual users with which at most 1 % time out or fail.

        users = labkit.fit_users(stack, [backend.get_user, backend.search])

    Args:
        stack: the cluster behind the backend.
        requests: the reads, each of which will have a load of its own.
        vus: "auto" chooses up to 1,000 users; a number is checked, and returned.
        duration_s: the duration of those loads. "auto" keeps the mean latency near a twentieth of it, or below.
        allow_overload: True only warns if the given number would overload the backend.

    The probes are not stored as runs. Raises Declined, which names a number that fits, if the given one would overload
    the backend; and if `requests` go to several backends, whose pools together take all connections of the primary.
    """
    problems = waiting.list_argument_problems(stack, allow_overload=allow_overload)
    load = {"vus": capacity.MAX_AUTO_USERS if vus == AUTO else vus, "duration_s": duration_s}
    try:
        wanted = LoadTestOptions.build(load)
    except BadInput as error:
        problems += error.problems
    reads = waiting.list_reads(requests, problems)
    waiting.wait_for_backend(reads)
    for request in reads:
        capacity.warm_up(request, wanted.vus, wanted.duration_s)
    users = _choose_users(reads, wanted.duration_s) if vus == AUTO else wanted.vus
    if len({request.api.origin.url for request in reads}) > 1:
        _check_connection_limit(stack, reads, users)
    if vus != AUTO and (overload := _predict_overload(stack, reads, users, wanted.duration_s)):
        if not allow_overload:
            raise overload.to_error()
        print_notice(f"Warning: {overload.reason}. Try vus = {overload.users}.")
    return users


def _choose_users(requests: Sequence[ApiRequest], duration_s: float) -> int:
    """Print and return the users that fit every request. If failures decide the number, a hand-in reports them."""
    limits = {request: capacity.find_auto_limit(request, duration_s) for request in requests}
    users = min(limit.users for limit in limits.values())
    deciding = {request: limit for request, limit in limits.items() if limit.users == users}
    if failures := [_describe_limit(each.name, limit) for each, limit in deciding.items() if limit.failed_probe]:
        reason = f"requests failed with more users: {'; '.join(failures)}"
        print_notice(f"Warning: labkit chose vus = {users}, because {reason}.", in_hand_in=True)
    else:
        print_notice(f"The backend can serve these reads with vus = {users}.")
    return users


def _predict_overload(
    stack: Cluster, requests: Sequence[ApiRequest], vus: int, duration_s: float
) -> failed_requests.Overload | None:
    """Probe each request, and return an Overload if one would time out or fail with `vus` users."""
    limits = {each: limit for each in requests if (limit := capacity.find_user_limit(each, vus, duration_s))}
    if not limits:
        return None
    evidence = "; ".join(_describe_limit(request.name, limit) for request, limit in limits.items())
    failed_probes = {request: limit.failed_probe for request, limit in limits.items() if limit.failed_probe}
    return failed_requests.Overload(
        f"{vus:,} users would overload the backend: {evidence}",
        min(limit.users for limit in limits.values()),
        can_be_allowed=not any(_has_wrong_requests(stack, request, probe) for request, probe in failed_probes.items()),
    )


def _has_wrong_requests(stack: Cluster, request: ApiRequest, probe: Probe) -> bool:
    """Return whether a probe got a status such as 400, and a repetition makes no server log "too many clients"."""
    if not failed_requests.is_wrong_request(f"LK{probe.failure_status}"):
        return False
    earlier = _read_last_refusals(stack)
    run_probe(request, probe.users, _FILL_S)
    return _read_last_refusals(stack) == earlier


def _read_last_refusals(stack: Cluster) -> dict[str, list[str]]:
    """Return the time at which each node last logged a lack of connection slots. An attached server has no log."""
    times = {}
    for node in stack.nodes:
        with contextlib.suppress(ClusterError), warnings.catch_warnings(action="ignore"):  # of a log that is too long
            times[node.name] = [str(logged) for logged in node.log(_REFUSAL)["time"].tail(1)]
    return times


def _describe_limit(name: str, limit: capacity.UserLimit) -> str:
    if (probe := limit.failed_probe) is None:
        rate = format_number(limit.requests_per_s, 2)
        return f"{name} would reach the timeout of {capacity.TIMEOUT_S:g} s, at about {rate} requests/s"
    symptom = "no response" if probe.failure_status == NO_RESPONSE else f"status {probe.failure_status}"
    return f"{format_percent(probe.failed_share)} of {name} failed with {probe.users:,} users ({symptom})"


def _check_connection_limit(stack: Cluster, requests: Sequence[ApiRequest], vus: int) -> None:
    """Fill the backends' pools one after the other, as turns do. Raises Declined if the primary is then full."""
    primary = stack.primary()
    with primary.session() as connection, ThreadPoolExecutor(1) as executor:
        limit, reserved = sql.fetch_row(connection, _CONNECTION_LIMITS)
        probes = [executor.submit(run_probe, request, min(vus, limit), _FILL_S) for request in requests]
        peak, is_finished = 0, False
        while not is_finished:  # A probe ends at its response timeout, at the latest.
            is_finished = probes[-1].done()
            peak = max(peak, sql.fetch_row(connection, _CONNECTIONS)[0])
            time.sleep(_POLL_S)
    if peak >= limit - reserved:
        reason = (
            f"the backends leave no connection free: {peak} were open, and max_connections is {limit}, "
            f"of which {reserved} are reserved"
        )
        raise Declined(reason, node=primary.name, remedy=_SHRINK_POOLS)
