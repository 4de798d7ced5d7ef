"""`labkit.http`: requests to the user's own HTTP API, to send one at a time or as the workload of a load test."""

from __future__ import annotations

import base64
import contextlib
import json as json_module
import math
import numbers
import os
import random
import re
import ssl
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from http.client import HTTPException, HTTPMessage, HTTPResponse
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypedDict, Unpack
from urllib.parse import unquote, urlsplit

from labkit._internal.remedies import make_text_remedy
from labkit._internal.secret_masking import SECRET_KEY_FIELD, mask_known_secrets, mask_request_path
from labkit.errors import BadInput, LoadError
from labkit.kit.parameters.notebook_parameters import describe_unknown_parameter
from labkit.loadgen.http_api.origin import Origin
from labkit.loadgen.http_api.secrets import excerpt_body
from labkit.loadgen.http_api.templates import (
    RequestTemplate,
    TemplateCompiler,
    convert_to_json_value,
    list_header_problems,
)
from labkit.loadgen.http_api.workload import NamedRequest, choose_first_unique_number
from labkit.results.key_log import find_field

if TYPE_CHECKING:
    import pandas as pd

_SEND_TIMEOUT_S = 30.0
_SUCCESS_STATUSES = frozenset(range(200, 300))
_MAX_NAME_LENGTH = 100


class RequestOptions(TypedDict, total=False):
    """The keyword arguments of `HttpApi.get`, `post`, `put`, `patch` and `delete`; `HttpApi.get` describes them."""

    json: Any
    name: str | None
    headers: Mapping[str, str] | None
    weight: float
    expect: int | Iterable[int] | None
    key: str | None
    sent_key: str | None


def http(
    base_url: str, headers: Mapping[str, str] | None = None, *, verify: bool | str | os.PathLike[str] = True
) -> HttpApi:
    """Describe an HTTP API, whose requests can be the workload of `load_test` and `background_load`.

        api = labkit.http("http://127.0.0.1:8080").login("/login", json={"id": 1, "password": "secret"})
        get_user = api.get("/user/get/{id}", users)  # each request takes its values from a random row
        run = labkit.load_test(cluster, get_user, vus=100)

    Args:
        base_url: http:// or https://, with an optional path. A user and password in it are sent as Basic credentials.
        headers: sent with every request.
        verify: for HTTPS, the PEM file of a certificate or CA to trust instead of the system's; False trusts any.

    Nothing is sent yet. Redirects are never followed. Raises BadInput.
    """
    try:
        url = urlsplit(base_url)
        host, port = (url.hostname or "").encode("idna").decode(), url.port
    except (ValueError, AttributeError, TypeError):
        host = ""
    # The messages do not quote the URL, because it may hold a password.
    if not re.fullmatch(r"[\w.:%-]+", host) or url.scheme not in ("http", "https") or "@" in url.path:
        raise BadInput("base_url: expected an address such as http://127.0.0.1:8080 or https://localhost/api")
    if url.query or url.fragment:
        raise BadInput("base_url: it cannot have a query or a fragment; put the query in each request's path")
    authority = (f"[{host}]" if ":" in host else host) + (f":{port}" if port else "")
    default_port = 443 if url.scheme == "https" else 80
    origin = Origin(f"{url.scheme}://{authority}", host, port or default_port, _read_trusted_certificates(verify))
    defaults = {"Host": authority, "User-Agent": "labkit", "Accept": "*/*"}
    if url.username or url.password:
        credentials = f"{unquote(url.username or '')}:{unquote(url.password or '')}"
        defaults["Authorization"] = f"Basic {base64.b64encode(credentials.encode()).decode()}"
    return HttpApi(origin, url.path.rstrip("/"), defaults | _validate_headers(headers))


