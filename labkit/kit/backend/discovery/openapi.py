"""Reads the homework's four routes from the OpenAPI document that a backend serves. Its hosts are ignored."""

import contextlib
import itertools
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Literal
from urllib.parse import urlsplit

from labkit.errors import LabkitError
from labkit.kit.http_api import ApiRequest, ApiResponse, HttpApi, send_once
from labkit.results.key_log import find_field

FIRST_NAME, LAST_NAME = "(first|given|fore|f)name.*|first|name", "(last|second|sur|family|l)name.*|last"
LOGIN_NAME, PASSWORD = "username|login|nick(name)?|(user)?e?mail(address)?|phone(number)?", ".*(passw|pwd).*|pass"
USERS = "(user|profile|account|person|people|member|customer)s?"
SEARCH_TEXT = "q|query|search|term|text"
COURSE_PATHS = {"register": "/user/register", "login": "/login", "get": "/user/get/{id}", "search": "/user/search"}
COMMON_PREFIXES = ("", "/api", "/api/v1", "/v1")
NO_DOCUMENT = (
    "found no OpenAPI document with routes for users; "
    'if the backend serves one as JSON, set openapi_path to its path, such as "/openapi.json"'
)
_DOCUMENTS = (
    *("/openapi.json", "/docs/openapi.json"),  # FastAPI
    *("/v3/api-docs", "/api-docs"),  # springdoc
    # NestJS appends "-json" to the path of its Swagger page, which may be the prefix itself, as in /api-json.
    *("-json", "/api-json", "/docs-json", "/doc-json", "/swagger-json", "/api-docs-json", "/openapi-json"),
    *("/swagger/v1/swagger.json", "/docs/v1/swagger.json", "/openapi/v1.json"),  # ASP.NET
    *("/swagger/doc.json", "/swagger.json"),
    "/schema/",  # drf-spectacular, as in /api/schema/
    "/doc.json",  # NelmioApiDocBundle, as in /api/doc.json
)
# drf-spectacular serves YAML unless the request prefers JSON.
_ACCEPT_JSON = {"Accept": "application/json, application/vnd.oai.openapi+json, */*;q=0.1"}
_USER_SEARCHES = (f"{USERS}/(search|find)", f"(search|find)/?{USERS}")
_ROUTES = {  # the method, and the ends of likely paths, best first
    "register": ("post", "user/register", "(register|registration|signup)(/?user)?", f"{USERS}(/create)?|createuser"),
    "login": ("post", "login|signin", "(access)?token|auth(enticate)?|sessions?"),
    "get": ("get", r"user/get/{\w+}", rf"(get)?{USERS}(/get\w*|/(by)?id)?/{{\w+}}", f"{USERS}/get|getuser"),
    "search": ("get", *_USER_SEARCHES, USERS, "search"),
}
_OTHER_PURPOSE = re.compile("(?i)admin|bulk|batch|generat|seed|import|fake|random|refresh|reset")

Encoding = Literal["json", "form", "query"]


@dataclass
class Route:
    """An operation. `schema` describes its body, or else its query; `headers` may carry its token.

    `post_paths` lists every POST route of its document.
    """

    path: str
    schema: dict[str, Any] = field(default_factory=dict)
    headers: list[str] = field(default_factory=list)
    is_form: bool = False
    base_path: str = ""
    is_query: bool = False
    document_path: str = ""
    post_paths: list[str] = field(default_factory=list)
    method: str = "GET"
    has_json_body: bool = False
    query_schema: dict[str, Any] = field(default_factory=dict)

    @property
    def encoding(self) -> Encoding:
        """How the fields of a registration or a login are sent."""
        if self.is_query:
            return "query"
        return "form" if self.is_form else "json"

    @property
    def fields(self) -> dict[str, Any]:
        return dict(self.schema.get("properties", {}))


