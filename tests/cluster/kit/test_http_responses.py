"""`send()`, a login and a load judge a response alike, and limit its size."""

import copy
import dataclasses
import gzip
import pickle
from collections.abc import Callable, Iterator
from http.client import HTTPMessage

import pytest
from fixtures.api_server import ApiServer, serve_api

import labkit
from labkit.clusters.cluster import Cluster
from labkit.errors import BadInput, LoadError
from labkit.loadgen.http_api import secrets

OK = b"HTTP/1.1 200 OK\r\nConnection: close\r\nSet-Cookie: a=1\r\nset-cookie: b=2\r\n"
HINTS = b"HTTP/1.1 103 Early Hints\r\nSet-Cookie: hint=1\r\n\r\n"
CHUNKED, BODY, MIB = b"Transfer-Encoding: chunked\r\n\r\n", b"Content-Length: 2\r\n\r\n{}", b"x" * 2**20
ACCEPTED = {
    "/early-hints": [HINTS, OK, BODY],
    "/line-feeds": [(OK + BODY).replace(b"\r", b"")],
    "/folded": [OK, b"A: b\r\n c\r\n", BODY],
    "/many-headers": [OK, b"A: %b\r\n" % MIB[:999] * 150, b"\r\n{}"],
    "/trailer": [OK + CHUNKED + b"2 \r\n{}\r\n0\r\nSet-Cookie: late=1\r\n\r\n"],
    "/length-and-chunks": [OK, b"Content-Length: 9\r\n", CHUNKED, b"2\r\n{}\r\n0\r\n\r\n"],
    "/large": [HINTS, OK, b"\r\n", MIB * 2, b"{}", MIB * 2],
}
MALFORMED = {
    "/repeated-length": [OK, b"Content-Length: 2\r\n", BODY],
    "/only-hints": [HINTS],
    "/cut-headers": [OK],
    "/cut-chunks": [OK, CHUNKED, b"2\r\n{}\r\n"],
    "/endless-headers": [OK, *[b"A: b\r\n" * 9999] * 9999],
    "/endless-header": [OK, b"A: ", *[MIB] * 9999],
    "/endless-hints": [HINTS * 999] * 9999,
}
HUGE = {
    "/length": [OK, b"Content-Length: %d\r\n\r\n" % (300 * len(MIB)), *[MIB] * 300],
    "/chunks": [OK, CHUNKED, *[b"100000\r\n", MIB, b"\r\n"] * 300, b"0\r\n\r\n"],
    "/close": [OK, b"\r\n", *[MIB] * 300],
}


@pytest.fixture
def server() -> Iterator[ApiServer]:
    with serve_api() as running:
        running.raw_responses = ACCEPTED | MALFORMED | HUGE
        yield running


def test_send_and_a_load_judge_a_response_alike(cluster: Cluster, server: ApiServer) -> None:
    requests = {path: labkit.http(server.url).get(path, name=path, expect_body="{}") for path in ACCEPTED | MALFORMED}
    for path in ACCEPTED:
        response = requests[path].send()
        assert isinstance(response.headers, HTTPMessage)
        assert (response.ok, response.headers.get_all("SET-COOKIE")) == (True, ["a=1", "b=2"]), path
    assert requests["/large"].send().body == MIB * 2 + b"{}" + MIB * 2
    for path in MALFORMED:
        with pytest.raises(LoadError, match="256 KiB" if "endless" in path else None):
            requests[path].send()
    run = labkit.load_test(cluster, list(requests.values()), rate=200, duration_s=1, warmup_s=0, seed=1)
    outcomes = set(zip(run.table("scripts")["script"], run.table("ops")["outcome"], strict=True))
    assert outcomes == {(path, "ok" if path in ACCEPTED else "fail") for path in requests}


def test_send_masks_only_once_an_excerpt_is_read(server: ApiServer, monkeypatch: pytest.MonkeyPatch) -> None:
    masked: list[str] = []
    monkeypatch.setattr(secrets, "mask_known_secrets", lambda text, _secrets: masked.append(text) or text)
    response = labkit.http(server.url).get("/large").send()
    assert (response.ok, response.text[0], masked) == (True, "x", [])
    assert response.excerpt == response.excerpt == "x" * 200
    assert len(masked) == 2  # the response and the request


@pytest.mark.parametrize(
    "read_fields",
    [
        vars,
        dataclasses.asdict,
        lambda response: dataclasses.replace(response, ok=False).__getstate__(),
        lambda response: vars(copy.copy(response)),
        lambda response: vars(copy.deepcopy(response)),
        lambda response: vars(pickle.loads(pickle.dumps(response))),
    ],
)
def test_every_copy_of_a_response_has_masked_text(
    server: ApiServer, read_fields: Callable[[labkit.ApiResponse], dict[str, object]]
) -> None:
    fields = read_fields(labkit.http(server.url).post("/status/400", json={"password": "hunter2"}).send())
    assert list(fields) == ["status", "ok", "headers", "body", "excerpt", "request_excerpt"]
    for text in (fields["excerpt"], fields["request_excerpt"]):
        assert type(text) is str
        assert "***" in text
        assert "hunter2" not in text


def test_response_reveals_no_secret_of_its_request_and_equals_a_constructed_one(server: ApiServer) -> None:
    request = labkit.http(server.url, {"X-Token": "t0ken-of-ann"}).post("/status/400", json={"password": "hunter2"})
    assert b"t0ken-of-ann" not in pickle.dumps(request.send())
    assert "hunter2" not in repr(request.send())
    response = request.send()
    constructed = labkit.ApiResponse(400, False, response.headers, response.body, request.send().excerpt)
    assert (response, hash(response)) == (constructed, hash(constructed))


@pytest.mark.parametrize("path", HUGE)
def test_send_refuses_a_huge_response(server: ApiServer, path: str) -> None:
    with pytest.raises(LoadError, match="256 MiB"):
        labkit.http(server.url).get(path).send()


@pytest.mark.parametrize(("path", "limit"), [("/chunks", "256 MiB"), ("/gzip", "64 MiB")])
def test_a_login_and_a_load_name_the_exceeded_limit(cluster: Cluster, server: ApiServer, path: str, limit: str) -> None:
    api, text = labkit.http(server.url), None
    if path == "/gzip":
        server.responses[path], text = (200, gzip.compress(MIB * 65, 1), ["Content-Encoding: gzip"]), "xxx"
        assert api.get(path).send().excerpt.startswith(text)
        with pytest.raises(LoadError, match=limit):
            api.get(path, expect_body=text).send()
    with pytest.raises(BadInput, match=limit):
        api.login(path)
    run = labkit.load_test(cluster, api.get(path, expect_body=text), vus=1, duration_s=0.5, warmup_s=0)
    assert set(run.table("ops")["outcome"]) == {"fail"}
    assert limit in labkit.frames.errors(run).to_csv()
