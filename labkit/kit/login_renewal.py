"""Logs in again before a load of HTTP requests, because a token may expire between loads."""

import contextlib
import copy
from collections.abc import Iterator, Sequence

from labkit.clusters.waiting import becomes_true_within
from labkit.errors import LabkitError
from labkit.kit.http_api import ApiRequest, HttpApi

_REPLICATION_S = 2.0
_APIS_UNDER_LOAD: list[HttpApi] = []


@contextlib.contextmanager
def renew_logins(requests: Sequence[ApiRequest]) -> Iterator[None]:
    """Repeat the login of each request's API, for the load that runs during the with-block."""
    with contextlib.ExitStack() as at_end:
        for api in dict.fromkeys(request.api for request in requests):
            if may_log_in_again(api):
                _renew_login(api, [each for each in requests if each.api is api and each.read_only])
            _APIS_UNDER_LOAD.append(api)
            at_end.callback(_APIS_UNDER_LOAD.remove, api)
        yield


def may_log_in_again(api: HttpApi) -> bool:
    """Return whether an API has a login that no load is using. A backend may allow each user only one session."""
    return api.has_login() and api not in _APIS_UNDER_LOAD


def _renew_login(api: HttpApi, reads: Sequence[ApiRequest]) -> None:
    """Keep the earlier session if the login fails, as without a primary, or if a replica knows only that session."""
    earlier = copy.copy(api)
    with contextlib.suppress(LabkitError):
        api.repeat_login()
        if api.has_same_session(earlier) or not reads:
            return
        if becomes_true_within(lambda: reads[0].send().ok, _REPLICATION_S):
            return
        earlier_read = copy.copy(reads[0])
        earlier_read.api = earlier
        if earlier_read.send().ok:
            vars(api).update(vars(earlier))
