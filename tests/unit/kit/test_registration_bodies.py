"""The bodies that labkit tries for a backend's registration, given its table and its OpenAPI document."""

from types import SimpleNamespace

import pytest

from labkit.kit.backend.discovery.backend_api import BackendApi
from labkit.kit.backend.discovery.openapi import Route
from labkit.kit.backend.discovery.registration_bodies import RegistrationBodies
from labkit.kit.backend.discovery.user_table import Column, UserTable

COURSE = "first_name second_name birthdate biography city password"


def make_bodies(columns, schema=None, **max_lengths):
    """Return the bodies for a table with a serial id and the named text columns."""
    rows = [Column("id", "int4", "N", True, True, None, [])]
    rows += [Column(name, "varchar", "S", False, False, max_lengths.get(name), []) for name in columns.split()]
    discovery = SimpleNamespace(
        api=BackendApi({}),
        connection=SimpleNamespace(execute=lambda *_: rows),
        table=UserTable("users", "public.users", 300, {row.name: row.name for row in rows}, ["id"]),
        get_route=lambda _role: Route("/register", schema or {}),
        list_choices=lambda _parameter, choices: choices,
    )
    return RegistrationBodies(discovery)


def list_field_sets(bodies):
    return [set(body) for body in (*bodies.list_usual(), *bodies.list_other_combinations())]


@pytest.mark.parametrize(
    ("fields", "columns"),
    [
        (f"{COURSE} gender", f"{COURSE} gender"),
        (f"{COURSE} gender email", f"{COURSE} gender email"),
        (f"{COURSE} gender", f"{COURSE} sex"),
        (f"{COURSE} gender", f"{COURSE} gender".replace("second_name", "last_name")),
        (f"{COURSE} age", f"{COURSE} age"),
        (f"{COURSE} gender country", f"{COURSE} gender country is_admin created_at rating"),
        ("first_name last_name password gender interests", "first_name last_name password gender interests avatar"),
        ("firstName last_name password about", "firstName last_name password about"),
        ("firstName lastName password hobby", "firstName last_name password hobby"),
    ],
)
def test_fields_of_the_course_and_the_table_are_combined_without_a_document(fields, columns):
    tried = list_field_sets(make_bodies(columns))
    assert set(fields.split()) in tried
    assert all(names.isdisjoint({"id", "is_admin", "created_at"}) for names in tried)


def test_first_body_without_a_document_fits_the_lengths_of_the_columns():
    body = next(body for body in make_bodies(COURSE, biography=10, city=3).list_usual() if "city" in body)
    assert (body["biography"], body["city"]) == ("u{n9}", "Lab")


@pytest.mark.parametrize(
    ("needed", "refused"),
    [({"gender", "team"}, {"referrer"}), ({"team"}, {"referrer", "city"}), ({"gender", "city"}, {"referrer", "team"})],
)
def test_documented_optional_fields_are_combined(needed, refused):
    columns = "first_name last_name password gender city team referrer"
    schema = {"properties": {name: {} for name in columns.split()}, "required": columns.split()[:3]}
    assert any(needed <= names and not refused & names for names in list_field_sets(make_bodies(columns, schema)))


@pytest.mark.parametrize(
    ("surname_schema", "max_length", "first_changes"),
    [
        ({}, None, [("surname", "U{n}"), ("surname", "U{n8}"), ("name", "U{n}")]),
        ({"maxLength": 12}, None, [("surname", "U{n11}"), ("surname", "U{n8}"), ("name", "U{n}")]),
        ({}, 10, [("surname", "U{n9}"), ("surname", "U{n8}"), ("name", "U{n}")]),
        ({}, 8, [("name", "U{n}"), ("name", "U{n8}"), ("city", "U{n}")]),
    ],
)
def test_surname_is_made_unique_first_if_it_has_room(surname_schema, max_length, first_changes):
    accepted = dict.fromkeys(["name", "surname", "city", "password"], "Ann")
    schema = {"properties": {name: {} for name in accepted} | {"surname": surname_schema}}
    tried = make_bodies(" ".join(accepted), schema, surname=max_length).list_with_unique_field(accepted)
    assert tried[:3] == [accepted | {field: value} for field, value in first_changes]


def test_field_with_a_format_is_not_made_unique():
    accepted = {"surname": "Ann", "gender": "male", "password": "secret"}
    tried = make_bodies(" ".join(accepted)).list_with_unique_field(accepted)
    assert tried == [accepted | {"surname": value} for value in ("U{n}", "U{n8}")]