def match_names(pattern: str, names: Iterable[str]) -> list[str]:
    """Return the names that match a pattern, ignoring case, `_`, `-` and the parents of a nested field."""
    return [name for name in names if re.fullmatch(pattern, re.sub(r"^[\w.]*\.|[_-]", "", name), re.IGNORECASE)]


def is_same_path(first: str, second: str) -> bool:
    """Return whether two paths name one route. Either may have a base path that the other lacks."""
    shorter, longer = sorted((each.partition("?")[0].rstrip("/").lower() for each in (first, second)), key=len)
    return bool(shorter) and longer.endswith(shorter)


def probe(request: ApiRequest) -> ApiResponse:
    """Send a request with a short timeout, because the server may not speak HTTP."""
    return send_once(request.api.origin, request.prepare_for_load().template, timeout_s=4)


def fetch_routes(api: HttpApi, document_path: str | None = None) -> dict[str, Route]:
    """Return the documented routes, by the keys of COURSE_PATHS. Raises LabkitError if the server does not respond.

    Without `document_path`, try the usual places. A mounted application has its own document, so the first one that
    exists may lack the routes.
    """
    usual_paths = dict.fromkeys(prefix + ending for prefix in COMMON_PREFIXES for ending in _DOCUMENTS)
    best: dict[str, Route] = {}
    for path in filter(None, usual_paths if document_path is None else [document_path]):
        try:
            best = max(best, _fetch_document_routes(api, path), key=len)
        except LabkitError:
            if not best:
                raise
            break
        if has_user_routes(best):
            break
    return best


def has_user_routes(routes: dict[str, Route]) -> bool:
    """Return whether a document's routes identify its server as a backend for users."""
    return {"register", "get"} <= routes.keys()


def read_example(node: dict[str, Any]) -> Any:
    """Return the first example of a schema, a parameter or a media type, or None."""
    if node.get("example") is not None:
        return node["example"]
    if isinstance(examples := node.get("examples"), dict):  # named examples; a schema has a list
        return find_field(list(examples.values()), "0.value")
    return find_field(examples, "0")


def _fetch_document_routes(api: HttpApi, path: str) -> dict[str, Route]:
    with contextlib.suppress(ValueError, LookupError, TypeError, AttributeError):  # not a valid document
        document = probe(api.get(path, headers=_ACCEPT_JSON)).json()
        posts = [_read_base_path(document) + each for each, item in document["paths"].items() if "post" in item]
        routes = {role: route for role in _ROUTES if (route := _find_route(document, role))}
        return {role: replace(route, document_path=path, post_paths=posts) for role, route in routes.items()}
    return {}


def _find_route(document: Any, role: str) -> Route | None:
    routes = _match_routes(document, role, *_ROUTES[role])
    if role != "search":
        return next(routes, None)
    by_get = list(routes)
    # The path must name a search, because POST /users would register a user.
    by_post = (each for each in _match_routes(document, role, "post", *_USER_SEARCHES, "search") if not each.is_form)
    # A POST search precedes all but the likeliest GET route.
    searches = filter(_searches_users, itertools.chain(by_get[:1], by_post, by_get[1:]))
    return next(searches, None) or min(by_get, key=lambda each: not match_names(FIRST_NAME, each.fields), default=None)


def _searches_users(route: Route) -> bool:
    """Return whether a route's path or fields show a search for users, unlike /post/search or a plain list."""
    endings = [*_USER_SEARCHES, USERS] if match_names(SEARCH_TEXT, route.fields) else _USER_SEARCHES
    return bool(match_names(f".*/({'|'.join(endings)})/?", [route.path]) or match_names(LAST_NAME, route.fields))


def _match_routes(document: Any, role: str, method: str, *endings: str) -> Iterator[Route]:
    items = {path: item for path, item in document["paths"].items() if method in item and re.match("/[^/]", path)}
    paths = sorted(items, key=lambda path: (bool(items[path][method].get("deprecated")), len(path)))
    for ending in endings:
        for path in match_names(f"[^{{]*/({ending})/?", paths):
            route = _read_route(document, path, method)
            has_other_purpose = _OTHER_PURPOSE.search(path) or "items" in route.schema
            if not has_other_purpose and (role != "register" or _registers_users(route)):
                yield route


