"""Lists the values of `register_json` to try, from the OpenAPI document, the course's fields and the table."""

import json
import re
from collections.abc import Iterable, Sequence
from typing import Any

from labkit.kit.backend.discovery.openapi import FIRST_NAME, LAST_NAME, LOGIN_NAME, PASSWORD, match_names
from labkit.kit.backend.discovery.sample_values import list_numbered_texts, make_value
from labkit.kit.backend.discovery.state import Discovery
from labkit.kit.backend.discovery.user_table import Column, fetch_columns
from labkit.kit.http_api import list_json_fields
from labkit.results.key_log import find_field

_SHORT_BODY = {"first_name": "{first}", "second_name": "{last}{n}", "password": "secret"}
_COURSE_FIELDS = ("first_name", "second_name", "birthdate", "biography", "city", "password")
_BIRTHDATE, _GENDER, _BIOGRAPHY = "birth(day|date)|dateofbirth|dob", "gender|sex", "bio(graphy)?|about"
_SYNONYMS = (FIRST_NAME, LAST_NAME, _BIRTHDATE, _GENDER, _BIOGRAPHY)
_PROFILE = "|".join((*_SYNONYMS, LOGIN_NAME, "city|age|interests?|hobb(y|ies)"))
# Columns that a registration does not set, such as city_id, password_hash, created_at or is_admin.
_SET_BY_BACKEND = f".*id|{PASSWORD}|.*(hash|salt|token|creat|updat|delet|modif|role|admin|staff|superuser|lastlogin).*"
_MAX_VARIED_FIELDS = 10

Body = dict[str, Any]


class RegistrationBodies:
    """The bodies for one backend. A `register_json` that the user has given is the only one, and is not varied."""

    def __init__(self, discovery: Discovery) -> None:
        self._discovery, self._unique_columns = discovery, discovery.table.unique
        self._columns = fetch_columns(discovery.connection, discovery.table)
        self._logins = match_names(LOGIN_NAME, self._columns)
        self._documented = self._add_column_lengths(discovery.get_route("register").schema)
        self._is_given = "register_json" in discovery.api.given

    def list_usual(self) -> list[Any]:
        """List the likeliest bodies: from the document, or else from the course and the table."""
        fits_short_body = set(self._logins).isdisjoint(self._unique_columns)
        if fields := self._documented.get("properties"):
            bodies = _add_zoned_copies(
                self._make_documented_body(with_optional=optional, generate_password=generate)
                for generate in (False, True)
                for optional in (False, True)
            )
            fits_short_body &= {*self._documented.get("required", ())} <= _SHORT_BODY.keys() <= fields.keys()
        else:
            columns = match_names(f"{FIRST_NAME}|{LAST_NAME}|birth(day|date)|gender|sex|city", self._columns)
            field_lists = [(*_COURSE_FIELDS, *self._logins), _COURSE_FIELDS, (*columns, *self._logins, "password")]
            bodies = [self._make_text_body(names) for names in field_lists]
        bodies.insert(0 if fits_short_body else len(bodies), dict(_SHORT_BODY))
        return self._discovery.list_choices("register_json", bodies)

    def list_other_combinations(self) -> list[Body]:
        """List further bodies, for a backend that needs some optional fields, and may refuse others."""
        if self._is_given:
            return []
        if self._documented.get("properties"):
            bodies = _vary_optional_fields(*(self._make_documented_body(with_optional=each) for each in (False, True)))
        else:
            bodies = self._combine_course_fields_and_columns()
        return _list_new(_add_zoned_copies(bodies), self.list_usual())

    def list_with_unique_field(self, body: Any) -> list[Body]:
        """List copies of an accepted body, each with `{n}` in one more field: first the surname, then other text."""
        api = self._discovery.api
        if self._is_given or api.given.get("key_field"):
            return []
        texts = [name for name in list_json_fields(body) if isinstance(find_field(body, name), str)]
        omitted = [name for name in self._make_documented_body(with_optional=True) if name not in body]
        names = [api.sent_key_field] if api.sent_key_field else [*match_names(LAST_NAME, texts), *texts, *omitted]
        bodies = [
            _replace_field(body, name, text)
            for name in list(dict.fromkeys(names))[:_MAX_VARIED_FIELDS]
            for text in list_numbered_texts(self._find_schema(name), name)
        ]
        return _list_new(bodies, [body])

    def _combine_course_fields_and_columns(self) -> list[Body]:
        """List bodies with the course's fields and further ones, and bodies with only the table's columns."""
        course = self._make_text_body((*_COURSE_FIELDS, *self._logins))
        columns = [column for column in self._columns.values() if _may_be_registered(column)]
        profile = [column for column in columns if _is_profile(column) or column.is_not_null]
        names = match_names(f"{FIRST_NAME}|{LAST_NAME}|{LOGIN_NAME}", self._columns)
        required = [column for column in profile if column.is_not_null or column.name in names]
        whole, usual, minimal = (self._make_typed_body(each) for each in (columns, profile, required))
        extras = {name: value for name, value in whole.items() if not _find_synonym(name, course)}
        return [
            *(course | self._make_text_body([name]) for name in ("gender", "sex")),
            *(usual, whole, course | extras, _to_camel_case(usual), _to_camel_case(whole), minimal),
            course | self._make_text_body(["gender", "sex", "last_name"]) | whole,  # Most backends ignore the rest.
            *_vary_optional_fields(course, course | extras),
            *_vary_optional_fields(minimal, whole),
        ]

    def _make_documented_body(self, *, with_optional: bool, generate_password: bool = False) -> Body:
        if not self._documented.get("properties"):
            return {}
        body: Body = make_value(
            self._documented,
            with_optional=with_optional,
            unique_columns=self._unique_columns,
            generate_password=generate_password,
        )
        return body

    def _make_text_body(self, names: Iterable[str]) -> Body:
        return {name: make_value(self._add_column_lengths({}, name), name) for name in names}

    def _make_typed_body(self, columns: Iterable[Column]) -> Body:
        body = {each.name: make_value(each.schema, each.name, unique_columns=self._unique_columns) for each in columns}
        return body | self._make_text_body(["password"])

    def _find_schema(self, field: str) -> dict[str, Any]:
        """Return the documented schema of a field such as "user.surname", or else only its column's length."""
        schema = find_field(self._documented, "properties." + field.replace(".", ".properties."))
        return schema or self._add_column_lengths({}, field.rpartition(".")[2])

    def _add_column_lengths(self, schema: dict[str, Any], name: str = "") -> dict[str, Any]:
        """Return a copy of a schema in which each field also has the length limit of its column."""
        if fields := schema.get("properties"):
            return schema | {"properties": {each: self._add_column_lengths(fields[each], each) for each in fields}}
        column = _find_synonym(name, self._columns)
        return schema | self._columns[column].length_schema if column else schema


