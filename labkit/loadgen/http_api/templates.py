"""Request templates: `{column}` and `{n}` in a path, a query, a header, a form or a JSON body.

Every value is encoded for its place once, before the load. Rendering a request then costs one or two `%` operations.
"""

import json
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date, datetime, time
from decimal import Decimal
from operator import itemgetter
from typing import Any
from urllib.parse import quote, unquote_plus

import numpy as np

from labkit._internal.secret_masking import SECRET_HTTP_FIELD
from labkit._internal.untrusted_json import MAX_DEPTH
from labkit.errors import BadInput
from labkit.loadgen.http_api.secrets import list_header_secrets

UNIQUE_NUMBER = "n"
UNIQUE_NUMBER_DIGITS = 16
_SHORT_NUMBERS = {f"{UNIQUE_NUMBER}{digits}": digits for digits in range(1, UNIQUE_NUMBER_DIGITS + 1)}
_DATE_SUFFIX = ":date"
_PLACEHOLDER = re.compile(r"\{(\{[\w.-]+(?::date)?\})\}|\{([^{}]+)\}")
_NAME = re.compile(r"[^\W\d][\w.-]*")
_HEADER_NAME = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_URL_PUNCTUATION = "/?&=%:@!$'()*+,;[]"

Encoder = Callable[[Any], str]


def convert_to_json_value(value: Any, depth: int = 0) -> Any:
    """Convert a value from a DataFrame to a JSON type. NaN becomes None, and a UUID or a date becomes a string.

    Raises BadInput if the value is nested too deeply.
    """
    if depth > MAX_DEPTH:
        raise BadInput(f"a value of the request is nested more than {MAX_DEPTH} levels deep, or contains itself")
    if isinstance(value, np.generic | np.ndarray):
        value = _convert_numpy_value(value)
    if value is None or type(value).__name__ in ("NAType", "NaTType"):
        return None
    if isinstance(value, float | Decimal):
        if not math.isfinite(value):
            return None
        # pandas stores an integer column as floats if it has a NULL.
        return int(value) if value == int(value) else float(value)
    if isinstance(value, Mapping):
        return {str(name): convert_to_json_value(item, depth + 1) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [convert_to_json_value(item, depth + 1) for item in value]
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, bytes | memoryview):
        return value.hex()
    return value if isinstance(value, str | int) else str(value)


def _convert_numpy_value(value: np.generic | np.ndarray) -> Any:
    if isinstance(value, np.datetime64):
        return value.astype("datetime64[us]").item()
    if isinstance(value, np.floating):
        return float(str(value))  # `item` would turn the float32 0.1 into 0.10000000149
    return value.tolist()


def _truncate_to_date(value: Any) -> str | None:
    try:
        return None if value is None else datetime.fromisoformat(value).date().isoformat()
    except ValueError, TypeError:
        raise ValueError("is not a date or a timestamp") from None


def _encode_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _encode_text(value: Any) -> str:
    return "" if value is None else value if isinstance(value, str) else _encode_json(value)


def _encode_in_json_string(value: Any) -> str:
    return _encode_json(_encode_text(value))[1:-1]


def _encode_in_query(value: Any) -> str:
    return quote(_encode_text(value), safe="")


def _encode_in_path(value: Any) -> str:
    text = _encode_text(value)
    # Percent-encoding is not enough here, because proxies decode a path before they resolve its dot segments.
    if not text.strip("/\\") or {".", ".."} & set(re.split(r"[/\\;]", text)):
        raise ValueError("is missing, empty, `.` or `..`, which would change the path")
    return quote(text, safe="")


def _encode_in_header(value: Any) -> str:
    if _CONTROL.search(text := _encode_text(value)):
        raise ValueError("has a line break or another control character, which a header cannot hold")
    return text


