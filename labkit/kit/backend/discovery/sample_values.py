"""Makes the values of a request's fields from their OpenAPI schemas."""

import re
from collections.abc import Collection
from typing import Any

from labkit.kit.backend.discovery.openapi import FIRST_NAME, LAST_NAME, PASSWORD, match_names, read_example
from labkit.loadgen.http_api.templates import UNIQUE_NUMBER_DIGITS
from labkit.results.key_log import find_field

# A shorter example is no evidence of a limit, and fewer digits would repeat between loads.
_MIN_DIGITS = 8
_PASSWORD_LENGTH = 16
_MAX_LENGTH = 1000
COLUMN_LENGTH = "x-column-length"
"""The key of a schema for the n of its column's varchar(n). Unlike `maxLength`, the backend may accept less."""
_EMAIL, _PHONE = ".*mail.*", "(tele|mobile)?phone(number)?|mobile"
# The biography identifies the row if the backend has no login name and returns no key.
_IDENTIFYING_TEXT = "username|login|nick(name)?|bio(graphy)?|about"
_SAMPLE_TEXTS = {  # by a field's format or name
    "datetime": "1990-01-01T00:00:00",
    "date.*|birth(day|date)|dob": "1990-01-01",
    "uuid": "00000000-0000-4000-8000-000000000000",
    "ur[il]": "https://example.com/",
    "gender|sex": "male",
}


def make_value(
    schema: dict[str, Any],
    name: str = "",
    *,
    with_optional: bool = False,
    unique_columns: Collection[str] = (),
    generate_password: bool = False,
) -> Any:
    """Return a value that fits a schema, with a request's number in the fields that may have to be unique.

    Other fields take the document's values. `generate_password` ignores the example of a password.
    """
    if schema.get("properties"):
        return {
            field: make_value(
                field_schema,
                field,
                with_optional=with_optional,
                unique_columns=unique_columns,
                generate_password=generate_password,
            )
            for field, field_schema in _select_fields(schema, with_optional).items()
        }
    documented = _read_documented_value(schema)
    if _is_free_text(schema):
        if text := _make_unique_text(schema, name, unique_columns):
            return text
        if _is_labelled(PASSWORD, schema, name) and (generate_password or documented is None):
            return _fit_number("Aa1!", "", schema, _PASSWORD_LENGTH)
    return _make_constant(schema, name) if documented is None else documented


def list_numbered_texts(schema: dict[str, Any], name: str) -> list[str]:
    """List values that make a field unique, the longer first. A field with a format or too little room has none."""
    has_format = _is_labelled("|".join((PASSWORD, _EMAIL, _PHONE, *_SAMPLE_TEXTS)), schema, name)
    if has_format or not _is_free_text(schema) or _read_max_length(schema) <= _MIN_DIGITS:
        return []
    return [_fit_number("U", "", schema, length) for length in (_MAX_LENGTH, 0)]


def _read_max_length(schema: dict[str, Any]) -> int:
    return int(min(schema.get("maxLength", _MAX_LENGTH), schema.get(COLUMN_LENGTH, _MAX_LENGTH)))


def _select_fields(schema: dict[str, Any], with_optional: bool) -> dict[str, dict[str, Any]]:
    """Return the schemas of the fields to send, each with its part of the whole object's example."""
    fields, example = schema["properties"], read_example(schema)
    wanted = match_names("|".join((FIRST_NAME, LAST_NAME, PASSWORD, "username|login|email")), fields)
    wanted += fields if with_optional or not isinstance(schema.get("required"), list) else schema["required"]
    keys = match_names("(user|uu)?id", fields)  # A backend may overwrite the user that has a sent id.
    return {
        name: {"example": find_field(example, name)} | field
        for name, field in fields.items()
        if name in wanted and name not in keys and not field.get("readOnly")
    }


def _read_documented_value(schema: dict[str, Any]) -> Any:
    values = schema.get("const"), schema.get("default"), find_field(schema, "enum.0"), read_example(schema)
    return next((value for value in values if value not in (None, "")), None)


def _is_free_text(schema: dict[str, Any]) -> bool:
    return "string" in str(schema.get("type", "string")) and schema.keys().isdisjoint(("const", "enum"))


def _is_labelled(pattern: str, schema: dict[str, Any], name: str) -> bool:
    return bool(match_names(pattern, [str(schema.get("format")), name]))


def _make_unique_text(schema: dict[str, Any], name: str, unique_columns: Collection[str]) -> str:
    """Return text with a request's number, or "" if the field need not be unique."""
    example = str(read_example(schema) or "")
    length = schema.get("maxLength") or len(example) or _MAX_LENGTH
    if _is_labelled(_EMAIL, schema, name):
        return _fit_number("u", "@example.com", schema, length)
    if _is_labelled(_PHONE, schema, name):
        phone = re.sub(r"[^+\d]", "", example) or "+15555550100"[: _read_max_length(schema)]
        return _fit_number(phone[:-_MIN_DIGITS], "", schema, len(phone))  # keeps the country code
    has_unique_column = match_names(re.escape(re.sub("[_-]", "", name)), unique_columns)
    may_refuse_digits = _is_labelled("|".join((FIRST_NAME, LAST_NAME, *_SAMPLE_TEXTS)), schema, name)
    if _is_labelled(_IDENTIFYING_TEXT, schema, name) or (has_unique_column and not may_refuse_digits):
        return _fit_number("u", "", schema, length)
    return ""


def _fit_number(prefix: str, suffix: str, schema: dict[str, Any], preferred_length: int) -> str:
    """Put `{n}` or a shorter placeholder between two texts, within `minLength` and `maxLength`."""
    fixed, min_length = len(prefix + suffix), min(schema.get("minLength", 0), _MAX_LENGTH)
    length = min(max(preferred_length, min_length, fixed + _MIN_DIGITS), _read_max_length(schema))
    digits = min(max(int(length) - fixed, 1), UNIQUE_NUMBER_DIGITS)
    placeholder = "{n}" if digits == UNIQUE_NUMBER_DIGITS else f"{{n{digits}}}"
    return prefix + placeholder + "a" * int(min_length - fixed - digits) + suffix


def _make_constant(schema: dict[str, Any], name: str) -> Any:
    """Return a value of the schema's type, for a field that has no example."""
    kind = str(schema.get("type"))
    if "array" in kind:
        return [make_value(schema.get("items", {}))] * min(schema.get("minItems") or 1, 20)
    if "integer" in kind or "number" in kind:
        number = 30 if match_names("age|limit|.*size", [name]) else 1
        return min(max(number, schema.get("minimum", 0)), schema.get("maximum", 10**9))
    if "boolean" in kind:
        return True
    if "object" in kind:
        return {}
    text = next((text for pattern, text in _SAMPLE_TEXTS.items() if _is_labelled(pattern, schema, name)), "Labkit")
    return text.ljust(min(schema.get("minLength", 0), _MAX_LENGTH), "a")[: _read_max_length(schema)]
