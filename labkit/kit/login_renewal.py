"""Logs in again before a load of HTTP requests, because a token may expire between loads."""

from __future__ import annotations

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
    """Repeat the login of each request's API, for the load that runs during the with-block.

    An API that another load is using keeps its session, because a backend may allow each user only one.
    """
    with contextlib.ExitStack() as at_end:
        for api in dict.fromkeys(request.api for request in requests):
            if api._last_login and api not in _APIS_UNDER_LOAD:
                _renew_login(api, [each for each in requests if each.api is api and each.read_only])
            _APIS_UNDER_LOAD.append(api)
            at_end.callback(_APIS_UNDER_LOAD.remove, api)
        yield


def _renew_login(api: HttpApi, reads: Sequence[ApiRequest]) -> None:
    """Keep the earlier session if the login fails, as without a primary, or if its token never reaches a replica."""
    earlier = copy.copy(api)
    with contextlib.suppress(LabkitError):
        api.repeat_login()
        if reads and not becomes_true_within(lambda: reads[0].send().status not in (401, 403), _REPLICATION_S):
            vars(api).update(vars(earlier))
