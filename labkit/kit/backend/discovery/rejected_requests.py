"""Sends a trial request, and explains one that the backend rejects."""

import contextlib
import re
import threading
import time
from collections.abc import Iterator, Mapping, Sequence

from labkit._internal.notices import print_notice
from labkit.errors import LabkitError
from labkit.kit.backend.discovery.openapi import Route
from labkit.kit.http_api import ApiRequest, ApiResponse, Rejected

UNAUTHORIZED = (302, 401, 403)
SEARCH_BODY_ADVICE = 'for a search with a JSON body, set search_json and search_method ("POST" or "GET")'
_NOTICE_AFTER_S = 5.0
# A restarting proxy, a lagging replica or a stale connection can cause the first four statuses for a moment.
RETRY_S = {400: 3, 401: 3, 403: 3, 404: 3, 405: 0, 409: 0, 415: 0, 422: 0}
_PARAMETERS = {
    "register": "register_path or register_json (put {n}, or the shorter {n8}, into each unique field)",
    "login": "login_path, login_json or token_field, or login_url if another service has the login",
    "get": "get_path or users_sql",
    "search": f"search_path, search_query or users_sql; {SEARCH_BODY_ADVICE}",
}


def send_checked(request: ApiRequest, retry_s: float = 0) -> ApiResponse:
    """Send a request, and resend it for `retry_s` if a replica may lack its token or its new row. Raises Rejected."""
    deadline = time.monotonic() + retry_s
    while not (response := request.send()).ok:
        if not _may_be_lag(request, response) or time.monotonic() >= deadline:
            raise Rejected(f"{request.name} gets status {response.status}: {response.excerpt}", response)
        time.sleep(0.05)
    return response


def _may_be_lag(request: ApiRequest, response: ApiResponse) -> bool:
    lacks_expected_text = response.status in request.expect
    is_failed_write = response.status == 500 and not request.read_only
    return bool(RETRY_S.get(response.status)) or lacks_expected_text or is_failed_write


def get_status(error: LabkitError) -> int:
    return error.response.status if isinstance(error, Rejected) else 0


def may_lack_token(role: str, error: LabkitError) -> bool:
    """Return whether a request is unauthorized, or get-user has a status of success, but not the user."""
    status = get_status(error)
    return (role != "login" and status in UNAUTHORIZED) or (role == "get" and 200 <= status < 300)


def explain_failure(role: str, error: LabkitError, routes: Mapping[str, Route], hints: Sequence[str] = ()) -> str:
    """Describe the response, the request, the documented route, any `hints`, and the parameters to change."""
    lines, advice = [str(error)], f"change {_PARAMETERS.get(role, 'the request')}"
    if isinstance(error, Rejected):
        lines = [error.reason, f"sent: {error.response.request_excerpt}"]
    if route := routes.get(role):
        path = route.base_path + route.path
        lines.append(f"the OpenAPI document expects {route.method} {path}")
        if role == "get" and (example := re.sub(r"{\w+}", "{id}", path)) != path:
            lines.append(f"  in get_path, the braces name a column of users_sql, as in {example}")
        for name, schema in route.fields.items():
            kind = schema.get("enum") or schema.get("format") or schema.get("type", "any")
            lines.append(f"  {name}: {kind}{', required' if name in route.schema.get('required', ()) else ''}")
    if may_lack_token(role, error):
        advice = f'set token_header (such as "x-token"), basic_auth ("user:password") or login_path, or {advice}'
    elif not 0 < get_status(error) < 500:
        advice = f"check url and the backend's log, restart the backend if a node has restarted, or {advice}"
    return "\n    ".join([*lines, *hints, advice])


@contextlib.contextmanager
def announce_long_wait(awaited: str, deadline_s: float, advice: str) -> Iterator[None]:
    """Print a notice if a with-block lasts a few seconds. A timer prints it, because one request can hang for 30 s."""
    timer = threading.Timer(_NOTICE_AFTER_S, print_notice, [f"Waiting up to {deadline_s:g} s for {awaited}. {advice}"])
    if deadline_s > _NOTICE_AFTER_S:
        timer.start()
    try:
        yield
    finally:
        timer.cancel()
