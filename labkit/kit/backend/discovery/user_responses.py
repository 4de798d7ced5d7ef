"""Checks that get-user's response has the requested user, because some backends report errors with status 200."""

import contextlib
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from labkit._internal.untrusted_json import parse_json
from labkit.kit.backend.discovery.openapi import FIRST_NAME, LAST_NAME, match_names
from labkit.kit.backend.discovery.rejected_requests import send_checked
from labkit.kit.http_api import ApiRequest, ApiResponse, Rejected
from labkit.loadgen.http_api.templates import convert_to_json_value

_PROFILE_FIELD = f"(user)?id|{LAST_NAME}"
_NAME_FIELD = ".*name.*|first|last"


class User(NamedTuple):
    """A user whom a response may describe. `names` has the first name and the surname, or their first letters."""

    key: str
    names: Sequence[str]

    @classmethod
    def from_fields(cls, fields: Mapping[Any, Any]) -> User:
        """Read a row of users_sql, or the fields of a registration. Without `id`, the first field is the key."""
        values = {str(name): convert_to_json_value(value) for name, value in fields.items()}
        columns = [*match_names(FIRST_NAME, values)[:1], *match_names(LAST_NAME, values)[:1]]
        key = values.get("id", next(iter(values.values()), None))
        return cls(str(key), [str(values[name]).rstrip("%") for name in columns if values[name]])


def read_user(
    request: ApiRequest, users: Sequence[User], *, may_be_other: bool, retry_s: float
) -> tuple[ApiResponse, str]:
    """Send get-user, and return its response and the field that has the user, which may be "". Raises Rejected.

    The response must have one of `users`, or with `may_be_other` any profile. The request is sent again for `retry_s`,
    because a replica may lack its token.
    """
    deadline = time.monotonic() + retry_s
    while True:
        response = send_checked(request, retry_s)
        if (field := find_user_field(response.text, users, may_be_other=may_be_other)) is not None:
            return response, field
        if time.monotonic() >= deadline:
            reason = f"{request.name} gets status {response.status}, but not the user's id or name"
            raise Rejected(f"{reason}: {response.excerpt or 'the body is empty'}", response)
        time.sleep(0.05)


def find_user_field(body: str, users: Sequence[User], *, may_be_other: bool = False) -> str | None:
    """Return the JSON field with a user's id or name; "" if no such field has them, and None if the body lacks both."""
    values = list(_list_values(body.removeprefix("\ufeff")))
    for user in users:
        key_fields = [field for field, text in values if text == user.key]
        if user.key.isdecimal():  # A number may also be an error's code.
            key_fields = match_names(".*id", key_fields)
        if key_fields:
            return key_fields[0]
        fields_by_name = [[field for field, text in values if _has_word(text, name)] for name in user.names]
        if fields_by_name and all(fields_by_name):
            return next(iter(match_names(_NAME_FIELD, fields_by_name[0])), "")
    profile_fields = match_names(_PROFILE_FIELD, [field for field, text in values if text])
    return profile_fields[0] if may_be_other and profile_fields else None


def _has_word(text: str, prefix: str) -> bool:
    """Return whether a word of the text begins with `prefix`."""
    return bool(re.search(rf"(?<!\w){re.escape(prefix)}", text))


def _list_values(value: Any, field: str = "") -> Iterator[tuple[str, str]]:
    """Yield the field and the text of each scalar. Text that holds JSON is parsed, as some backends encode it twice."""
    if isinstance(value, str) and value.lstrip().startswith(("{", "[", '"')):
        with contextlib.suppress(ValueError):
            value = parse_json(value)
            yield from _list_values(value, field)
            return
    if isinstance(value, dict):
        for name, item in value.items():
            yield from _list_values(item, name)
    elif isinstance(value, list):
        for item in value:
            yield from _list_values(item, field)
    elif value is not None:
        yield field, str(value)
