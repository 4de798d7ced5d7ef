"""Warms a backend up, and estimates how many virtual users it can serve. These requests are not stored as runs.

In a closed loop, the mean latency is the number of users divided by the throughput (Little's law).
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus

from labkit.kit.backend.probe import Probe, run_probe
from labkit.kit.http_api import ApiRequest
from labkit.kit.http_arguments import MAX_SETTLING_S, choose_settling_s
from labkit.kit.load_options import LoadTestOptions
from labkit.results.checkers.offered_load import MAX_ERROR_SHARE
from labkit.results.store import Run

TIMEOUT_S: float = LoadTestOptions.model_fields["timeout_s"].default
MAX_AUTO_USERS = 1000
_MAX_LATENCY_S = 0.9 * TIMEOUT_S  # some requests take longer than the mean
_PROBE_USERS = (4, 16, 64, 256)
_PROBE_S = 1.0
_MIN_GROWTH = 1.5  # A backend is saturated if four times the users raise its throughput by less than this factor.
_WARM_UP_USERS = 16
_LATENCY_SHARE = 1 / 20  # of a load's duration; with a longer latency, the load's end distorts its figures
_MIN_USERS = 8  # enough to keep two replicas busy


@dataclass(frozen=True)
class UserLimit:
    """The `users` that fit a request, and why more do not: a probe's failures, or else the saturated throughput."""

    users: int
    requests_per_s: float = 0.0
    failed_probe: Probe | None = None


def warm_up(request: ApiRequest, vus: int, duration_s: float) -> None:
    """Send a request concurrently, so that the backend's pools and the servers' caches fill before a probe."""
    run_probe(request, min(vus, _WARM_UP_USERS), choose_settling_s(duration_s))


def find_auto_limit(request: ApiRequest, duration_s: float) -> UserLimit:
    """Probe the backend, and return the limit for `vus = "auto"`: the course's 1,000 users, or as many as fit."""
    limit = find_user_limit(request, MAX_AUTO_USERS, duration_s, _choose_latency_s(duration_s))
    return limit or UserLimit(MAX_AUTO_USERS)


def find_user_limit(
    request: ApiRequest, vus: int, duration_s: float, max_latency_s: float = _MAX_LATENCY_S
) -> UserLimit | None:
    """Probe the backend. Return its limit if `vus` users would wait too long or get errors; otherwise None."""
    probe = functools.cache(functools.partial(run_probe, request, duration_s=_PROBE_S))
    rate = _find_insufficient_capacity(probe, vus, max_latency_s)
    if rate is None:
        return _find_failure_limit(probe, min(vus, MAX_AUTO_USERS))
    users = min(vus, suggest_users(rate, duration_s))
    return _find_failure_limit(probe, min(users, MAX_AUTO_USERS)) or UserLimit(users, rate)


def _find_insufficient_capacity(probe: Callable[[int], Probe], vus: int, max_latency_s: float) -> float | None:
    """Return the requests/s at which the backend saturates, if `vus` users would then wait too long; otherwise None.

    A low throughput with few users may come from latency alone, so the probe adds users while the throughput grows.
    """
    previous = 0.0
    for users in _PROBE_USERS:
        throughput = probe(min(users, vus)).requests_per_s
        if throughput * max_latency_s >= vus:
            return None
        if users >= vus or throughput <= _MIN_GROWTH * previous:
            return max(throughput, previous)
        previous = throughput
    return None


def _find_failure_limit(probe: Callable[[int], Probe], vus: int) -> UserLimit | None:
    """Add users up to `vus`, and return the last number before requests fail; None if users cause no failures.

    Failures that fewer users would not avoid are left to the load, which explains them.
    """
    fitting = 1
    for users in [*(step for step in _PROBE_USERS if step < vus), vus]:
        result = probe(users)
        if _has_too_many_failures(result):
            may_have_other_cause = fitting == 1 or result.failure_status == HTTPStatus.UNAUTHORIZED  # an expired token
            if may_have_other_cause and probe(1).failed_share > MAX_ERROR_SHARE:
                return None
            return UserLimit(fitting, failed_probe=result)
        fitting = users
    return None


def _has_too_many_failures(probe: Probe) -> bool:
    """Ignore a single failure, which would be over 1 % of a small probe even on a backend that rarely fails."""
    return probe.failures.total() > 1 and probe.failed_share > MAX_ERROR_SHARE


def suggest_users(requests_per_s: float, duration_s: float) -> int:
    """Return a number of users whose latency is short beside both the timeout and the load."""
    minimum = min(_MIN_USERS, requests_per_s * choose_settling_s(duration_s))
    return _round_down(max(minimum, requests_per_s * _choose_latency_s(duration_s)))


def suggest_fewer_users(run: Run) -> int:
    """Return the users to try after an overload: at most half, and no more than the backend served at once."""
    figures = run.table().fillna({"p50_ms": 0}).iloc[0]
    served_at_once = figures["requests_per_s"] * min(figures["p50_ms"] / 1000, MAX_SETTLING_S)
    return _round_down(min(served_at_once, run.parameter("vus", int) / 2))


def _choose_latency_s(duration_s: float) -> float:
    return min(_LATENCY_SHARE * duration_s, MAX_SETTLING_S)


def _round_down(users: float) -> int:
    """Round down to one significant digit, but not below 1."""
    whole = max(1, int(users))
    unit: int = 10 ** (len(str(whole)) - 1)
    return whole - whole % unit
