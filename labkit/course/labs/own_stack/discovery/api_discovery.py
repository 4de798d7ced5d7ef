"""Finds lab 4's parameters by trying requests. Only the registration, the login and the search receive a POST."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.course.labs.own_stack.discovery.backend_api import BackendApi
from labkit.course.labs.own_stack.discovery.backend_location import locate_backend
from labkit.course.labs.own_stack.discovery.credentials import find_session
from labkit.course.labs.own_stack.discovery.openapi import NO_DOCUMENT, is_same_path
from labkit.course.labs.own_stack.discovery.registration import find_registration
from labkit.course.labs.own_stack.discovery.rejected_requests import UNAUTHORIZED, explain_failure, get_status
from labkit.course.labs.own_stack.discovery.search import find_search
from labkit.course.labs.own_stack.discovery.state import Discovery
from labkit.errors import BadInput

_NOT_LOGGED_IN = "the lab sent this read without a login, so correct the first problem; only if the read still fails:"


def find_api(
    stack: ComposeCluster,
    given: Mapping[str, Any],
    startup_s: float = 0,
    *,
    earlier_urls: Sequence[str] = (),
) -> BackendApi:
    """Find each of API_PARAMETERS that is missing or None, and try the requests. Raises BadInput with all problems.

    `startup_s` is the time that a backend gets if it has just been restarted.
    `earlier_urls` are the ports of the primary's clients before that restart, which may have emptied their pools.
    """
    api = BackendApi(given)
    texts = {name: value for name, value in api.given.items() if not name.endswith(("_json", "_query"))}
    if wrong := [name for name, value in texts.items() if value and not isinstance(value, str)]:
        raise BadInput([f"{name}: expected text, or None to let the lab find it" for name in wrong])
    primary = stack.primary()
    with primary.session() as connection:
        discovery = Discovery(primary, connection, api)
        location, discovery.routes = locate_backend(stack, api.given, api.users, startup_s, earlier_urls=earlier_urls)
        document_path = next((route.document_path for route in discovery.routes.values()), "")
        api.propose(table=discovery.table.name, openapi_path=document_path, **location)
        if api.openapi_path and not discovery.routes:
            raise BadInput(NO_DOCUMENT)
        find_registration(discovery)
        discovery.trial_commits.check()
        find_search(discovery, find_session(discovery))
    if problems := _list_problems(discovery):
        raise BadInput(problems)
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
            problems.append(explain_failure(role, error, discovery.routes, hints))
    if failures and not discovery.routes:
        problems.append(NO_DOCUMENT)
    return problems


def _list_hints(discovery: Discovery, role: str, *, has_earlier_problem: bool) -> list[str]:
    """Say that a read lacked its login, or list the documented POST routes if the lab has posted to another."""
    if role in ("get", "search"):
        return [_NOT_LOGGED_IN] if has_earlier_problem and "login" in discovery.failures else []
    api = discovery.api
    # The lab clears login_path if its own guess fails: the documented route, or else the course's.
    tried = api.register_path if role == "register" else api.login_path or discovery.get_route(role).path
    documented = next((route.post_paths for route in discovery.routes.values()), [])
    if not documented or any(is_same_path(path, tried) for path in documented):
        return []
    return [f"the OpenAPI document lacks this path; its POST routes are {', '.join(documented)}"]


def _needs_login(discovery: Discovery) -> bool:
    statuses = {get_status(error) for role, error in discovery.failures.items() if role != "login"}
    # FastAPI responds with status 422 if a required header is missing.
    may_lack_token = "get" in discovery.failures and get_status(discovery.failures["get"]) == 422
    return bool(discovery.api.login_path) or may_lack_token or not statuses.isdisjoint(UNAUTHORIZED)
