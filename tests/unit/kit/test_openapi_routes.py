"""The routes that labkit chooses from an OpenAPI document, and the values that it sends to them."""

import pytest
from fixtures.imitated_apis import serve

import labkit
from labkit.kit.backend.discovery.backend_api import BackendApi, describe_request
from labkit.kit.backend.discovery.openapi import fetch_routes
from labkit.kit.backend.discovery.sample_values import make_value


def test_recursive_swagger_2_schema_gives_a_body_without_an_id():
    reference = {"$ref": "#/definitions/User"}
    user = {"required": ["id", "city"], "properties": {"id": {}, "city": {}, "password": {}, "friend": reference}}
    operation = {"parameters": [{"in": "body", "name": "user", "required": True, "schema": reference}]}
    document = {"paths": {"/sign-up": {"post": operation}}, "definitions": {"User": user}}
    with serve(lambda *_: (200, document)) as url:
        assert list(make_value(fetch_routes(labkit.http(url))["register"].schema)) == ["city", "password"]


@pytest.mark.parametrize("path", ["/api-docs", "/swagger-json", "/api/v1-json", "/api/v1/openapi.json"])
@pytest.mark.parametrize("root_routes", [{}, {"/search": {"get": {}}}])
def test_document_without_the_routes_is_skipped(path, root_routes):
    pages = {"/openapi.json": root_routes, path: {"/signup": {"post": {}}, "/users/{id}": {"get": {}}}}
    with serve(lambda _, target, *__: (200, {"paths": pages[target]}) if target in pages else (404, "")) as url:
        assert fetch_routes(labkit.http(url))["get"].document_path == path


@pytest.mark.parametrize("path", ["/api/schema/", "/api/v1/schema/", "/api/doc.json"])
def test_document_is_requested_as_json(path):
    def respond(_method, target, headers, _body):
        if target != path:
            return 404, ""
        document = {"paths": {"/api/signup/": {"post": {}}, "/api/users/{id}/": {"get": {}}}}
        return 200, document if headers["Accept"].startswith("application/json") else "openapi: 3.0.3"

    with serve(respond) as url:
        assert fetch_routes(labkit.http(url))["get"].document_path == path


@pytest.mark.parametrize(
    ("name", "schema", "value"),
    [
        ("username", {}, "u{n}"),
        ("username", {"maxLength": 16, "example": "ann"}, "u{n15}"),
        ("username", {"example": "anna_orlova"}, "u{n10}"),
        ("username", {"example": "ann"}, "u{n8}"),
        ("email", {"maxLength": 20}, "u{n7}@example.com"),
        ("email", {"minLength": 31}, "u{n}aa@example.com"),
        ("phone", {"maxLength": 20, "example": "+79991234567"}, "+799{n8}"),
        ("password", {"maxLength": 10}, "Aa1!{n6}"),
        ("city", {"examples": {"usual": {"value": "Omsk"}}}, "Omsk"),
        ("", {"properties": {"city": {}}, "examples": [{"city": "Omsk"}]}, {"city": "Omsk"}),
    ],
)
def test_value_follows_the_limits_and_examples(name, schema, value):
    assert make_value(schema, name) == value


def test_short_number_is_the_end_of_the_unique_number_unless_a_column_has_its_name():
    api, number = labkit.http("http://127.0.0.1"), b"1234567890000042"
    request = api.post("/", {"n2": [7]}, json=["{n}", "{n4}", "{n2}", "{{n4}}"]).prepare_for_load()
    assert request.template.body.render([0], [number]) == [b'[1234567890000042,"0042",7,"{n4}"]']
    request = api.post("/?email=u{n4}%40example.com", sent_key="email").prepare_for_load()
    assert request.template.is_numbered
    assert request.sent_key.render([0], [number]) == [b'"u0042@example.com"']


@pytest.mark.parametrize("path", ["/users", "/post/search"])
def test_other_post_route_is_no_search(path):
    with serve(lambda *_: (200, {"paths": {path: {"post": {}}}})) as url:
        assert "search" not in fetch_routes(labkit.http(url))


def describe_query(*names):
    return {"get": {"parameters": [{"name": name, "in": "query", "required": True} for name in names]}}


@pytest.mark.parametrize("fields", [("firstName", "lastName"), ("name",), ("q",)])
def test_route_with_fields_for_names_is_preferred_as_the_search(fields):
    paths = {"/profile": describe_query("userId"), "/profiles": describe_query(*fields)}
    with serve(lambda *_: (200, {"paths": paths})) as url:
        assert fetch_routes(labkit.http(url))["search"].path == "/profiles"


def test_post_search_is_preferred_to_a_less_likely_get_route():
    paths = {"/users": describe_query("page"), "/search": describe_query("last_name"), "/user/search": {"post": {}}}
    with serve(lambda *_: (200, {"paths": paths})) as url:
        search = fetch_routes(labkit.http(url))["search"]
    assert (search.method, search.path) == ("POST", "/user/search")


def test_description_covers_method_and_body_but_no_secret():
    def describe(**given):
        api = BackendApi({"search_path": "/s", "search_query": {"q": "{last}"}} | given)
        return describe_request(api.define_search(labkit.http("http://127.0.0.1"), {"last": ["Or"]}))

    assert describe(search_json={}) == "GET /s?q={last}"
    texts = [describe(), describe(search_method="POST"), describe(search_json={"a": 1}), describe(search_json={"a": 2})]
    assert len(set(texts)) == len(texts)
    first, second = (describe(search_json={"auth": [{"token": token}]}) for token in ("hunter2", 1234))
    assert first == second
    assert "hunter2" not in first
