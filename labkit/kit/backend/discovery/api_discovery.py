"""Finds a backend's parameters by trying requests. Only the registration, the login and the search receive a POST."""

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

from labkit._internal.notices import print_notice
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.errors import BadInput
from labkit.kit.backend.discovery.backend_api import BackendApi
from labkit.kit.backend.discovery.backend_location import locate_backend
from labkit.kit.backend.discovery.credentials import find_session, is_login_given
from labkit.kit.backend.discovery.openapi import NO_DOCUMENT, is_same_path
from labkit.kit.backend.discovery.registration import find_registration
from labkit.kit.backend.discovery.rejected_requests import (
    UNAUTHORIZED,
    explain_failure,
    get_status,
    may_lack_token,
)
from labkit.kit.backend.discovery.search import find_search
from labkit.kit.backend.discovery.state import Discovery

_NOT_LOGGED_IN = "labkit sent this read without a login, so correct the first problem; only if the read still fails:"
_NO_NEW_USER = "labkit registers no user here, so login_json must have the credentials of an existing one"


def find_api(
    stack: ComposeCluster,
    given: Mapping[str, Any],
    startup_s: float = 0,
    *,
    earlier_urls: Sequence[str] = (),
    may_register: bool = True,
) -> BackendApi:
    """Find each of API_PARAMETERS that is missing or None, and print one response to each request.

    Raises BadInput with all problems.
    `startup_s` is the time that a backend gets if it has just been restarted.
    `earlier_urls` are the ports of the primary's clients before that restart, which may have emptied their pools.
    """
    api = BackendApi(given, may_register=may_register)
    if not (may_register or is_login_given(api)):  # A login may store a session, so try the reads without one first.
        with contextlib.suppress(BadInput):
            anonymous = BackendApi({**given, "login_path": ""}, may_register=False)
            return _discover(stack, anonymous, startup_s, earlier_urls)
    return _discover(stack, api, startup_s, earlier_urls)


def _discover(stack: ComposeCluster, api: BackendApi, startup_s: float, earlier_urls: Sequence[str]) -> BackendApi:
    primary = stack.primary()
    with primary.session() as connection:
        discovery = Discovery(primary, connection, api)
        location, discovery.routes = locate_backend(stack, api.given, api.users, startup_s, earlier_urls=earlier_urls)
        document_path = next((route.document_path for route in discovery.routes.values()), "")
        api.propose(table=discovery.table.name, openapi_path=document_path, **location)
        if api.openapi_path and not discovery.routes:
            raise BadInput(NO_DOCUMENT)
        if api.may_register:
            find_registration(discovery)
            discovery.trial_commits.check()
        find_search(discovery, find_session(discovery))
    if problems := _list_problems(discovery):
        raise BadInput(problems)
    for name, response in discovery.responses.items():  # as comments, because the block to paste follows
        print_notice(f"# {name} gets status {response.status}: {response.excerpt}")
    return api


def _list_problems(discovery: Discovery) -> list[str]:
    """Explain the failures, except those that only follow from an earlier one."""
    problems, failures = list(discovery.key_problems), dict(discovery.failures)
    if not _needs_login(discovery):
        failures.pop("login", None)
    for role, error in failures.items():
        is_guessed_login = role == "login" and "login_json" not in discovery.api.given
        may_be_consequence = role != "register" and (is_guessed_login or get_status(error) in UNAUTHORIZED)
        if not (problems and may_be_consequence):
            hints = _list_hints(discovery, role, has_earlier_problem=bool(problems))
            if is_guessed_login and not discovery.api.may_register:
                hints.append(_NO_NEW_USER)
            problems.append(explain_failure(role, error, discovery.routes, hints))
    if failures and not discovery.routes:
        problems.append(NO_DOCUMENT)
    return problems


def _list_hints(discovery: Discovery, role: str, *, has_earlier_problem: bool) -> list[str]:
    """Say that a read lacked its login, or list the documented POST routes if labkit has posted to another."""
    if role in ("get", "search"):
        return [_NOT_LOGGED_IN] if has_earlier_problem and "login" in discovery.failures else []
    api = discovery.api
    # labkit clears login_path if its own guess fails: the documented route, or else the course's.
    tried = api.register_path if role == "register" else api.login_path or discovery.get_route(role).path
    documented = next((route.post_paths for route in discovery.routes.values()), [])
    if not documented or any(is_same_path(path, tried) for path in documented):
        return []
    return [f"the OpenAPI document lacks this path; its POST routes are {', '.join(documented)}"]


def _needs_login(discovery: Discovery) -> bool:
    is_unauthorized = any(may_lack_token(role, error) for role, error in discovery.failures.items())
    # FastAPI responds with status 422 if a required header is missing.
    may_lack_header = "get" in discovery.failures and get_status(discovery.failures["get"]) == 422
    return bool(discovery.api.login_path) or may_lack_header or is_unauthorized
