"""The parameters that describe a backend, and the requests that they define."""

import base64
import json
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

import pandas as pd

from labkit._internal.secret_masking import SECRET_HTTP_FIELD, SECRET_PARAMETERS, mask_secrets, redact_passwords
from labkit.errors import BadInput
from labkit.kit.backend.discovery.openapi import Encoding
from labkit.kit.http_api import ApiRequest, HttpApi, http
from labkit.kit.parameters.notebook_parameters import describe_unknown_parameter
from labkit.loadgen.http_api.templates import convert_to_json_value, format_query
from labkit.results.key_log import find_field

DEFAULT_URL = "http://127.0.0.1:8080"
API_PARAMETERS = (
    *("url", "table", "key_column", "users_sql", "login_url", "login_path", "login_json", "token_field"),
    *("token_header", "basic_auth", "get_path", "search_path", "search_query", "register_path", "register_json"),
    *("key_field", "sent_key_field", "openapi_path", "search_method", "search_json"),
)
REGISTRATION_PARAMETERS = ("register_path", "register_json", "key_field", "key_column", "sent_key_field")
_DICT_ADVICE = "expected a dict; pass one with papermill -y or -f, because -p passes text"
SEEDED_LOGIN = {"id": None, "password": "secret"}  # None stands for the first sampled user's id
_NEW_USER_FIELD = re.compile(r"\{new\.([\w.-]+)\}")