def _read_trusted_certificates(verify: bool | str | os.PathLike[str]) -> bool | str:
    """Read the certificates that `verify` names, so that remote load generators need no file. Raises BadInput."""
    if isinstance(verify, bool):
        return verify
    try:
        text = Path(verify).expanduser().read_text(encoding="ascii", errors="ignore")
        # Keep only the certificates: the file may also hold the private key.
        certificates = "\n".join(re.findall(r"-+BEGIN CERTIFICATE-+[^-]+-+END CERTIFICATE-+", text))
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificates)
    except (OSError, ValueError, TypeError):
        raise BadInput(f"verify: {str(verify)!r:.100} is not a readable file with a PEM certificate") from None
    return certificates


def _validate_headers(headers: Mapping[str, str] | None) -> dict[str, str]:
    if not isinstance(headers, Mapping | None):
        raise BadInput("headers: expected a dict of names and values")
    texts = {str(name): str(value) for name, value in (headers or {}).items()}
    if problems := [problem for header in texts.items() for problem in list_header_problems(*header)]:
        raise BadInput(problems, subject="headers")
    return texts


@dataclass(eq=False, repr=False)
class HttpApi:
    """An HTTP API and the headers of all its requests; from `labkit.http`."""

    origin: Origin
    _path_prefix: str
    _headers: dict[str, str]
    _login_secrets: list[str] = field(default_factory=list)

    def __repr__(self) -> str:
        return f"<HttpApi {self.origin.url}>"

    def login(
        self, path: str, json: Any = None, *, token: str = "token", headers: Mapping[str, str] | None = None
    ) -> Self:
        """Send one POST, and use the token in its response as the bearer token of all requests. Return this API.

        `token` names the field of the response, such as "jwt" or "data.token". `json` is sent as it is, without
        templates. Call `login` again when the token has expired. Raises BadInput if the login is refused.
        """
        template = self._compile(TemplateCompiler(), "POST", path, _validate_headers(headers), json)
        try:
            response = send_once(self.origin, template)
        except LoadError as error:
            raise BadInput(f"login: {error.reason}") from None
        if not response.ok:
            raise BadInput(f"login: {self.origin.url} refused it with status {response.status}: {response.excerpt}")
        document = None
        with contextlib.suppress(ValueError):
            document = response.json()
        value = find_field(document, str(token))
        if not isinstance(value, str) or not value.strip():
            fields = mask_known_secrets(", ".join(list_json_fields(document)), template.list_secrets())
            found = f"its fields are {fields:.200}" if fields else "it is not a JSON object"
            remedy = make_text_remedy('name the field, as in token="jwt", or pass the token in labkit.http(headers=…)')
            raise BadInput(f"login: the response has no token in the field {token!r}; {found}", remedy=remedy)
        bearer = _validate_headers({"Authorization": f"Bearer {value.strip().removeprefix('Bearer ')}"})
        self._headers = {name: text for name, text in self._headers.items() if name.lower() != "authorization"} | bearer
        self._login_secrets = template.list_secrets()
        return self

    def get(self, path: str, rows: pd.DataFrame | None = None, **options: Unpack[RequestOptions]) -> ApiRequest:
        """Describe a GET request. Nothing is sent until `send()` or a load test. Raises BadInput.

        In the path, the headers and the strings of `json`, `{column}` is replaced by the value of a random row of
        `rows`, and `{n}` by a 16-digit number that no other request gets. `{{text}}` stands for `{text}` itself. A JSON
        string that is only a placeholder takes the value's type: a number, a boolean, or null for a missing value.

        Options:
            json: the body.
            name: the request's name in the results; by default the method and the path, without the query.
            headers: added to the headers of the API.
            weight: the request's relative frequency in a list of requests; 1 by default.
            expect: the status or statuses that count as success; 200 to 299 by default.
            key: for `labkit.audit`, the field of a write's response that identifies the row, such as "data.id". A
                load first sends one such write, to check that the response has the field.
            sent_key: in place of `key`, a field of `json` whose value contains `{n}`.
        """
        return ApiRequest(self, "GET", path, rows, options)

    def post(self, path: str, rows: pd.DataFrame | None = None, **options: Unpack[RequestOptions]) -> ApiRequest:
        """Describe a POST request, with the arguments of `get`. Every method but GET counts as a write."""
        return ApiRequest(self, "POST", path, rows, options)

    def put(self, path: str, rows: pd.DataFrame | None = None, **options: Unpack[RequestOptions]) -> ApiRequest:
        """Describe a PUT request, with the arguments of `get`."""
        return ApiRequest(self, "PUT", path, rows, options)

    def patch(self, path: str, rows: pd.DataFrame | None = None, **options: Unpack[RequestOptions]) -> ApiRequest:
        """Describe a PATCH request, with the arguments of `get`."""
        return ApiRequest(self, "PATCH", path, rows, options)

    def delete(self, path: str, rows: pd.DataFrame | None = None, **options: Unpack[RequestOptions]) -> ApiRequest:
        """Describe a DELETE request, with the arguments of `get`."""
        return ApiRequest(self, "DELETE", path, rows, options)

    def _compile(
        self, compiler: TemplateCompiler, method: str, path: str, headers: Mapping[str, str], body: Any
    ) -> RequestTemplate:
        if not isinstance(path, str) or re.match(r"\w+://", path):
            raise BadInput(f'path: expected a path below {self.origin.url}, such as "/user/get/{{id}}"')
        path = path if path.startswith("/") or (self._path_prefix and path[:1] in ("", "?")) else f"/{path}"
        template = compiler.compile_request(method, self._path_prefix, path, self._headers, headers, body)
        return template.add_secrets(self._login_secrets)


