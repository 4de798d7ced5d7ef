"""Finds a project's backend and the paths of its routes. Registers no user."""

import contextlib
import json
import re
import time
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

import pandas as pd

from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.waiting import becomes_true_within
from labkit.errors import BadInput, LabkitError, LoadError
from labkit.kit.backend.discovery.backend_api import DEFAULT_URL, SEEDED_LOGIN, BackendApi
from labkit.kit.backend.discovery.backend_ports import list_client_urls, list_project_urls
from labkit.kit.backend.discovery.openapi import (
    COMMON_PREFIXES,
    COURSE_PATHS,
    NO_DOCUMENT,
    Route,
    fetch_routes,
    has_user_routes,
    match_names,
    probe,
)
from labkit.kit.backend.discovery.rejected_requests import announce_long_wait
from labkit.kit.http_api import HttpApi, http

_STARTUP_S = 3
_NEEDS_CONNECTION = (
    "on other ports, labkit sees a backend outside the project only while that is connected to the primary"
)
_WAIT_ADVICE = "Check its log. If it already runs, interrupt this wait, and set url to its address."

_Location = tuple[dict[str, str], dict[str, Route]]


def locate_backend(
    stack: ComposeCluster,
    given: Mapping[str, Any],
    users: pd.DataFrame,
    startup_s: float = 0,
    *,
    earlier_urls: Sequence[str] = (),
) -> _Location:
    """Return the parameters `url` and `*_path`, and the documented routes. Raises BadInput."""
    search = _BackendSearch(stack, given, users, earlier_urls)
    with announce_long_wait("the backend to respond", startup_s, _WAIT_ADVICE):
        becomes_true_within(search.poll, max(startup_s, _STARTUP_S), interval_s=1)
    if search.location is None and "url" not in given:
        search.try_clients()
    if search.location is None:
        waited = f" within {startup_s:g} s" if startup_s else ""
        reason = _explain_missing_backend(search.error_statuses, waited)
        hints = [] if "url" in given else [_NEEDS_CONNECTION]
        raise BadInput("\n    ".join([reason, *search.failures.values(), *hints]))
    return search.location


def _explain_missing_backend(error_statuses: Mapping[str, int], waited: str) -> str:
    if not error_statuses:
        return f"found no backend{waited}; start it, or set url to its address"
    servers = (f"{url} responded to every probe with status {status}" for url, status in error_statuses.items())
    return f"could not identify the backend{waited}: {', and '.join(servers)}; set url to the backend's address"


class _BackendSearch:
    """Tries the project's ports, the host's port 8080, and the ports of the primary's clients, in that order."""

    def __init__(
        self,
        stack: ComposeCluster,
        given: Mapping[str, Any],
        users: pd.DataFrame,
        earlier_urls: Sequence[str],
    ) -> None:
        self._stack, self._given, self._users = stack, given, users
        self._earlier_urls = earlier_urls
        self._started = time.monotonic()
        self._responding: dict[str, _Location] = {}
        self.location: _Location | None = None
        self.failures: dict[str, str] = {}
        self.error_statuses: dict[str, int] = {}  # of the servers that hide which routes exist, as a global login does

    def poll(self) -> bool:
        """Try each address once, and set `location`. Return whether the search is over. Raises BadInput."""
        if "url" in self._given:
            return self._accept(self._identify(self._given["url"]))
        urls, may_be_on_host = list_project_urls(self._stack)
        if any(self._accept(self._identify(url)) for url in sorted(urls, key=lambda url: url != DEFAULT_URL)):
            return True
        if DEFAULT_URL in urls and self._accept(self._find_hidden_routes()):
            return time.monotonic() - self._started >= _STARTUP_S  # another service may still identify itself
        if may_be_on_host:
            return self._try_host()
        # A service that is still starting takes precedence over a backend outside the project.
        return bool(urls) and self._responding.keys() >= set(urls) and self.try_clients()

    def try_clients(self) -> bool:
        """Accept the only API among the primary's clients. Raises BadInput if there are several."""
        urls = sorted({*self._earlier_urls, *list_client_urls(self._stack)})
        found = {url: location for url in urls if (location := self._identify(url))}
        if len(found) > 1:
            raise BadInput(f"found several backends that use the primary; set url to one of {', '.join(found)}")
        return self._accept(next(iter(found.values()), None))

    def _try_host(self) -> bool:
        return self._accept_if_users_match(self._identify(DEFAULT_URL)) or self.try_clients()

    def _accept(self, location: _Location | None) -> bool:
        self.location = location or self.location
        return location is not None

    def _accept_if_users_match(self, location: _Location | None) -> bool:
        return location is not None and _knows_users(self._given, *location, self._users) and self._accept(location)

    def _identify(self, url: str) -> _Location | None:
        """Return a server's routes if GET requests show that it is a backend for users."""
        routes: dict[str, Route] = {}
        statuses: set[int] = set()
        self._responding.pop(url, None)
        self.error_statuses.pop(url, None)
        try:
            routes = _fetch_routes_of_url(url, self._given.get("openapi_path"))
            paths, is_known = _choose_paths(url, routes, self._given, self._users, statuses)
        except LabkitError as error:
            self.failures[url] = str(error)
            if "url" in self._given and isinstance(error, LoadError):  # It may respond only on its own routes.
                self.location = _list_paths(url, routes, self._users)[""], routes
            return None
        self._responding[url] = paths, routes
        self._record_doubt(url, statuses, has_document=bool(routes))
        return (paths, routes) if is_known else None

    def _record_doubt(self, url: str, statuses: set[int], *, has_document: bool) -> None:
        """Record what to say of a responding server if the search ends without a backend."""
        common_status = min(statuses) if len(statuses) == 1 else 0
        if common_status >= 400 and common_status != 404:
            self.error_statuses[url] = common_status
            self.failures.pop(url, None)
            return
        status = f" (every probe got status {common_status})" if common_status else ""
        self.failures[url] = f"{url} does not seem to serve this project's users{status}"
        if not has_document:
            self.failures[url] += f": {NO_DOCUMENT}"

    def _find_hidden_routes(self) -> _Location | None:
        """Return the last resort: the likely routes of a server on port 8080 whose login hides which routes exist."""
        with contextlib.suppress(LabkitError):
            if DEFAULT_URL in self._responding and probe(http(DEFAULT_URL).get("/")).status in (401, 403):
                return self._responding[DEFAULT_URL]
        return None


