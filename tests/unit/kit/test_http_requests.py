"""`labkit.http`: templates, the login and `send`, against a small server on loopback."""

from __future__ import annotations

import json
import socket
import traceback
import uuid
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import Any
from urllib.parse import parse_qs, quote, unquote, urlsplit

import numpy as np
import pandas as pd
import pytest
from fixtures.api_server import PASSWORD, TOKEN, ApiServer, serve_api
from hypothesis import example, given, settings
from hypothesis import strategies as st

import labkit
from labkit.errors import BadInput
from labkit.kit.http_api import HttpApi
from labkit.loadgen.http_api.secrets import excerpt_body

ROWS = pd.DataFrame({"id": [1, 2]})


@pytest.fixture(scope="module")
def server() -> Iterator[ApiServer]:
    with serve_api() as running:
        yield running


@settings(max_examples=30)
@given(st.text())
@example('Ив&a=b#c" ,"x":\\ %41 %b {n}\r\nX-Injected: 1')
def test_a_value_stays_inside_its_path_segment_query_parameter_and_json_string(server: ApiServer, text: str) -> None:
    rows = pd.DataFrame({"value": [text], "segment": [f"a/{text.replace('.', '')}?b"]})
    body = {"whole": "{value}", "nested": [{"part": "<{value}>"}]}
    assert labkit.http(server.url).post("/ид/{segment}/end?q={value}&z=1", rows, json=body).send().ok
    url = urlsplit(server.received[-1].path)
    assert [unquote(part) for part in url.path.split("/")] == ["", "ид", rows.segment[0], "end"]
    assert parse_qs(url.query, keep_blank_values=True) == {"q": [text], "z": ["1"]}
    assert json.loads(server.received[-1].body) == {"whole": text, "nested": [{"part": f"<{text}>"}]}


def test_values_of_a_dataframe_keep_their_json_types(server: ApiServer) -> None:
    identifier = uuid.uuid4()
    columns: dict[str, tuple[Any, Any]] = {
        "uuid": ([identifier], str(identifier)),
        "large": (np.array([2**62 + 1]), 2**62 + 1),
        "whole": ([7.0], 7),
        "single": (np.array([0.1], np.float32), 0.1),
        "decimal": ([Decimal("1.5")], 1.5),
        "flag": (np.array([True]), True),
        "na": (pd.array([None], "Int64"), None),
        "nan": ([np.nan], None),
        "nat": ([pd.NaT], None),
        "at": (pd.to_datetime(["2020-01-02 03:04"]), "2020-01-02T03:04:00"),
    }
    rows = pd.DataFrame({name: values for name, (values, _) in columns.items()})
    body = {name: f"{{{name}}}" for name in columns} | {"fixed": np.int64(3), "braces": "{{id}} { a }"}
    labkit.http(server.url).put("/{uuid}/{whole}?a={na}", rows, json=body, headers={"X-Row": "{large}"}).send()
    request = server.received[-1]
    expected = {name: value for name, (_, value) in columns.items()} | {"fixed": 3, "braces": "{id} { a }"}
    assert request.body.decode() == json.dumps(expected, separators=(",", ":"))
    assert (request.method, request.path, request.headers["X-Row"]) == ("PUT", f"/{identifier}/7?a=", str(2**62 + 1))


@pytest.mark.parametrize("value", ["..", ".", "a/../b", "..;", "", "/", None, np.nan])
def test_a_value_that_would_change_the_path_is_refused(value: object) -> None:
    with pytest.raises(BadInput, match="position 1"):
        labkit.http("http://127.0.0.1").delete("/user/{id}", pd.DataFrame({"id": ["1", value]}))


