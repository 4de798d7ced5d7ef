"""`labkit.http`: requests to the user's own HTTP API, to send one at a time or as the workload of a load test."""

from __future__ import annotations

import base64
import contextlib
import math
import numbers
import os
import random
import re
import ssl
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from http.client import HTTPMessage
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypedDict, Unpack
from urllib.parse import parse_qsl, unquote, urlsplit

from labkit._internal.remedies import Remedy, make_text_remedy
from labkit._internal.secret_masking import SECRET_KEY_FIELD, mask_known_secrets, mask_request_path
from labkit._internal.untrusted_json import parse_json
from labkit.errors import BadInput, LoadError
from labkit.kit.localhost_routing import create_router
from labkit.kit.parameters.notebook_parameters import describe_unknown_parameter
from labkit.loadgen.http_api import logins, responses
from labkit.loadgen.http_api.origin import Origin
from labkit.loadgen.http_api.secrets import excerpt_body, list_cookie_secrets
from labkit.loadgen.http_api.templates import (
    RequestTemplate,
    Template,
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
_TOKEN_FIELD = re.compile(r"(?i)(?!.*(?:[cx]srf|refresh)).*(?:token|jwt|access)")


class RequestOptions(TypedDict, total=False):
    """The keyword arguments of `HttpApi.get`, `post`, `put`, `patch` and `delete`; `HttpApi.get` describes them."""

    json: Any
    data: Mapping[str, Any] | None
    name: str | None
    headers: Mapping[str, str] | None
    weight: float
    expect: int | Iterable[int] | None
    expect_body: str | None
    read_only: bool
    key: str | None
    sent_key: str | None


class Rejected(BadInput):
    """A server has responded, but not with the expected status or token."""

    def __init__(self, reason: str, response: ApiResponse, *remedies: Remedy) -> None:
        super().__init__(reason, remedy=remedies)
        self.response = response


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

    In a container that has the Docker engine's socket, localhost is a server in that container, or else the container
    that publishes the port, or else the host. The first request prints which.

    Nothing is sent yet. Redirects are never followed. Raises BadInput.
    """
    try:
        url = urlsplit(base_url)
        host, port = (url.hostname or "").encode("idna").decode(), url.port
    except ValueError, AttributeError, TypeError:
        host = ""
    # The messages do not quote the URL, because it may hold a password.
    if not re.fullmatch(r"[\w.:%-]+", host) or url.scheme not in ("http", "https") or "@" in url.path:
        raise BadInput("base_url: expected an address such as http://127.0.0.1:8080 or https://localhost/api")
    if url.query or url.fragment:
        raise BadInput("base_url: it cannot have a query or a fragment; put the query in each request's path")
    authority = (f"[{host}]" if ":" in host else host) + (f":{port}" if port else "")
    port = port or (443 if url.scheme == "https" else 80)
    origin = Origin(
        f"{url.scheme}://{authority}", host, port, _read_trusted_certificates(verify), create_router(host, port)
    )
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
    except OSError, ValueError, TypeError:
        raise BadInput(f"verify: {str(verify)!r:.100} is not a readable file with a PEM certificate") from None
    return certificates


def _validate_headers(headers: Mapping[str, str] | None) -> dict[str, str]:
    if not isinstance(headers, Mapping | None):
        raise BadInput("headers: expected a dict of names and values")
    texts = {str(name): str(value) for name, value in (headers or {}).items()}
    if problems := [problem for header in texts.items() for problem in list_header_problems(*header)]:
        raise BadInput(problems, subject="headers")
    return texts


def _check_login_options(token: object, scheme: object, cookies: object) -> None:
    problems = [] if isinstance(scheme, str | None) else ['scheme: expected a word such as "Token", or "" for none']
    if cookies not in (True, False):
        problems.append("cookies: expected True or False; pass your own in labkit.http(headers={'Cookie': …})")
    elif token is None and not cookies:
        problems.append("token=None and cookies=False leave nothing to authenticate with; omit one of them")
    if problems:
        raise BadInput(problems)


@dataclass(eq=False, repr=False)
class HttpApi:
    """An HTTP API and the headers of all its requests; from `labkit.http`.

    `put`, `patch` and `delete` describe requests with the arguments of `get`.
    """

    origin: Origin
    _path_prefix: str
    _headers: dict[str, str]
    _login_secrets: list[str] = field(default_factory=list)
    _cookies: dict[str, str] = field(default_factory=dict)
    _last_login: dict[str, Any] = field(default_factory=dict)
    _headers_before_login: dict[str, str] = field(default_factory=dict)

    def __repr__(self) -> str:
        return f"<HttpApi {self.origin.url}>"

    def login(
        self,
        path: str,
        json: Any = None,
        *,
        data: Mapping[str, Any] | None = None,
        token: str | None = "token",
        scheme: str | None = None,
        headers: Mapping[str, str] | None = None,
        token_header: str = "Authorization",
        service: HttpApi | None = None,
        cookies: bool = True,
    ) -> Self:
        """Send one POST, and add the token and the cookies of its response to all requests. Return this API.

        Args:
            path: the path of the login.
            json: the body, which is sent as it is, without templates.
            data: in place of `json`, the fields of a form.
            token: the field of the response, such as "jwt" or "data.token"; "." for the whole body; None to use only
                the cookies. The default also accepts a body that looks like a token, or cookies without a token.
            scheme: the word before the token in the Authorization header, or "" for none. By default it is "Bearer",
                unless the token names its own, as in "Basic YTpi".
            headers: sent only with the login.
            token_header: the header that carries the token. Any other than Authorization has no default scheme.
            service: the `labkit.http` of another service that serves the login.
            cookies: False sends only the token, for a backend that demands a CSRF token along with its session cookie.

        A 302 or 303 redirect that sets a cookie is a success, unless it leads to a login or error page.
        Raises BadInput if the login is refused.

        Each load repeats the last login, so a token must outlast only one load. The earlier session stays if that login
        fails, or while another load uses it.
        """
        _check_login_options(token, scheme, cookies)
        # A server that receives the previous session's cookie may not set it again.
        api = replace(service or self, _cookies={})
        template = api._compile(TemplateCompiler(), "POST", path, _validate_headers(headers), json, data)
        try:
            response = send_once(api.origin, template)
            responses.decompress_body(response.body)  # Check its size before the token is read.
        except LoadError as error:
            raise BadInput(f"login: {error.reason}") from None
        received, location = logins.read_cookies(response.headers), response.headers.get("Location", "")
        kept = received if cookies else {}
        if not (response.ok or (kept and logins.is_redirect_after_login(response.status, location, path))):
            reason = f"login: {api.origin.url} refused it with status {response.status}: {response.excerpt}"
            raise Rejected(reason, response)
        if token is None and not kept:
            raise BadInput("login: the response sets no cookie, which token=None needs")
        secrets = [*template.list_secrets(), *list_cookie_secrets(received)]
        earlier_headers = self._headers_before_login if path == self._last_login.get("path") else self._headers
        if token is not None and (value := _read_login_token(response, str(token), kept, secrets)):
            self._set_token(token_header, value, scheme)
        self._cookies, self._login_secrets, self._headers_before_login = kept, secrets, earlier_headers
        self._last_login = {"path": path, "json": json, "data": data, "headers": headers, "service": service}
        self._last_login |= {"token": token, "scheme": scheme, "token_header": token_header, "cookies": cookies}
        return self

    def _set_token(self, header: str, token: str, scheme: str | None) -> None:
        """Send a token with all requests, in place of any earlier value of its header."""
        if scheme or header.lower() == "authorization":
            token = logins.format_authorization(token, scheme)
        others = {name: text for name, text in self._headers.items() if name.lower() != header.lower()}
        self._headers = others | _validate_headers({header: token})

    def has_login(self) -> bool:
        """Return whether `login` has succeeded."""
        return bool(self._last_login)

    def has_same_session(self, other: HttpApi) -> bool:
        """Return whether another API sends the same headers and cookies."""
        return (self._headers, self._cookies) == (other._headers, other._cookies)

    def repeat_login(self) -> None:
        """Repeat the last `login`, if there was one, without sending its token. Raises BadInput if it is refused."""
        if self._last_login:
            # A backend may reject an expired token on every path, and the token may have replaced Basic credentials.
            logged_out = replace(self, _headers=self._headers_before_login)
            vars(self).update(vars(logged_out.login(**self._last_login)))

    def get(self, path: str, rows: pd.DataFrame | None = None, **options: Unpack[RequestOptions]) -> ApiRequest:
        """Describe a GET request. Nothing is sent until `send()` or a load test. Raises BadInput.

        In the path, the headers, `json`, `data` and `expect_body`, `{column}` is replaced by the value of a random row
        of `rows`, and `{n}` by a 16-digit number that no other request gets. `{column:date}` is a timestamp's date, as
        in 2017-02-01. `{{text}}` stands for `{text}` itself. A JSON string that is only a placeholder takes the value's
        type: a number, a boolean, or null for a missing value. For a shorter field, `{n1}` to `{n16}` are the last 1 to
        16 digits of `{n}`, always as text.

        Options:
            json: the body.
            data: in place of `json`, the fields of a URL-encoded form. A list repeats its field.
            name: the request's name in the results; by default the method and the path, without the query.
            headers: added to the headers of the API.
            weight: the request's relative frequency in a list of requests; 1 by default.
            expect: the status or statuses that count as success; 200 to 299 by default.
            expect_body: text that a response must also contain to count as success.
            read_only: whether the request changes nothing, so that it may be sent again and its outcome is never
                unknown. By default only a GET is read-only.
            key: for `labkit.audit`, the field of a write's response that identifies the row, such as "data.id", or "."
                for the whole body. A load first sends one such write, to check that the response has the field.
            sent_key: in place of `key`, a field whose value contains `{n}`: of `json` or `data`, or else of the query.
        """
        return ApiRequest(self, "GET", path, rows, options)

    def post(self, path: str, rows: pd.DataFrame | None = None, **options: Unpack[RequestOptions]) -> ApiRequest:
        """Describe a POST request, with the arguments of `get`. It counts as a write unless `read_only=True`."""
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
        self, compiler: TemplateCompiler, method: str, path: str, headers: Mapping[str, str], body: Any, form: Any
    ) -> RequestTemplate:
        if not isinstance(path, str) or re.match(r"\w+://", path):
            raise BadInput(f'path: expected a path below {self.origin.url}, such as "/user/get/{{id}}"')
        path = path if path.startswith("/") or (self._path_prefix and path[:1] in ("", "?")) else f"/{path}"
        template = compiler.compile_request(
            method, self._path_prefix, path, self._headers, headers, body, form=form, cookies=self._cookies
        )
        return template.add_secrets(self._login_secrets)


def _read_login_token(response: ApiResponse, token: str, cookies: Mapping[str, str], secrets: Sequence[str]) -> str:
    """Return the token in a login's response, or "" if its cookies hold the session. Raises BadInput."""
    if problem := responses.describe_unreadable_encoding(response.headers.get("Content-Encoding", "")):
        raise BadInput(f"login: {problem}")
    if value := logins.find_token(response.text, token):
        return value
    if logins.is_refusal(response.text):
        excerpt = excerpt_body(response.text.encode(), secrets)
        raise Rejected(f"login: the response has no token, and reports a failure: {excerpt}", response)
    names: list[str] = []
    with contextlib.suppress(ValueError):
        names = list_json_fields(response.json())
    # An unrelated cookie, such as a balancer's, must not hide that the token is in another field.
    if cookies and token == logins.DEFAULT_TOKEN_FIELD and not any(map(_TOKEN_FIELD.fullmatch, names)):
        return ""
    fields = mask_known_secrets(", ".join(names), secrets)
    found = f"its fields are {fields:.200}" if fields else "it is not a JSON object with fields"
    advice = 'name the field, as in token="jwt"' if fields else 'pass token="." if the whole body is the token'
    alternative = "token=None to use only the cookies" if cookies else "the token in labkit.http(headers=…)"
    remedy = make_text_remedy(f"{advice}, or pass {alternative}")
    raise Rejected(f"login: the response has no token in the field {token!r}; {found}", response, remedy)


def send_once(
    origin: Origin,
    template: RequestTemplate,
    expected: frozenset[int] = _SUCCESS_STATUSES,
    expected_text: Template | None = None,
    timeout_s: float | None = None,
    number: bytes = b"",
) -> ApiResponse:
    """Send one request with a random row, on a connection of its own. Raises BadInput and LoadError."""
    from labkit.loadgen.generator.http import BlockingHttpConnection  # imported late, because it loads pyarrow

    row = random.SystemRandom().randrange(template.row_count)
    number = number or b"%d" % choose_first_unique_number()
    secrets = template.list_secrets([row], number)
    (message,) = template.render([row], [number])
    connection = BlockingHttpConnection(origin.connect())
    try:
        status, fields, body = connection.fetch_response(message, timeout_s or _SEND_TIMEOUT_S)
    except OSError as error:
        raise LoadError(f"{origin.url} sent no complete HTTP response: {error}") from None
    finally:
        connection.disconnect()
    headers, lacks_text = HTTPMessage(), False
    for name, value in fields:
        headers.set_raw(name.decode("latin-1"), value.decode("latin-1"))
    if status in expected and expected_text is not None:
        text = expected_text.render([row], [number])[0]
        lacks_text = not responses.contains_text(responses.decompress_body(body), text)
    secrets += list_cookie_secrets(logins.read_cookies(headers))
    location = headers.get("Location", "")
    # ApiResponse replaces each of these functions with its text when an excerpt is first read.
    excerpt: Any = partial(responses.excerpt_response, status, location, body, secrets, lacks_text=lacks_text)
    sent: Any = partial(_excerpt_request, message, secrets)
    unreadable = responses.describe_unreadable_encoding(headers.get("Content-Encoding", ""))
    return ApiResponse(status, status in expected and not lacks_text, headers, body, unreadable or excerpt, sent)


def _excerpt_request(message: bytes, secrets: Sequence[str]) -> str:
    """Return a request's method, its path and the start of its body, without its headers and its secrets."""
    return excerpt_body(re.sub(rb"(?s)HTTP/1.1\r\n.*?\r\n\r\n", b"", message, count=1), secrets, max_chars=600)


def list_json_fields(document: Any, prefix: str = "") -> list[str]:
    """List the fields of a JSON object, with nested ones in the form "data.token"."""
    members = document.items() if isinstance(document, dict) else ()
    return [path for name, value in members for path in list_json_fields(value, f"{prefix}{name}.") or [prefix + name]]


@dataclass(frozen=True, repr=False)
class ApiResponse:
    """The response to `ApiRequest.send`.

    Attributes:
        status: the HTTP status code.
        ok: whether the response meets the request's `expect` and `expect_body`.
        headers: the headers by name, in any case.
        body: the bytes of the body, still compressed if the server compressed them.
    """

    status: int
    ok: bool
    headers: HTTPMessage
    body: bytes
    excerpt: str
    """The start of the body or a redirect's target, with passwords and tokens masked."""
    request_excerpt: str = field(default="", compare=False)
    """The request's method, its path and the start of its body, masked likewise."""

    def __repr__(self) -> str:
        return f"<ApiResponse {self.status}: {self.excerpt}>"

    if not TYPE_CHECKING:  # A type checker would accept any misspelled attribute.

        def __getattribute__(self, name: str) -> Any:
            """Compute the excerpts on first use, because masking a large body takes far longer than its request."""
            if name in ("excerpt", "request_excerpt", "__dict__"):
                values = super().__getattribute__("__dict__")
                values.update({key: value() for key, value in values.items() if isinstance(value, partial)})
            return super().__getattribute__(name)

    def __getstate__(self) -> dict[str, Any]:
        """Compute the excerpts for a pickle or a copy, because the functions that compute them hold the secrets."""
        return vars(self)

    @property
    def text(self) -> str:
        """The body, decompressed and decoded as UTF-8. Raises LoadError if it decompresses to more than 64 MiB."""
        return responses.decompress_body(self.body).decode(errors="replace")

    def json(self) -> Any:
        """Parse the body as JSON. Raises ValueError, and LoadError as `text` does."""
        return parse_json(responses.decompress_body(self.body))


class ApiRequest:
    """A request template, from `api.get`, `api.post` and so on. Pass one, or a list, as the workload of a load."""

    def __init__(
        self, api: HttpApi, method: str, path: str, rows: pd.DataFrame | None, options: RequestOptions
    ) -> None:
        self.api, self.method, self._path, self._rows = api, method, path, rows
        self.weight, self.key, self.sent_key = options.get("weight", 1), options.get("key"), options.get("sent_key")
        self._json, self._headers = (
            convert_to_json_value(options.get("json")),
            _validate_headers(options.get("headers")),
        )
        self._form, self._expect_body = convert_to_json_value(options.get("data")), options.get("expect_body")
        self._fields = self._json if self._form is None else self._form
        if self._fields is None:
            self._fields = dict(parse_qsl(str(path).partition("?")[2]))
        self.read_only = options.get("read_only", method == "GET")
        known = list(RequestOptions.__annotations__)
        problems = [describe_unknown_parameter(name, known) for name in options if name not in known]
        self.expect = _parse_statuses(options.get("expect"), problems)
        self._compiler = _create_compiler(rows)
        self._expected_text = self._compiler.compile_text(str(self._expect_body)) if self._expect_body else None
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

        Raises BadInput if the server cannot be reached, and LoadError if it sends no complete response within 30 s
        and 256 MiB.
        """
        return send_once(self.api.origin, self._compile(), self.expect, self._expected_text)

    def prepare_for_load(self) -> NamedRequest:
        """Return the request in the form that a load generator needs, with the API's current token."""
        sent_key = self._compiler.compile_json(find_field(self._fields, self.sent_key)) if self.sent_key else None
        return NamedRequest(
            self.name,
            self._compile(),
            not self.read_only,
            self.weight,
            self.expect,
            self.key,
            sent_key,
            self._expected_text,
        )

    def _compile(self) -> RequestTemplate:
        return self.api._compile(self._compiler, self.method, self._path, self._headers, self._json, self._form)

    def _list_option_problems(self) -> list[str]:
        problems = []
        if not (isinstance(self.name, str) and self.name.isprintable() and len(self.name) <= _MAX_NAME_LENGTH):
            problems.append(f"name: expected one line of at most {_MAX_NAME_LENGTH} characters")
        if not (isinstance(self.weight, numbers.Real) and 0 < float(self.weight) < math.inf):
            problems.append(f"weight: {self.weight!r:.60} is not a positive number")
        if self.read_only not in (True, False):
            problems.append("read_only: expected True or False")
        problems += self._list_expect_body_problems()
        problems += self._list_key_problems("key", self.key)
        problems += self._list_key_problems("sent_key", self.sent_key)
        if self.key and self.sent_key:
            problems.append("key and sent_key exclude each other; use key if the response has the row's id")
        if isinstance(self.sent_key, str) and self.sent_key:
            problems += self._list_sent_field_problems(self.sent_key)
        return problems

    def _list_expect_body_problems(self) -> list[str]:
        if self._expect_body is None:
            return []
        problems = []
        if not (isinstance(self._expect_body, str) and self._expect_body):
            problems.append("expect_body: expected the text that a response must contain")
        headers = {name.lower(): text for name, text in (self.api._headers | self._headers).items()}
        if problem := responses.describe_unreadable_encoding(headers.get("accept-encoding", "")):
            problems.append(f"expect_body: {problem}")
        return problems

    def _list_key_problems(self, option: str, field_name: object) -> list[str]:
        """Check the value of the option `key` or `sent_key`."""
        if field_name is None:
            return []
        if not isinstance(field_name, str) or not field_name:
            return [f"{option}: expected the name of a JSON field"]
        if self.read_only:
            return [f"{option}: applies only to a write, such as `post` without `read_only`"]
        if SECRET_KEY_FIELD.search(field_name):
            return [f"{option}: {field_name!r} looks like a secret, and keys are stored; name another field"]
        return []

    def _list_sent_field_problems(self, sent_key: str) -> list[str]:
        """Check that the request has the field `sent_key`, and that its value differs in every request."""
        sent_value = find_field(self._fields, sent_key)
        if sent_value is None:
            fields = ", ".join(list_json_fields(self._fields)) or "none"
            return [f"sent_key: the body has no field {sent_key!r}; its fields are {fields}"]
        if not isinstance(sent_value, str) or not self._compiler.compile_json(sent_value).is_numbered:
            return [f"sent_key: {sent_key!r} must differ in every request; put {{n}} into its text"]
        return []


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
    except ValueError, TypeError:
        raise BadInput(f"rows: expected a DataFrame, not a {type(rows).__name__}; pass a body as `json=`") from None
    if frame.empty:
        raise BadInput("rows: the DataFrame is empty, so there is no row to take values from")
    return TemplateCompiler(list(frame.columns), lambda name: list(frame[name].array), len(frame))