def find_parameter_problems(given: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each parameter of `find_backend` that is unknown, or has the wrong type."""
    problems = [describe_unknown_parameter(name, API_PARAMETERS) for name in given if name not in API_PARAMETERS]
    values = {name: given[name] for name in API_PARAMETERS if given.get(name) is not None}
    if str(values.pop("search_method", "GET")).upper() not in ("GET", "POST"):
        problems.append('search_method: expected "GET" or "POST", or None to let labkit find it')
    for name, value in values.items():
        if name.endswith(("_json", "_query")):
            if not _is_valid_body(name, value):
                problems.append(f"{name}: {_DICT_ADVICE}")
        elif value and not isinstance(value, str):
            problems.append(f"{name}: expected text, or None to let labkit find it")
    return problems


def _is_valid_body(name: str, value: object) -> bool:
    """Return whether a value can be sent as a parameter's fields. A registration may send any JSON value."""
    if name == "register_json":
        return not (isinstance(value, str) and value.lstrip().startswith("{"))
    if name == "login_json":
        return isinstance(value, Mapping)
    return not value or isinstance(value, Mapping | list | tuple if name == "search_query" else Mapping)


def encode_fields(path: str, fields: Any, encoding: Encoding) -> tuple[str, dict[str, Any]]:
    """Return the path and the keyword arguments with which `HttpApi.post` or `HttpApi.login` sends the fields."""
    if encoding == "json" or not isinstance(fields, Mapping):
        return path, {"json": fields}
    if encoding == "form":
        return path, {"data": fields}
    if not fields:
        return path, {}
    return path + ("&" if "?" in path else "?") + format_query(fields), {}


def _mask_fields(value: Any) -> Any:
    """Mask the secret fields of a JSON value, whatever their type."""
    if isinstance(value, Mapping):
        return {name: "***" if SECRET_HTTP_FIELD.search(name) else _mask_fields(item) for name, item in value.items()}
    return [_mask_fields(item) for item in value] if isinstance(value, list) else value


def mask_text(text: str) -> str:
    return mask_secrets(redact_passwords(text))


def describe_request(request: ApiRequest) -> str:
    """Return a request's method, path and body, with the secrets masked."""
    fields = request._json if request._form is None else request._form
    body = "" if fields is None else f" {json.dumps(_mask_fields(fields), ensure_ascii=False)}"
    return mask_text(f"{request.method} {request._path}{body}")


class BackendApi:
    """The value of each of API_PARAMETERS, as given or as found. `str()` returns them as lines of Python."""

    url = table = key_column = users_sql = get_path = search_path = register_path = key_field = sent_key_field = ""
    login_url = login_path = basic_auth = openapi_path = ""
    token_field, token_header = "token", "Authorization"
    login_encoding: Encoding = "json"
    register_encoding: Encoding = "json"
    search_method = "GET"
    search_query: Any = None
    search_json: Any = None
    register_json: Any = None
    users: pd.DataFrame

    def __init__(self, given: Mapping[str, Any], *, may_register: bool = True) -> None:
        self.may_register = may_register
        self.given = {name: given[name] for name in API_PARAMETERS if given.get(name) is not None}
        if isinstance(method := self.given.get("search_method"), str):
            self.given["search_method"] = method.upper()
        self.login_json: Mapping[str, Any] = {}
        self.new_user: dict[str, Any] = {}  # the fields and the id of a user that labkit has registered
        self._user_field = ""  # the field of get-user's response that has the user's id or name
        self.propose()

    def propose(self, **values: Any) -> None:
        """Set parameters, except those that the user has given."""
        vars(self).update(values | self.given)

    def __str__(self) -> str:
        lines = {name: f"{name} = {getattr(self, name)!r}" for name in API_PARAMETERS}
        for name, value in self.given.items():
            has_secret = re.search("[:=]", str(value)) and SECRET_HTTP_FIELD.search(str(value))
            if value and (has_secret or name in SECRET_PARAMETERS or "@" in str(value)):
                lines[name] = f"# Keep your {name}, which may hold a password."
        unused = () if self.may_register else REGISTRATION_PARAMETERS
        return "\n".join(line for name, line in lines.items() if name not in unused)

    @property
    def _search_target(self) -> str:
        return self.search_path + ("?" + urlencode(self.search_query, safe="{}") if self.search_query else "")

    def describe_search(self) -> str:
        """Return the path and the query of search-users, followed by its body with the secret fields masked."""
        if not self.search_json:
            return self._search_target
        body = _mask_fields(convert_to_json_value(self.search_json))
        return f"{self._search_target} {json.dumps(body, ensure_ascii=False)}"

    def fill(self, value: Any) -> Any:
        """Replace each `{new.FIELD}` with the value of the user that labkit has registered. Raises BadInput."""
        if not isinstance(value, str):
            return {name: self.fill(item) for name, item in value.items()} if isinstance(value, Mapping) else value
        if not (match := _NEW_USER_FIELD.fullmatch(value)):
            return _NEW_USER_FIELD.sub(lambda each: str(self.fill(each[0])), value)
        if (found := find_field(self.new_user, match[1])) is None:
            raise BadInput(f"{value}: no user was registered with this field of register_json")
        return found

    def log_in(self) -> HttpApi:
        """Return a `labkit.http` after a fresh login. Raises BadInput."""
        credentials = base64.b64encode(str(self.fill(self.basic_auth)).encode()).decode()
        api = http(self.url, {"Authorization": f"Basic {credentials}"} if self.basic_auth else None)
        if not self.login_path:
            return api
        body = {name: self.users.iloc[0, 0] if item is None else item for name, item in self.login_json.items()}
        header, colon, scheme = (self.token_header or "Authorization").partition(":")
        path, options = encode_fields(self.login_path, self.fill(body), self.login_encoding)
        options["scheme"] = scheme if colon else None
        service = http(self.login_url) if self.login_url else None
        return api.login(path, token=self.token_field, token_header=header, service=service, **options)

    def define_get_user(self, session: HttpApi) -> ApiRequest:
        """Return the request get-user, whose response must have the field that held the user."""
        expected = f'"{self._user_field}"' if self._user_field else None
        return session.get(self.fill(self.get_path), self.users, name="get-user", expect_body=expected)

    def define_search(self, session: HttpApi, users: pd.DataFrame) -> ApiRequest:
        """Return the request search-users, which counts as a read even if it is a POST."""
        define = session.post if self.search_method == "POST" else session.get
        body = self.fill(self.search_json) or None
        return define(self.fill(self._search_target), users, name="search-users", json=body, read_only=True)

    def define_registration(self, session: HttpApi) -> ApiRequest:
        """Return the request that registers a user."""
        key, sent_key = (None, self.sent_key_field) if self.sent_key_field else (self.key_field, None)
        path, body = encode_fields(self.register_path, self.register_json, self.register_encoding)
        return session.post(path, self.users, name="register", key=key, sent_key=sent_key, **body)