def _registers_users(route: Route) -> bool:
    """Return whether a route has a password or a path such as /users/register, or is a plain /api/v1/signup."""
    if re.search(f"(?i)passw|pwd|{USERS}/regist", f"{route.path} {route.schema}"):
        return True
    return not route.fields and bool(match_names(r"(/api|/v\d+|/auth|/users?)*/(register|signup)/?", [route.path]))


def _read_route(document: Any, path: str, method: str) -> Route:
    item = document["paths"][path]
    parameters = [_resolve(document, each) for owner in (item, item[method]) for each in owner.get("parameters", [])]
    schemes = find_field(document, "components.securitySchemes") or document.get("securityDefinitions", {})
    headers = [each["name"] for each in _select_in("header", [*schemes.values(), *parameters])]
    route = Route(path, headers=headers, base_path=_read_base_path(document), method=method.upper())
    route.query_schema = _combine_parameters(document, _select_in("query", parameters))
    content = _resolve(document, item[method].get("requestBody")).get("content", {})
    # Swagger 2 describes a body and a form as parameters.
    if bodies := [*content.values(), *_select_in("body", parameters)]:
        route.schema = {"example": read_example(bodies[0])} | _resolve(document, bodies[0].get("schema", {}))
        route.is_form = bool(match_names(".*form.*", content)) and "application/json" not in content
        route.has_json_body = not route.is_form
    elif form := _select_in("formData", parameters):
        route.schema, route.is_form = _combine_parameters(document, form), True
    else:
        route.schema = route.query_schema
        # A query without a password, such as ?lang=en, accompanies a body that the document omits.
        route.is_query = bool(match_names(PASSWORD, route.fields))
    return route


def _select_in(place: str, parameters: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [each for each in parameters if each.get("in") == place]


def _read_base_path(document: Any) -> str:
    path = urlsplit(find_field(document, "servers.0.url") or document.get("basePath", "")).path.rstrip("/")
    return str(path) if re.fullmatch(r"/[^{]+", path) else ""


def _combine_parameters(document: Any, parameters: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the schema of an object that has the parameters as its fields."""
    fields: dict[str, Any] = {}
    required: list[str] = []
    for parameter in parameters:
        if parameter["properties"]:  # springdoc describes the fields of a @ModelAttribute as one object
            fields |= parameter["properties"]
            required += _resolve(document, parameter.get("schema")).get("required", [])
        else:
            fields[parameter["name"]] = parameter
            if parameter.get("required"):
                required.append(parameter["name"])
    return {"properties": fields, "required": required}


def _resolve(document: Any, node: Any, depth: int = 8) -> dict[str, Any]:
    """Merge a node with the nodes that it refers to, and likewise its properties and items."""
    if not isinstance(node, dict) or depth <= 0:
        return {}
    fields = {name: _resolve(document, each, depth - 2) for name, each in node.get("properties", {}).items()}
    merged = node | {"properties": fields}
    if "items" in node:
        merged["items"] = _resolve(document, node["items"], depth - 1)
    for part in _list_parts(document, node):
        other = _resolve(document, part, depth - 1)
        fields |= other.get("properties", {})
        if all(isinstance(each.get("required"), list) for each in (merged, other)):
            merged["required"] = [*merged["required"], *other["required"]]
        merged = other | merged
    return merged


def _list_parts(document: Any, node: dict[str, Any]) -> list[Any]:
    """List a node's local `$ref`, its `schema`, `allOf`, and the first alternative that is not null."""
    target = document
    for name in node.get("$ref", "").split("/")[1:]:
        target = target.get(name, {})
    choices = [each for each in node.get("anyOf") or node.get("oneOf") or () if each.get("type") != "null"]
    return [target if "$ref" in node else None, node.get("schema"), *node.get("allOf", []), *choices[:1]]
