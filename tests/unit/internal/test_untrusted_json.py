"""Deeply nested JSON gives one message wherever labkit reads it."""

import pandas as pd
import pytest
from fixtures.api_server import serve_api
from fixtures.hand_ins import run_hand_in

import labkit
from labkit._internal.untrusted_json import MAX_DEPTH
from labkit.errors import BadInput
from labkit.kit.backend.discovery.state import list_body_fields
from labkit.kit.backend.discovery.user_responses import User, find_user_field

# Python's parser accepts the first depth, which then breaks recursive code. At the second, the parser itself fails.
too_deep = pytest.mark.parametrize("depth", [2000, 1_000_000])


def nest_text(depth):
    return '{"a":' * depth + "1" + "}" * depth


def nest_value(depth):
    value = 1
    for _ in range(depth):
        value = {"a": value}
    return value


def write_notebook(folder, depth):
    metadata = f'{{"papermill":{{"parameters":{nest_text(depth)}}}}}'
    file = folder / "deep.ipynb"
    file.write_text(f'{{"cells":[],"nbformat":4,"nbformat_minor":5,"metadata":{metadata}}}')
    return file


@too_deep
def test_notebook_is_refused_with_the_reason(tmp_path, depth):
    result = run_hand_in(write_notebook(tmp_path, depth))
    assert result.exit_code == 2
    assert "nested" in result.stderr
    (problem,) = labkit.collect(tmp_path).problem
    assert "nested more than" in problem


@too_deep
def test_response_is_treated_as_invalid_json(depth):
    body = nest_text(depth)
    assert list_body_fields(body.encode()) == []
    assert find_user_field(body, [User("7", ["Ann"])]) is None
    with serve_api() as server:
        server.responses["/deep"] = 200, body.encode(), []
        with pytest.raises(ValueError, match="nested"):
            labkit.http(server.url).get("/deep").send().json()
        with pytest.raises(BadInput, match="no token"):
            labkit.http(server.url).login("/deep", json={})


def test_request_is_refused():
    api, circular = labkit.http("http://127.0.0.1:1"), []
    circular += [circular, circular]
    for value in (nest_value(5000), circular):
        rows = pd.DataFrame({"column": pd.Series([{"a": value}], dtype=object)})
        for options in ({"json": value}, {"data": {"a": value}}, {"rows": rows, "json": "{column}"}):
            with pytest.raises(BadInput, match="nested more than"):
                api.post("/", **options)


def test_deepest_accepted_json_is_processed(tmp_path):
    assert run_hand_in(write_notebook(tmp_path, MAX_DEPTH - 3)).exit_code == 0
    assert "nested more than" not in labkit.collect(tmp_path).problem[0]
    with serve_api() as server:
        server.responses["/deep"] = 200, nest_text(MAX_DEPTH).encode(), []
        response = labkit.http(server.url).post("/deep", json=nest_value(MAX_DEPTH)).send()
    assert response.json() == nest_value(MAX_DEPTH)