@dataclass(frozen=True, repr=False)
class Template:
    """Bytes with a `%b` for each placeholder, and each placeholder's encoded values by row.

    In place of values, `{n}` has None, and a shorter number such as `{n8}` has its count of digits.
    """

    pattern: bytes
    columns: tuple[Sequence[bytes] | int | None, ...]

    @property
    def is_numbered(self) -> bool:
        """Whether the template contains `{n}` or its last digits."""
        return any(column is None or isinstance(column, int) for column in self.columns)

    def render(self, rows: Sequence[int], numbers: Sequence[bytes], *extra: Sequence[Any]) -> list[bytes]:
        """Render the template for each pair of a row index and a value of `{n}`. `extra` fills further `%` fields."""
        values: list[Iterable[bytes]] = []
        for column in self.columns:
            if column is None:
                values.append(numbers)
            elif isinstance(column, int):
                values.append(map(itemgetter(slice(-column, None)), numbers))
            else:
                values.append(map(column.__getitem__, rows))
        if not values and not extra:
            return [self.pattern % ()] * len(rows)
        return list(map(self.pattern.__mod__, zip(*values, *extra, strict=True)))


@dataclass(frozen=True, repr=False)
class RequestTemplate:
    """The template of a whole HTTP/1.1 request. If it has a `body`, `head` ends with a field for the body's length."""

    head: Template
    body: Template | None
    row_count: int
    secrets: tuple[Template, ...]

    @property
    def is_numbered(self) -> bool:
        """Whether the request contains `{n}`."""
        return any(part.is_numbered for part in (self.head, self.body) if part)

    def add_secrets(self, secrets: Sequence[str]) -> RequestTemplate:
        """Return a copy that also masks `secrets` in responses, such as the password of the login."""
        return replace(self, secrets=(*self.secrets, *map(_literal, secrets)))

    def render(self, rows: Sequence[int], numbers: Sequence[bytes]) -> list[bytes]:
        """Render a request for each pair of a row index and a value of `{n}`."""
        if self.body is None:
            return self.head.render(rows, numbers)
        bodies = self.body.render(rows, numbers)
        return self.head.render(rows, numbers, list(map(len, bodies)), bodies)

    def list_secrets(self, rows: Sequence[int] = (0,), number: bytes = b"") -> list[str]:
        """List the passwords and tokens in the requests for the given rows."""
        return [text.decode() for secret in self.secrets for text in set(secret.render(rows, [number] * len(rows)))]


