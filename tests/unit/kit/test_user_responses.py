"""`labkit.find_backend` distinguishes a user's profile from an error that has status 200."""

import json

import pytest

from labkit.kit.backend.discovery.user_responses import User, find_user_field

USER = User.from_fields({"id": 401, "first": "Ан%", "last": "Or"})


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"id": 401}, "id"),
        ({"code": 200, "data": [{"userId": "401"}]}, "userId"),
        ({"id": "another key", "first_name": "Анна", "second_name": "Orlova"}, "first_name"),
        ({"name": "Orlova Анна"}, "name"),
        (json.dumps({"firstName": "Анна", "lastName": "Orlova"}), "firstName"),
        ([401, "Анна", "Orlova"], ""),
        ({"code": 401, "message": "Or log in", "data": None}, None),
        ({"id": 7, "first_name": "Иван", "second_name": "Orlov"}, None),
        ({}, None),
        (None, None),
    ],
)
def test_field_with_the_id_or_the_name_is_found(body, field):
    assert find_user_field(json.dumps(body), [USER]) == field


@pytest.mark.parametrize(("body", "field"), [("<h1>Анна Orlova</h1>", ""), ("<b>Error 401</b>", None), ("", None)])
def test_page_needs_the_name(body, field):
    assert find_user_field(body, [USER]) == field


def test_key_that_is_no_number_may_be_in_any_field():
    assert find_user_field('{"login": "ann"}', [User.from_fields({"login": "ann"})]) == "login"


@pytest.mark.parametrize(
    ("body", "field"), [({"surname": "Smith"}, "surname"), ({"name": "UnauthorizedError", "id": None}, None)]
)
def test_unknown_user_needs_a_field_of_a_profile(body, field):
    assert find_user_field(json.dumps(body), [USER], may_be_other=True) == field