def send_once(origin: Origin, template: RequestTemplate, expected: frozenset[int] = _SUCCESS_STATUSES) -> ApiResponse:
    """Send one request with a random row, on a connection of its own. Raises BadInput and LoadError."""
    row, number = random.randrange(template.row_count), b"%d" % choose_first_unique_number()
    secrets = template.list_secrets([row], number)
    with origin.connect() as connection, HTTPResponse(connection) as response:
        try:
            connection.settimeout(_SEND_TIMEOUT_S)
            connection.sendall(template.render([row], [number])[0])
            response.begin()
            body = response.read()
        except (OSError, HTTPException) as error:
            reason = excerpt_body(f"{type(error).__name__}: {error}".encode(), secrets)
            raise LoadError(f"{origin.url} sent no complete HTTP response: {reason}") from None
    is_expected = response.status in expected
    return ApiResponse(response.status, is_expected, response.headers, body, excerpt_body(body, secrets))


def list_json_fields(document: Any, prefix: str = "") -> list[str]:
    """List the fields of a JSON object, with nested ones in the form "data.token"."""
    members = document.items() if isinstance(document, dict) else ()
    return [path for name, value in members for path in list_json_fields(value, f"{prefix}{name}.") or [prefix + name]]


@dataclass(frozen=True, repr=False)
class ApiResponse:
    """The response to `ApiRequest.send`. `ok` says whether the request expects its status."""

    status: int
    ok: bool
    headers: HTTPMessage
    body: bytes
    excerpt: str
    """The start of the body, with passwords and tokens masked."""

    def __repr__(self) -> str:
        return f"<ApiResponse {self.status}: {self.excerpt}>"

    @property
    def text(self) -> str:
        """The body, decoded as UTF-8."""
        return self.body.decode(errors="replace")

    def json(self) -> Any:
        """Parse the body as JSON. Raises ValueError."""
        return json_module.loads(self.body)


