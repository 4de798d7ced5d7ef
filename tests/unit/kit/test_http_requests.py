"""`labkit.http`: templates, the login and `send`, against a small server on loopback."""

import gzip
import json
import socket
import traceback
import uuid
import zlib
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
from labkit.results.key_log import read_response_key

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
        (lambda api: api.post("/", json={}, data={}), "exclude"),
        (lambda api: api.post("/", data="a=1"), "data"),
        (lambda api: api.post("/", data={"a": {"b": 1}}), "nested"),
        (lambda api: api.post("/", read_only=True, key="id"), "only to a write"),
        (lambda api: api.post("/", read_only="no", expect_body=""), "(?s)read_only.*expect_body"),
        (lambda api: api.get("/", ROWS, expect_body="{idd}"), "columns are id"),
        (lambda api: api.get("/", expect_body="a", headers={"accept-encoding": "gzip, br"}), "encoding br"),
        (lambda api: api.get("/{id:date}", ROWS), "not a date"),
        (lambda api: api.get("/{idd:date}", ROWS), "columns are id"),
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


@pytest.mark.parametrize("selection", ["{ id }", "{name}", "{\n  id\n}"])
def test_a_graphql_selection_is_sent_with_the_doubled_braces_that_the_error_advises(
    server: ApiServer, selection: str
) -> None:
    api, query, doubled = labkit.http(server.url), "{ user(id: {id}) %s} {{ other }}", "{" + selection + "}"
    with pytest.raises(BadInput) as refusal:
        api.post("/", ROWS[:1], json=query % selection)
    assert doubled in refusal.value.problems[0]
    api.post("/", ROWS[:1], json=query % doubled).send()
    assert json.loads(server.received[-1].body) == query.replace("{id}", "1") % selection


def test_nested_passwords_and_tokens_in_responses_are_masked() -> None:
    request = labkit.http("http://127.0.0.1").post("/", json={"password": {"first": "hunter22"}})
    body = b'{"echo": "hunter22", "jwt": "opaque-1", "sessionId": "opaque-2", "name": "Anna"}'
    excerpt = excerpt_body(body, request.prepare_for_load().template.list_secrets())
    assert json.loads(excerpt) == {"echo": "***", "jwt": "***", "sessionId": "***", "name": "Anna"}


SET_COOKIE = "Set-Cookie: sid=abcdef; Path=/; Partitioned"
DELETE_COOKIES = ["Set-Cookie: a=x; Max-Age=0", "Set-Cookie: b=x; expires=Thu, 01-Jan-1970 00:00:01 GMT"]


@pytest.mark.parametrize(
    ("response", "options", "authorization", "cookie"),
    [
        ((200, b"abcdef123456\n", []), {}, "Bearer abcdef123456", None),
        ((200, b'"abcdef123456"', []), {"scheme": "Token"}, "Token abcdef123456", None),
        ((200, b"word", []), {"token": "."}, "Bearer word", None),
        ((200, b'{"token": "Basic YTpi"}', []), {}, "Basic YTpi", None),
        ((200, b'{"token": "abc"}', [SET_COOKIE]), {"scheme": ""}, "abc", "sid=abcdef"),
        ((200, gzip.compress(b'{"token": "abc"}'), ["Content-Encoding: gzip"]), {}, "Bearer abc", None),
        ((200, zlib.compress(b'{"token": "abc"}'), ["Content-Encoding: deflate"]), {}, "Bearer abc", None),
        ((200, b"{}", [SET_COOKIE, *DELETE_COOKIES, "Set-Cookie: c={n}%b"]), {}, None, "sid=abcdef; c={n}%b"),
        ((200, b"Login successful", [SET_COOKIE]), {}, None, "sid=abcdef"),
        ((200, b'{"jwt": "abc"}', [SET_COOKIE]), {"token": None}, None, "sid=abcdef"),
        ((302, b"", [SET_COOKIE, "Location: /"]), {}, None, "sid=abcdef"),
    ],
)
def test_login_finds_tokens_and_cookies(
    server: ApiServer, response: Any, options: dict[str, Any], authorization: str | None, cookie: str | None
) -> None:
    server.responses["/session"] = response
    labkit.http(server.url).login("/session", data={"password": "{n} &"}, **options).get("/me").send()
    login, request = server.received[-2:]
    assert parse_qs(login.body.decode()) == {"password": ["{n} &"]}
    assert (request.headers.get("Authorization"), request.headers.get("Cookie")) == (authorization, cookie)