@dataclass(repr=False)
class TemplateCompiler:
    """Compiles the parts of one request, and collects their problems and their secrets.

    `read_column` returns the values of one of `column_names`. It is None if braces have no meaning, as in a login.
    """

    column_names: Sequence[str] = ()
    read_column: Callable[[str], Sequence[Any]] | None = None
    row_count: int = 1
    problems: list[str] = field(default_factory=list)
    _secrets: list[str] = field(default_factory=list)
    _encoded: dict[tuple[str, Encoder], list[bytes]] = field(default_factory=dict)

    def compile_request(
        self,
        method: str,
        prefix: str,
        path: str,
        fixed_headers: Mapping[str, str],
        headers: Mapping[str, str],
        body: Any,
        *,
        form: Mapping[str, Any] | None = None,
        cookies: Mapping[str, str] | None = None,
    ) -> RequestTemplate:
        """Compile a request. The API's `prefix`, `fixed_headers` and `cookies` are no templates. Raises BadInput."""
        self._secrets.clear()
        parts = self._compile_request_line(method, prefix, path)
        fixed_secrets: list[Template] = []
        for name, value in _merge_headers(fixed_headers, headers, body, form, cookies):
            self.problems += list_header_problems(name, value)
            if name in headers:
                parts += [_literal(f"{name}: "), self._compile(value, _encode_in_header)]
                self._secrets += list_header_secrets(name, value)
            else:
                parts.append(_literal(f"{name}: {value}"))
                fixed_secrets += map(_literal, list_header_secrets(name, value))
            if cookies and name.lower() == "cookie":
                parts.append(_literal(_format_missing_cookies(value, cookies)))
            parts.append(_literal("\r\n"))
        compiled_body = self._compile_body(body, form)
        parts.append(_build_end_of_head(method, has_body=compiled_body is not None))
        secrets = [self.compile_text(secret) for secret in self._secrets]
        if self.problems:
            raise BadInput(list(dict.fromkeys(self.problems)), subject="request")
        return RequestTemplate(_join(parts), compiled_body, self.row_count, (*fixed_secrets, *secrets))

    def _compile_request_line(self, method: str, prefix: str, target: str) -> list[Template]:
        """Compile a line such as `GET /api/user?id={id} HTTP/1.1`, and collect the secrets in its query."""
        path, mark, query = target.partition("?")
        parts = [
            _literal(f"{method} {_quote_url(prefix)}"),
            self._compile(path, _encode_in_path, _quote_url),
            _literal(mark),
            self._compile(query, _encode_in_query, _quote_url),
            _literal(" HTTP/1.1\r\n"),
        ]
        for pair in query.split("&"):
            name, _, value = pair.partition("=")
            if SECRET_HTTP_FIELD.search(name):
                self._secrets += [value, unquote_plus(value)]
        return parts

    def _compile_body(self, body: Any, form: Mapping[str, Any] | None) -> Template | None:
        """Compile the form or the JSON body. Return None if the request has neither."""
        if body is not None and form is not None:
            self.problems.append("json and data exclude each other, because a request has one body")
        if form is not None:
            return self._compile_form(form)
        if body is not None:
            return self.compile_json(convert_to_json_value(body))
        return None

    def compile_text(self, text: str) -> Template:
        """Compile text whose values need no encoding."""
        return self._compile(text, _encode_text)

    def _compile_form(self, form: object) -> Template:
        """Compile a URL-encoded form. A list repeats its field."""
        if not isinstance(form, Mapping):
            self.problems.append("data: expected a dict of the form's fields and values")
            return _literal("")
        fields = []
        for name, values in convert_to_json_value(form).items():
            for value in values if isinstance(values, list) else [values]:
                if isinstance(value, dict | list):
                    self.problems.append(f"data: a form cannot hold the nested value of {name!r}; use `json`")
                if SECRET_HTTP_FIELD.search(name) and not isinstance(value, bool):
                    self._secrets.append(_encode_text(value))
                encoded = self._compile(_encode_text(value), _encode_in_query, _encode_in_query)
                fields.append(_join([_literal(f"{_encode_in_query(name)}="), encoded]))
        return _join(fields, b"&")

    def compile_json(self, value: Any, *, is_secret: bool = False) -> Template:
        """Compile a JSON value. A string that is only a placeholder takes the type of the row's value."""
        if isinstance(value, dict):
            members = []
            for name, item in value.items():
                member = self.compile_json(item, is_secret=is_secret or bool(SECRET_HTTP_FIELD.search(name)))
                members.append(_join([_literal(f"{_encode_json(name)}:"), member]))
            return _join([_literal("{"), _join(members, b","), _literal("}")])
        if isinstance(value, list):
            items = [self.compile_json(item, is_secret=is_secret) for item in value]
            return _join([_literal("["), _join(items, b","), _literal("]")])
        if is_secret and not isinstance(value, bool):
            self._secrets.append(_encode_text(value))
        if not isinstance(value, str):
            return _literal(_encode_json(value))
        match = _PLACEHOLDER.fullmatch(value)
        # A short number stays text, because it may begin with 0.
        if match and self._is_placeholder(match[2]) and not self._is_short_number(match[2]):
            return self._compile(value, _encode_json)
        text = self._compile(value, _encode_in_json_string, _encode_in_json_string)
        return _join([_literal('"'), text, _literal('"')])

    def _is_short_number(self, name: str) -> bool:
        return name in _SHORT_NUMBERS and name not in self.column_names

    def _is_placeholder(self, name: str | None) -> bool:
        """Return whether text in braces names a column, or looks meant to, such as `user-id` or ` id `."""
        if self.read_column is None or name is None:
            return False
        if self.column_names and name not in self.column_names:
            name = name.removesuffix(_DATE_SUFFIX)
        return bool({name, name.strip()} & {*self.column_names}) or _NAME.fullmatch(name) is not None

    def _compile(self, text: str, encode_value: Encoder, encode_literal: Encoder = str) -> Template:
        parts, position = [], 0
        for match in _PLACEHOLDER.finditer(text) if self.read_column else ():
            name, (start, end) = match[2], match.span()
            if match[1]:
                part = _literal(encode_literal(match[1]))
            elif not self._is_placeholder(name):
                continue
            elif name != name.strip() and text[start - 1 : end + 1] == "{" + match[0] + "}":
                part, start, end = _literal(encode_literal(match[0])), start - 1, end + 1
            else:
                part = Template(b"%b", (self._encode_column(name, encode_value),))
            parts += [_literal(encode_literal(text[position:start])), part]
            position = end
        return _join([*parts, _literal(encode_literal(text[position:]))])

    def _encode_column(self, name: str, encode: Encoder) -> list[bytes] | int | None:
        """Return a placeholder's item of `Template.columns`. Problems name a row, but never a value."""
        if self._is_short_number(name):
            return _SHORT_NUMBERS[name]
        if name == UNIQUE_NUMBER:
            if name in self.column_names:
                self.problems.append("{n} is the unique number of a request, but also a column; rename the column")
            return None
        column = name if name in self.column_names else name.removesuffix(_DATE_SUFFIX)
        if self.column_names.count(column) != 1:
            known = f"the columns are {', '.join(self.column_names)}" if self.column_names else "pass `rows`"
            if column not in self.column_names:
                known += "; to send the braces as text, as in GraphQL, write {{" + name + "}}"
            self.problems.append(f"{{{name}}}: there is no single column of that name; {known}")
            return None
        if (name, encode) not in self._encoded:
            assert self.read_column is not None
            encoded = self._encoded[name, encode] = []
            try:
                for value in map(convert_to_json_value, self.read_column(column)):
                    encoded.append(encode(value if column == name else _truncate_to_date(value)).encode())
            except ValueError as error:
                reason = "is not valid Unicode" if isinstance(error, UnicodeError) else error
                self.problems.append(f"{{{name}}}: the value at position {len(encoded)} of `rows` {reason}")
        return self._encoded[name, encode]


