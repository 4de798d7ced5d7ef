"""The parameters that describe lab 4's backend, and the requests that they define."""

from __future__ import annotations

import base64
import json
import re
import zlib
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import urlencode

import pandas as pd

from labkit._internal.full_text_frame import FullTextFrame
from labkit._internal.number_formatting import format_quantity
from labkit._internal.progress import print_notice
from labkit._internal.secret_masking import SECRET_HTTP_FIELD, SECRET_PARAMETERS, mask_secrets, redact_passwords
from labkit.course.labs.own_stack.discovery.openapi import Encoding
from labkit.errors import BadInput
from labkit.kit.http_api import ApiRequest, HttpApi, http
from labkit.loadgen.http_api.templates import convert_to_json_value, format_query
from labkit.results.key_log import find_field

API_PARAMETERS = (
    *("url", "table", "key_column", "users_sql", "login_url", "login_path", "login_json", "token_field"),
    *("token_header", "basic_auth", "get_path", "search_path", "search_query", "register_path", "register_json"),
    *("key_field", "sent_key_field", "openapi_path", "search_method", "search_json"),
)
DICT_ADVICE = "expected a dict; pass one with papermill -y or -f, because -p passes text"
SEEDED_LOGIN = {"id": None, "password": "secret"}  # None stands for the first sampled user's id
_NEW_USER_FIELD = re.compile(r"\{new\.([\w.-]+)\}")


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
    """Your backend's address and requests; from `lab.find_backend`.

    Each parameter that lab 4 can find is an attribute, such as `api.url`, `api.table` and `api.key_column`.
    `print(api)` shows them as lines that you can paste into the lab's first cell.
    """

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

    def __init__(self, given: Mapping[str, Any]) -> None:
        self.given = {name: given[name] for name in API_PARAMETERS if given.get(name) is not None}
        if isinstance(method := self.given.get("search_method"), str):
            self.given["search_method"] = method.upper()
        self.login_json: Mapping[str, Any] = {}
        self.new_user: dict[str, Any] = {}  # the fields and the id of a user that the lab has registered
        self.propose()

    def propose(self, **values: Any) -> None:
        """Set parameters, except those that the student has given."""
        vars(self).update(values | self.given)

    def __str__(self) -> str:
        lines = {name: f"{name} = {getattr(self, name)!r}" for name in API_PARAMETERS}
        for name, value in self.given.items():
            has_secret = re.search("[:=]", str(value)) and SECRET_HTTP_FIELD.search(str(value))
            if value and (has_secret or name in SECRET_PARAMETERS or "@" in str(value)):
                lines[name] = f"# Keep your {name}, which may hold a password."
        return "\n".join(lines.values())

    @property
    def paths(self) -> dict[str, str]:
        """The paths of the two reads, by request name. Saved copies of the lab show each as a GET without a body."""
        if self.search_method != "GET" or self.search_json:
            request = self.tabulate_reads()["request"]["search-users"]
            print_notice(f"This copy of the lab shows a plain GET, but search-users is {request}", in_hand_in=True)
        return {"get-user": self.get_path, "search-users": self._search_target}

    @property
    def _search_target(self) -> str:
        return self.search_path + ("?" + urlencode(self.search_query, safe="{}") if self.search_query else "")

    def describe_search(self) -> str:
        """Return the path and the query of search-users, followed by its body with the secret fields masked."""
        if not self.search_json:
            return self._search_target
        body = _mask_fields(convert_to_json_value(self.search_json))
        return f"{self._search_target} {json.dumps(body, ensure_ascii=False)}"

    def tabulate_reads(self) -> pd.DataFrame:
        """Return a table of the two read requests, with method, path, body and values. Secrets are masked."""
        requests = {
            "get-user": f"GET {self.get_path}",
            "search-users": f"{self.search_method} {self.describe_search()}",
        }
        masked = {name: mask_text(text) for name, text in requests.items()}
        values = {name: self._describe_values(text, getattr(self, "users", None)) for name, text in requests.items()}
        return pd.DataFrame({"request": masked, "values": values}).rename_axis("query")

    def tabulate_requests(self, requests: Sequence[ApiRequest]) -> pd.DataFrame:
        """Return a table of the requests by name, with method, path, body and values. Secrets are masked."""
        rows = {request.name: describe_request(request) for request in requests}
        values = {each.name: self._describe_values(rows[each.name], each._rows) for each in requests}
        return FullTextFrame({"request": rows, "values": values}).rename_axis("query")

    @staticmethod
    def _describe_values(request: str, users: pd.DataFrame | None) -> str:
        """Say what fills a request's placeholders. A prefix's length decides which indexes a search can use."""
        used = [] if users is None else [name for name in users if f"{{{name}}}" in request]
        if users is None or not used:
            return ""
        text = f"from {format_quantity(len(users), 'sampled row')}"
        lengths = [users[name].astype(str).str.len().max() for name in ("first", "last") if name in used]
        return f"up to {format_quantity(int(max(lengths)), 'character')} each, {text}" if lengths else text

    def compute_read_checksum(self) -> int:
        """Return a checksum of the masked reads. It omits the method GET, as the checksums in stored runs do."""
        method = "" if self.search_method == "GET" else f"{self.search_method} "
        return zlib.crc32(mask_text(f"{self.get_path} {method}{self.describe_search()}").encode())

    def fill(self, value: Any) -> Any:
        """Replace each `{new.FIELD}` with the value of the user that the lab has registered. Raises BadInput."""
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

    def define_reads(self) -> list[ApiRequest]:
        """Log in, and return the requests get-user and search-users."""
        api = self.log_in()
        return [api.get(self.fill(self.get_path), self.users, name="get-user"), self.define_search(api, self.users)]

    def define_search(self, session: HttpApi, users: pd.DataFrame) -> ApiRequest:
        """Return the request search-users, which counts as a read even if it is a POST."""
        define = session.post if self.search_method == "POST" else session.get
        body = self.fill(self.search_json) or None
        return define(self.fill(self._search_target), users, name="search-users", json=body, read_only=True)

    def define_writes(self) -> list[ApiRequest]:
        """Log in, and return a list with the request that registers a user."""
        key, sent_key = (None, self.sent_key_field) if self.sent_key_field else (self.key_field, None)
        path, body = encode_fields(self.register_path, self.register_json, self.register_encoding)
        return [self.log_in().post(path, self.users, name="register", key=key, sent_key=sent_key, **body)]


def has_new_users_values(api: BackendApi) -> bool:
    """Return whether a read has a value of the user that the lab has registered."""
    return bool(_NEW_USER_FIELD.search(f"{api.get_path} {api.describe_search()}"))