@pytest.mark.parametrize(
    ("response", "message"),
    [
        ((200, b"Unauthorized", []), "no token"),
        ((200, b"{}", DELETE_COOKIES), "no token"),
        ((200, b'{"error": "hunter2 is bad"}', [SET_COOKIE]), "is bad"),
        ((200, b"invalid_login_or_password", [SET_COOKIE]), "failure"),
        ((200, b'{"access_token": "abcdef"}', [SET_COOKIE]), "access_token"),
        ((200, b"\x0b\x02", ["Content-Encoding: br"]), "encoding br"),
        ((302, b"", [SET_COOKIE, "Location: /session"]), "to /session"),
        ((302, b"", [SET_COOKIE, "Location: /login?error"]), "to /login"),
        ((307, b"", [SET_COOKIE, "Location: /v2/abcdef"]), "to /v2"),
        ((302, b"", ["Location: https://me:abcdef@localhost/a;sid=abcdef?c=abcdef#t=abcdef"]), "https://localhost/a"),
        ((302, b"", ["Location: /confirm/abcdef0123456789/hunter2"]), "to /confirm"),
        ((401, b"hunter2 is wrong", []), "is wrong"),
    ],
)
def test_a_login_without_a_session_is_refused(server: ApiServer, response: Any, message: str) -> None:
    server.responses["/session"] = response
    with pytest.raises(BadInput, match=message) as caught:
        labkit.http(server.url).login("/session", data={"password": "hunter2"})
    assert not [secret for secret in ("abcdef", "hunter2") if secret in str(caught.value)]


def test_cookies_of_the_latest_login_extend_the_cookie_header(server: ApiServer) -> None:
    api = labkit.http(server.url, headers={"cookie": "lang=ru"})
    requests = {"lang=ru; sid=second": api.get("/"), "sid=1": api.get("/", ROWS[:1], headers={"cookie": "sid={id}"})}
    for session in ("first", "second"):
        server.responses["/session"] = 204, b"", [f"Set-Cookie: sid={session}"]
        api.login("/session")
    for cookie, request in requests.items():
        request.send()
        assert server.received[-1].headers["cookie"] == cookie


def test_login_without_cookies_sends_only_the_token(server: ApiServer) -> None:
    server.responses["/session"] = 200, b'{"token": "abc123"}', [SET_COOKIE]
    api = labkit.http(server.url, headers={"Cookie": "lang=ru"}).login("/session")
    api.login("/session", json={"id": 1, "password": "secret"}, cookies=False).get("/me").send()
    headers = server.received[-1].headers
    assert (headers["Authorization"], headers["Cookie"]) == ("Bearer abc123", "lang=ru")

    server.responses["/session"] = 200, b"{}", [SET_COOKIE]
    with pytest.raises(BadInput, match="no token"):
        api.login("/session", cookies=False)


@pytest.mark.parametrize("options", [{"cookies": False, "token": None}, {"cookies": {"sid": "1"}}])
def test_invalid_cookies_argument_is_refused_before_the_login(server: ApiServer, options: dict[str, Any]) -> None:
    count = len(server.received)
    with pytest.raises(BadInput, match="cookies"):
        labkit.http(server.url).login("/session", **options)
    assert len(server.received) == count


def test_a_form_encodes_its_values_and_masks_its_password(server: ApiServer) -> None:
    api = labkit.http(server.url, headers={"content-type": "application/json"})
    rows = pd.DataFrame({"name": ["Я&a=+%b"], "word": [PASSWORD]})
    form = {"a b": "{name} {n}", "tag": [1, 2], "password": "{word}"}
    response = api.post("/status/400", rows, data=form, sent_key="a b").send()
    fields = parse_qs(server.received[-1].body.decode())
    assert (fields["a b"][0].split()[0], fields["tag"], fields["password"]) == ("Я&a=+%b", ["1", "2"], [PASSWORD])
    assert server.received[-1].headers["Content-Type"] == "application/x-www-form-urlencoded"
    assert "hunter2" not in repr(response)


def test_a_timestamp_is_sent_as_a_date_only_on_request(server: ApiServer) -> None:
    rows = pd.DataFrame({"born": pd.to_datetime(["2017-02-01"]), "nat": [pd.NaT]})
    body = ["{born:date}", "{born}", "{nat:date}", "{{born:date}}"]
    labkit.http(server.url).post("/{born:date}", rows, json=body).send()
    assert server.received[-1].path == "/2017-02-01"
    assert json.loads(server.received[-1].body) == ["2017-02-01", "2017-02-01T00:00:00", None, "{born:date}"]


@pytest.mark.parametrize(("text", "ok"), [("name", True), ("Иван", True), ('"id": {id}', True), ("city", False)])
def test_expect_body_searches_the_decoded_body(server: ApiServer, text: str, ok: bool) -> None:
    user = {"id": 1, "name": "Иван"}
    server.responses["/user"] = 200, gzip.compress(json.dumps(user).encode()), ["Content-Encoding: gzip"]
    response = labkit.http(server.url).get("/user", ROWS[:1], expect_body=text).send()
    assert (response.ok, response.json()) == (ok, user)


def test_the_whole_body_is_a_key_only_if_it_is_an_id() -> None:
    assert [read_response_key(body, ".") for body in (b"7\n", b'"a-1"', b"12e3", b"007")] == ["7", "a-1", "12e3", "007"]
    for body in (b"", b'""', b"null", b'{"id":1}', b"[1]", b"<html>", b"user created", b'"eyJhbGciOi.a.b"', b"\xff"):
        assert read_response_key(body, ".") is None