def format_query(fields: Mapping[str, Any]) -> str:
    """Return the template of a query string, in which placeholders keep their braces. A list repeats its field."""
    return "&".join(
        f"{_encode_in_query(name)}={quote(_encode_text(value), safe='{:}')}"
        for name, values in convert_to_json_value(fields).items()
        for value in (values if isinstance(values, list) else [values])
    )


def list_header_problems(name: str, value: str) -> list[str]:
    """List the reasons why a header cannot be sent. They never quote its value."""
    if not _HEADER_NAME.fullmatch(name):
        return ["headers: a name has a space, a colon or another character that HTTP does not allow"]
    if name.lower() in ("content-length", "transfer-encoding"):
        return [f"headers: omit {name}, because labkit sets the length of the body"]
    return [f"headers: {name} has a line break or another control character"] if _CONTROL.search(value) else []


def _merge_headers(
    fixed_headers: Mapping[str, str],
    headers: Mapping[str, str],
    body: Any,
    form: Mapping[str, Any] | None,
    cookies: Mapping[str, str] | None,
) -> list[tuple[str, str]]:
    """Return a request's headers as (name, value). Its own `headers` override the API's, which override defaults."""
    pairs = []
    if body is not None:
        pairs.append(("Content-Type", "application/json"))
    if cookies:
        pairs.append(("Cookie", ""))
    pairs += fixed_headers.items()
    if form is not None:  # A form overrides the API's Content-Type, which is meant for its JSON requests.
        pairs.append(("Content-Type", "application/x-www-form-urlencoded"))
    pairs += headers.items()
    by_name = {name.lower(): (name, value) for name, value in pairs}
    return list(by_name.values())


def _build_end_of_head(method: str, *, has_body: bool) -> Template:
    """Return the text after a request's headers. `RequestTemplate.render` fills in the body and its length."""
    if has_body:
        return Template(b"Content-Length: %d\r\n\r\n%b", ())
    if method == "GET":
        return _literal("\r\n")
    return _literal("Content-Length: 0\r\n\r\n")


def _format_missing_cookies(header: str, cookies: Mapping[str, str]) -> str:
    """Return the text that extends a Cookie header by those `cookies` that it does not set itself."""
    present = {pair.partition("=")[0].strip() for pair in header.split(";")}
    text = "".join(f"; {name}={value}" for name, value in cookies.items() if name not in present)
    return text if header else text.removeprefix("; ")


def _quote_url(text: str) -> str:
    return quote(text, safe=_URL_PUNCTUATION)


def _literal(text: str) -> Template:
    return Template(text.encode(errors="replace").replace(b"%", b"%%"), ())


def _join(parts: Sequence[Template], separator: bytes = b"") -> Template:
    columns = tuple(column for part in parts for column in part.columns)
    return Template(separator.join(part.pattern for part in parts), columns)
