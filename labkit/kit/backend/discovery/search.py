"""Finds the method, the path, the query and the body of search-users."""

import contextlib
import itertools
import re
from typing import Any, NamedTuple

from labkit._internal.notices import print_notice
from labkit.errors import BadInput
from labkit.kit.backend.discovery.backend_api import BackendApi
from labkit.kit.backend.discovery.openapi import (
    FIRST_NAME,
    LAST_NAME,
    SEARCH_TEXT,
    Route,
    is_same_path,
    match_names,
)
from labkit.kit.backend.discovery.rejected_requests import SEARCH_BODY_ADVICE, send_checked
from labkit.kit.backend.discovery.sample_values import make_value
from labkit.kit.backend.discovery.state import Discovery
from labkit.kit.backend.discovery.user_table import SEARCH_LETTERS
from labkit.kit.http_api import ApiResponse, HttpApi, list_json_fields
from labkit.results.key_log import find_field

_WHOLE_NAME = 100  # letters
_SEARCH_NAMES = (
    *(("first_name", "last_name"), ("first_name", "second_name"), ("firstName", "lastName")),
    *(("firstName", "secondName"), ("firstname", "lastname"), ("name", "surname")),
)


class _Search(NamedTuple):
    """One choice of the parameters for search-users."""

    search_method: str
    search_query: Any
    search_json: Any


def find_search(discovery: Discovery, session: HttpApi) -> None:
    """Find a request with which a real name finds somebody, and a nonsense surname finds nobody."""
    api = discovery.api
    accepted: list[tuple[ApiResponse, int, str, _Search]] = []  # with the prefix length, the path and the fields
    sizes = [SEARCH_LETTERS] if "users_sql" in api.given else [SEARCH_LETTERS, _WHOLE_NAME]
    paths = discovery.list_read_paths("search", api.search_path)
    for letters, path, search in itertools.product(sizes, paths, _list_searches(discovery)):
        api.propose(search_path=path, **search._asdict())
        discovery.sample_users(letters)
        with discovery.attempt("search"):
            if api.search_method == "POST" and path.rstrip("/") == api.register_path.rstrip("/"):
                raise BadInput(f"search_path: POST {path} is the registration")
            response = send_checked(api.define_search(session, api.users.head(1)))
            accepted.append((response, letters, path, search))
            if _has_rows(response) and not _ignores_surname(api, session):
                discovery.responses["search-users"] = response
                return
    if accepted:
        response, letters, path, search = max(accepted, key=lambda each: _has_rows(each[0]))
        discovery.responses["search-users"] = response
        api.propose(search_path=path, **search._asdict())
        discovery.sample_users(letters)
        discovery.failures.pop("search", None)
        if "get" not in discovery.failures:  # Otherwise the search may lack its token too.
            _warn_about_surname(api)


def _warn_about_surname(api: BackendApi) -> None:
    parameter = "search_json" if api.search_json else "search_query"
    print_notice(f"Warning: search-users seems to ignore the surname; check {parameter}.", in_hand_in=True)
    print_notice(f"Hint: {SEARCH_BODY_ADVICE}.")


def _ignores_surname(api: BackendApi, session: HttpApi) -> bool:
    """Return whether a nonsense surname finds somebody, or labkit has chosen fields that hold no name."""
    request = api.describe_search()
    if "{last}" in request:
        return _has_rows(api.define_search(session, api.users.head(1).assign(last="Zzqx")).send())
    are_fields_given = api.given.keys() & {"search_query", "search_json"} or re.search("[?{]", api.search_path)
    return not are_fields_given and "{first}" not in request


def _list_searches(discovery: Discovery) -> list[_Search]:
    """List the requests to try, the documented one first. A POST needs the document's or the user's word."""
    api, route = discovery.api, discovery.get_route("search")
    if not is_same_path(route.path, api.search_path):
        route = Route("", method="POST" if api.given.get("search_json") else "GET")
    method = api.given.get("search_method", route.method)
    has_template = bool(re.search("[?{]", api.search_path))
    fields = _list_fields(route) + _list_fields(discovery.get_route("search"))  # another route's fields come last
    queries = discovery.list_choices("search_query", [{}] if has_template else fields)
    without_body = [_Search(method, query, {}) for query in queries]
    query = _fill_schema(route.query_schema) if route.has_json_body and not has_template else {}
    with_body = [_Search(method, query, body) for body in discovery.list_choices("search_json", fields)]
    if "search_json" in api.given:
        return with_body if api.given["search_json"] else without_body
    if route.has_json_body and not (has_template or api.given.get("search_query")):
        return with_body + without_body
    return without_body + with_body if route.has_json_body or method == "POST" else without_body


def _list_fields(route: Route) -> list[Any]:
    """List the fields to try as the query or the body, the documented ones first."""
    usual = [{first: "{first}", last: "{last}"} for first, last in _SEARCH_NAMES]
    return [documented, *usual] if (documented := _fill_schema(route.schema)) else usual


def _fill_schema(schema: dict[str, Any]) -> dict[str, Any]:
    """Return the required fields and those for the names, also in a nested object such as `filter`."""
    fields = schema.get("properties", {})
    required = schema["required"] if isinstance(schema.get("required"), list) else ()
    values = {name: make_value(fields.get(name, {}), name) for name in required}
    values |= dict.fromkeys(match_names("offset|skip", values), 0)
    surnames = match_names(LAST_NAME, fields) or match_names(SEARCH_TEXT, fields)
    values |= dict.fromkeys(match_names(FIRST_NAME, fields)[:1], "{first}")
    values |= dict.fromkeys(surnames[:1], "{last}")
    for name, nested in fields.items():
        if nested.get("properties") and (name in required or match_names(LAST_NAME, nested["properties"])):
            values[name] = _fill_schema(nested)
    return values


def _has_rows(response: ApiResponse) -> bool:
    """Return whether a successful response is, or has, a JSON list that is not empty."""
    with contextlib.suppress(ValueError):
        values = [document := response.json(), *(find_field(document, name) for name in list_json_fields(document))]
        return response.ok and any(isinstance(value, list) and value for value in values)
    return False