def _fetch_routes_of_url(url: str, document_path: str | None) -> dict[str, Route]:
    """Look for the OpenAPI document below the URL's path, and then at the server's root."""
    routes = fetch_routes(api := http(url), document_path)
    if not routes and urlsplit(url).path.strip("/"):
        return fetch_routes(http(api.origin.url), document_path)
    return routes


def _choose_paths(
    url: str, routes: dict[str, Route], given: Mapping[str, Any], users: pd.DataFrame, statuses: set[int]
) -> tuple[dict[str, str], bool]:
    """Return the likeliest parameters `url` and `*_path`, and whether the server is known to be a backend.

    Adds the status of each probe to `statuses`.
    """
    api, choices = http(url), _list_paths(url, routes, users)
    for prefix, paths in choices.items():
        if _serves(api, prefix, paths, users, statuses):
            return paths, True
    is_known = "url" in given or has_user_routes(routes) or _serves(api, "", given, users, statuses)
    return next(iter(choices.values())), is_known


def _knows_users(
    given: Mapping[str, Any], paths: Mapping[str, str], routes: Mapping[str, Route], users: pd.DataFrame
) -> bool:
    """Return whether a server outside the project returns sampled users' names, or logs in an existing user."""
    api = BackendApi(given)
    api.propose(**paths, users=users, login_json=SEEDED_LOGIN, login_encoding=routes.get("login", Route("")).encoding)

    def returns_names(user: pd.DataFrame) -> bool:
        text = json.dumps(probe(http(api.url).get(api.get_path, user)).json(), ensure_ascii=False)
        return all(f': "{name}'.rstrip("%") in text for name in user.iloc[0][["first", "last"]])

    with contextlib.suppress(LabkitError, ValueError, KeyError):
        if all(returns_names(users.iloc[[row]]) for row in range(min(5, len(users)))):
            return True
    with contextlib.suppress(LabkitError):
        return bool(api.login_path and not api.login_url and api.log_in())
    return False


def _list_paths(url: str, routes: Mapping[str, Route], users: pd.DataFrame) -> dict[str, dict[str, str]]:
    """Return the parameters `url` and `*_path` for each likely base path."""
    paths = COURSE_PATHS | {role: route.path for role, route in routes.items()}
    if "{" not in paths["get"]:
        paths["get"] += f"?{[*match_names('.*id', routes['get'].fields), 'id'][0]}={{id}}"
    paths["get"] = re.sub("{.*}", "{id}" if "id" in users else f"{{{users.columns[0]}}}", paths["get"])
    url_prefix = f"^{re.escape(urlsplit(url).path.rstrip('/'))}(?=/)"
    return {
        prefix: {"url": url} | {f"{role}_path": re.sub(url_prefix, "", prefix + paths[role]) for role in paths}
        for prefix in (*(route.base_path for route in routes.values()), *COMMON_PREFIXES)
    }


def _serves(api: HttpApi, prefix: str, paths: Mapping[str, str], users: pd.DataFrame, statuses: set[int]) -> bool:
    """Return whether a read gets another status than an unknown path does, and no web page."""
    if (unknown := probe(api.get(f"{prefix}/labkit-unknown/route")).status) in (502, 503):
        raise LoadError(f"{api.origin.url} responds with status {unknown}")
    statuses.add(unknown)
    for name, query in {"get_path": "", "search_path": "?first_name=Zzqx&firstName=Zzqx"}.items():
        with contextlib.suppress(KeyError, BadInput):
            response = probe(api.get(paths[name] + query, users.head(1)))
            statuses.add(response.status)
            if response.status not in (unknown, 301, 302, 404) and not (response.ok and response.text[:1] == "<"):
                return True
    return False