def _is_profile(column: Column) -> bool:
    return bool(match_names(_PROFILE, [column.name]))


def _may_be_registered(column: Column) -> bool:
    """Return whether a registration may have a field for a column."""
    return _is_profile(column) or not (column.has_default or match_names(_SET_BY_BACKEND, [column.name]))


def _find_synonym(name: str, others: Iterable[str]) -> str | None:
    """Return the name among `others` that means the same, such as last_name for lastName or for surname."""
    patterns = [re.escape(re.sub("[_-]", "", name)), *(each for each in _SYNONYMS if match_names(each, [name]))]
    return next((match for pattern in patterns for match in match_names(pattern, others)), None)


def _vary_optional_fields(minimal: Body, whole: Body) -> list[Body]:
    """List `whole` without each optional field, `minimal` with each, and `minimal` with those of a usual profile."""
    optional = [name for name in whole if name not in minimal][:_MAX_VARIED_FIELDS]
    return [
        minimal | {name: whole[name] for name in match_names(_PROFILE, whole)},
        *({name: value for name, value in whole.items() if name != omitted} for omitted in optional),
        *(minimal | {name: whole[name]} for name in optional),
    ]


def _add_zoned_copies(bodies: Iterable[Body]) -> list[Body]:
    """List the bodies, and then copies whose timestamps have a time zone."""
    listed = list(bodies)
    return [*listed, *json.loads(json.dumps(listed).replace('T00:00:00"', 'T00:00:00Z"'))]


def _to_camel_case(body: Body) -> Body:
    return {re.sub("_(.)", lambda match: match[1].upper(), name): value for name, value in body.items()}


def _replace_field(body: Body, field: str, value: str) -> Body:
    """Return a copy of a body with another value in a field, which may be nested, as in "user.surname"."""
    parent, _, child = field.partition(".")
    if child and isinstance(body.get(parent), dict):
        return body | {parent: _replace_field(body[parent], child, value)}
    return body | {field: value}


def _list_new(bodies: Sequence[Body], tried: Sequence[Body]) -> list[Body]:
    """List the distinct bodies that have not been tried."""
    return [body for index, body in enumerate(bodies) if body not in (*tried, *bodies[:index])]