@pytest.mark.parametrize(
    ("describe", "message"),
    [
        (lambda api: api.get("/{idd}", ROWS), "columns are id"),
        (lambda api: api.get("/{id}"), "rows"),
        (lambda api: api.get("/{id}", ROWS[:0]), "empty"),
        (lambda api: api.get("/{n}", pd.DataFrame({"n": [1]})), "rename"),
        (lambda api: api.get("/", pd.DataFrame({"v": ["a\r\nB: 1"]}), headers={"A": "{v}"}), "line break"),
        (lambda api: api.get("/", headers={"A": "a\nB: 1"}), "line break"),
        (lambda api: api.get("/", headers={"Content-Length": "1"}), "Content-Length"),
        (lambda api: api.get("http://127.0.0.1/user"), "path"),
        (lambda api: api.get("/", weight=0, expect="ok"), "(?s)expect.*weight"),
        (lambda api: api.get("/", wieght=2), "wieght"),
        (lambda api: api.post("/", {"a": 1}), "json="),
        (lambda _: labkit.http("localhost:8080"), "base_url"),
        (lambda _: labkit.http("https://127.0.0.1", verify="missing.pem"), "verify"),
    ],
)
def test_bad_input_is_refused_when_the_request_is_described(
    describe: Callable[[HttpApi], object], message: str
) -> None:
    with pytest.raises(BadInput, match=message):
        describe(labkit.http("http://127.0.0.1"))


def test_login_sets_the_bearer_token_also_of_earlier_requests_and_shows_no_secret(server: ApiServer) -> None:
    api = labkit.http(server.url.replace("//", f"//me:{quote(PASSWORD, safe='')}@"))
    request = api.post("/status/400?api_key=k3y-in-query", json={"user": {"password": "another one"}})
    before = request.send()
    assert server.received[-1].headers["Authorization"].startswith("Basic ")
    assert api.login("/login", json={"password": PASSWORD}, token="data.jwt") is api
    after = request.send()
    assert (after.status, after.ok, server.received[-1].headers["Authorization"]) == (400, False, f"Bearer {TOKEN}")
    assert TOKEN in after.text
    shown = repr([api, request, before, after, request.prepare_for_load()])
    assert not [secret for secret in ("hunter2", TOKEN, "k3y", "another", "bWU6") if secret in shown]


@pytest.mark.parametrize(("password", "message"), [("wrong-пароль", "401.*is wrong"), (PASSWORD, r"data\.jwt")])
def test_a_failed_login_explains_itself_without_secrets(server: ApiServer, password: str, message: str) -> None:
    with pytest.raises(BadInput, match=message) as caught:
        labkit.http(server.url).login("/login", json={"password": password})
    shown = "".join(traceback.format_exception(caught.value, limit=0))
    assert not [secret for secret in ("wrong-", "hunter2", TOKEN) if secret in shown]


def test_a_secret_is_masked_before_the_body_is_shortened() -> None:
    assert excerpt_body(b"x" * 190 + TOKEN.encode(), [TOKEN]) == "x" * 190 + "***"
    assert excerpt_body(b"expected x", ["x"]) == "expected ***"


def test_send_follows_no_redirect_and_reads_a_body_that_ends_with_the_connection(server: ApiServer) -> None:
    api = labkit.http(server.url)
    assert api.get("/status/302").send().status == 302
    assert server.received[-1].path == "/status/302"
    assert api.get("/until-close").send().text == "plain text"


def test_send_reports_a_server_that_cannot_be_reached() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(BadInput, match="cannot be reached"):
            labkit.http(f"http://127.0.0.1:{unused.getsockname()[1]}").get("/").send()


@pytest.mark.parametrize("placeholder", ["{user-id}", "{users.id}", "{ id }"])
def test_a_misspelt_placeholder_is_not_sent_as_text(placeholder: str) -> None:
    with pytest.raises(BadInput, match="no single column"):
        labkit.http("http://127.0.0.1").get(f"/user/{placeholder}", ROWS)


def test_nested_passwords_and_tokens_in_responses_are_masked() -> None:
    request = labkit.http("http://127.0.0.1").post("/", json={"password": {"first": "hunter22"}})
    body = b'{"echo": "hunter22", "jwt": "opaque-1", "sessionId": "opaque-2", "name": "Anna"}'
    excerpt = excerpt_body(body, request.prepare_for_load().template.list_secrets())
    assert json.loads(excerpt) == {"echo": "***", "jwt": "***", "sessionId": "***", "name": "Anna"}