class ApiRequest:
    """A request template; from `HttpApi.get` and its relatives. One, or a list of them, is a workload."""

    def __init__(
        self, api: HttpApi, method: str, path: str, rows: pd.DataFrame | None, options: RequestOptions
    ) -> None:
        self.api, self.method, self._path = api, method, path
        self.weight, self.key, self.sent_key = options.get("weight", 1), options.get("key"), options.get("sent_key")
        self._json, self._headers = (
            convert_to_json_value(options.get("json")),
            _validate_headers(options.get("headers")),
        )
        known = list(RequestOptions.__annotations__)
        problems = [describe_unknown_parameter(name, known) for name in options if name not in known]
        self.expect = _parse_statuses(options.get("expect"), problems)
        self._compiler = _create_compiler(rows)
        try:
            secrets = self._compile().list_secrets()
        except BadInput as error:
            raise BadInput([*problems, *error.problems], subject="request") from None
        default_name = " ".join(f"{method} {mask_request_path(path.partition('?')[0], secrets)}".split())
        self.name = options.get("name") or default_name[:_MAX_NAME_LENGTH]
        if problems := problems + self._list_option_problems():
            raise BadInput(problems, subject="request")

    def __repr__(self) -> str:
        return f"<ApiRequest {self.name} at {self.api.origin.url}>"

    def send(self) -> ApiResponse:
        """Send the request once, with a random row, and return the response whatever its status.

        Raises BadInput if the server cannot be reached, and LoadError if it sends no complete response.
        """
        return send_once(self.api.origin, self._compile(), self.expect)

    def prepare_for_load(self) -> NamedRequest:
        """Return the request in the form that a load generator needs, with the API's current token."""
        sent_key = self._compiler.compile_json(find_field(self._json, self.sent_key)) if self.sent_key else None
        writes = self.method != "GET"
        return NamedRequest(self.name, self._compile(), writes, self.weight, self.expect, self.key, sent_key)

    def _compile(self) -> RequestTemplate:
        return self.api._compile(self._compiler, self.method, self._path, self._headers, self._json)

    def _list_option_problems(self) -> list[str]:
        problems = []
        if not (isinstance(self.name, str) and self.name.isprintable() and len(self.name) <= _MAX_NAME_LENGTH):
            problems.append(f"name: expected one line of at most {_MAX_NAME_LENGTH} characters")
        if not (isinstance(self.weight, numbers.Real) and 0 < float(self.weight) < math.inf):
            problems.append(f"weight: {self.weight!r:.60} is not a positive number")
        for option, value in {"key": self.key, "sent_key": self.sent_key}.items():
            if value is not None and not (isinstance(value, str) and value):
                problems.append(f"{option}: expected the name of a JSON field")
            elif value and self.method == "GET":
                problems.append(f"{option}: applies only to a write, such as `post`")
            elif value and SECRET_KEY_FIELD.search(value):
                problems.append(f"{option}: {value!r} looks like a secret, and keys are stored; name another field")
        if self.key and self.sent_key:
            problems.append("key and sent_key exclude each other; use key if the response has the row's id")
        if isinstance(self.sent_key, str) and self.sent_key:
            if (sent_value := find_field(self._json, self.sent_key)) is None:
                fields = ", ".join(list_json_fields(self._json)) or "none"
                problems.append(f"sent_key: `json` has no field {self.sent_key!r}; its fields are {fields}")
            elif not isinstance(sent_value, str) or None not in self._compiler.compile_json(sent_value).columns:
                problems.append(f"sent_key: {self.sent_key!r} must differ in every request; put {{n}} into its text")
        return problems


def _parse_statuses(expect: object, problems: list[str]) -> frozenset[int]:
    if expect is None:
        return _SUCCESS_STATUSES
    statuses: Sequence[Any] = list(expect) if isinstance(expect, Iterable) else [expect]
    if statuses and all(isinstance(status, numbers.Integral) and 200 <= int(status) < 600 for status in statuses):
        return frozenset(map(int, statuses))
    problems.append(f"expect: {expect!r:.60} is not a status from 200 to 599, or a list of them")
    return frozenset()


def _create_compiler(rows: object) -> TemplateCompiler:
    """Return a compiler for a copy of `rows`: a DataFrame, or anything that its constructor takes. Raises BadInput."""
    if rows is None:
        return TemplateCompiler((), lambda _name: ())
    import pandas as pd

    try:
        frame = pd.DataFrame(rows, copy=True).rename(columns=str)  # type: ignore[call-overload]
    except (ValueError, TypeError):
        raise BadInput(f"rows: expected a DataFrame, not a {type(rows).__name__}; pass a body as `json=`") from None
    if frame.empty:
        raise BadInput("rows: the DataFrame is empty, so there is no row to take values from")
    return TemplateCompiler(list(frame.columns), lambda name: list(frame[name].array), len(frame))
