"""The OpenAPI document: made of the models that requests are checked with, so that it cannot say anything else."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import BaseModel, Field, TypeAdapter, create_model

from labkit.loadgen.workloads import SERVED
from labkit.loadgen.workloads.base import Endpoint

DEFAULT_LIMIT, MOST_ROWS = 100, 1000

# PostgreSQL has no text with a zero byte.
_Text = Annotated[str, Field(min_length=1, max_length=100, pattern=r"^[^\x00]+$")]


class Problem(BaseModel):
    """Why there is no answer."""

    message: str


_Json = dict[str, Any]
_PROBLEM = {"$ref": "#/components/schemas/Problem"}


def request_model(endpoint: Endpoint) -> type[BaseModel]:
    """What a request must name, in the endpoint's order; for a list then `limit`."""
    fields: dict[str, Any] = {name: (_Text if kind is str else kind, ...) for name, kind in endpoint.parameters.items()}
    if not endpoint.one:
        fields["limit"] = (int, Field(DEFAULT_LIMIT, ge=1, le=MOST_ROWS))
    return create_model("Request", **fields)


def document() -> _Json:
    """The document, OpenAPI 3.1."""
    alive = _answer("It is alive.", {"type": "object"})
    ready = _answer("At least one node answers; why the others do not.", {"type": "object"})
    metrics = _answer(
        "Every pool, query and request.", {"type": "string"}, "text/plain", "application/openmetrics-text"
    )
    paths = {path: _read(endpoint, path) for endpoint in SERVED.values() for path in endpoint.paths} | {
        "/health": _operation("Whether the service is alive, whatever the database does.", alive),
        "/ready": _operation("Whether the service can serve.", ready, 503),
        "/metrics": _operation("What Prometheus reads.", metrics),
    }
    models = [*(endpoint.row for endpoint in SERVED.values()), Problem]
    about = "Users of a cluster: the paths of the course's specification and, under /v1, of the original system."
    return {
        "openapi": "3.1.0",
        "info": {"title": "labkit service", "description": about, "version": "1"},
        "paths": {path: {"get": operation} for path, operation in paths.items()},
        "components": {"schemas": {model.__name__: TypeAdapter(model).json_schema() for model in models}},
    }


def _read(endpoint: Endpoint, path: str) -> _Json:
    """The operation of a workload under one of its paths."""
    asked, noun = request_model(endpoint).model_json_schema(), endpoint.row.__name__
    parameters = [
        {"name": name, "in": "path" if f"{{{name}}}" in path else "query"}
        | {"required": name in endpoint.parameters, "schema": schema}
        for name, schema in asked["properties"].items()
    ]
    row = {"$ref": f"#/components/schemas/{noun}"}
    if endpoint.one:
        return _operation(endpoint.about, _answer(f"The {noun.lower()}.", row), 400, 404, 503, parameters=parameters)
    found = _answer("What was found, in no order, at most as many as the limit.", {"type": "array", "items": row})
    found["headers"] = {
        "X-Limit": {"description": "The limit that was applied.", "schema": {"type": "integer"}},
        "X-Truncated": {"description": "Whether there are more than that.", "schema": {"type": "boolean"}},
    }
    return _operation(endpoint.about, found, 400, 503, parameters=parameters)


def _answer(text: str, schema: _Json, *types: str) -> _Json:
    return {"description": text, "content": {kind: {"schema": schema} for kind in types or ("application/json",)}}


def _operation(text: str, success: _Json, *problems: int, parameters: list[_Json] | None = None) -> _Json:
    known = {
        400: _answer("The request cannot be understood.", _PROBLEM),
        404: _answer("There is no such row.", _PROBLEM),
        503: _answer("No node answers, or too many requests wait for one.", _PROBLEM)
        | {"headers": {"Retry-After": {"description": "Seconds to wait.", "schema": {"type": "integer"}}}},
    }
    answers = {"200": success} | {str(status): known[status] for status in problems}
    return {"description": text, "parameters": parameters or [], "responses": answers}
