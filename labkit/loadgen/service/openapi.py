"""The service's OpenAPI document and the /docs page that is rendered from it.

The document is generated from the models that validate requests, so the two cannot disagree.
"""

from html import escape
from typing import Annotated, Any

from pydantic import BaseModel, Field, TypeAdapter, create_model

from labkit.loadgen.workloads import SERVICE_ENDPOINTS
from labkit.loadgen.workloads.base import HttpEndpoint

DEFAULT_LIMIT, MAX_ROWS = 100, 1000

# PostgreSQL text cannot contain a NUL byte.
_Text = Annotated[str, Field(min_length=1, max_length=100, pattern=r"^[^\x00]+$")]


class Problem(BaseModel):
    """The body of an error response."""

    message: str


_Json = dict[str, Any]
_PROBLEM = {"$ref": "#/components/schemas/Problem"}


def build_request_model(endpoint: HttpEndpoint) -> type[BaseModel]:
    """Return the model of an endpoint's parameters, in order, followed by `limit` if the endpoint returns a list."""
    fields: dict[str, Any] = {name: (_Text if kind is str else kind, ...) for name, kind in endpoint.parameters.items()}
    if not endpoint.single_row:
        fields["limit"] = (int, Field(DEFAULT_LIMIT, ge=1, le=MAX_ROWS))
    return create_model("Request", **fields)


def build_openapi_document() -> _Json:
    """Build the OpenAPI 3.1 document that describes all of the service's endpoints."""
    alive = _build_response("The service is alive.", {"type": "object"})
    ready = _build_response("At least one node is up. Lists the state of each node.", {"type": "object"})
    metrics = _build_response(
        "Pool, query and request metrics.", {"type": "string"}, "text/plain", "application/openmetrics-text"
    )
    paths = {
        path: _build_read_operation(endpoint, path)
        for endpoint in SERVICE_ENDPOINTS.values()
        for path in endpoint.paths
    } | {
        "/health": _build_operation("Liveness check, independent of the database.", alive),
        "/ready": _build_operation("Readiness check: whether the service can reach a node.", ready, 503),
        "/metrics": _build_operation("Prometheus metrics.", metrics),
    }
    models = [*(endpoint.row for endpoint in SERVICE_ENDPOINTS.values()), Problem]
    description = (
        "Reads the users table. The paths follow the course's API; those under /v1 follow the original service."
    )
    return {
        "openapi": "3.1.0",
        "info": {"title": "labkit service", "description": description, "version": "1"},
        "paths": {path: {"get": operation} for path, operation in paths.items()},
        "components": {"schemas": {model.__name__: TypeAdapter(model).json_schema() for model in models}},
    }


def _build_read_operation(endpoint: HttpEndpoint, path: str) -> _Json:
    """Return the OpenAPI operation for one path of a workload's endpoint."""
    request_schema, noun = build_request_model(endpoint).model_json_schema(), endpoint.row.__name__
    parameters = [
        {"name": name, "in": "path" if f"{{{name}}}" in path else "query"}
        | {"required": name in endpoint.parameters, "schema": schema}
        for name, schema in request_schema["properties"].items()
    ]
    row = {"$ref": f"#/components/schemas/{noun}"}
    if endpoint.single_row:
        return _build_operation(
            endpoint.description, _build_response(f"The {noun.lower()}.", row), 400, 404, 503, parameters=parameters
        )
    success = _build_response("The matching rows, unordered, up to the limit.", {"type": "array", "items": row})
    success["headers"] = {
        "X-Limit": {"description": "The limit that was applied.", "schema": {"type": "integer"}},
        "X-Truncated": {"description": "Whether more rows match.", "schema": {"type": "boolean"}},
    }
    return _build_operation(endpoint.description, success, 400, 503, parameters=parameters)


def _build_response(text: str, schema: _Json, *types: str) -> _Json:
    return {"description": text, "content": {kind: {"schema": schema} for kind in types or ("application/json",)}}


def _build_operation(text: str, success: _Json, *error_statuses: int, parameters: list[_Json] | None = None) -> _Json:
    errors = {
        400: _build_response("The request is invalid.", _PROBLEM),
        404: _build_response("There is no such row.", _PROBLEM),
        503: _build_response("No node is up, or too many requests are waiting for a connection.", _PROBLEM)
        | {"headers": {"Retry-After": {"description": "Seconds to wait.", "schema": {"type": "integer"}}}},
    }
    responses = {"200": success} | {str(status): errors[status] for status in error_statuses}
    return {"description": text, "parameters": parameters or [], "responses": responses}


_STYLE = """
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60rem; margin: 2rem auto; padding: 0 1rem; color: #222 }
section { border: 1px solid #ccc; border-radius: 6px; padding: 0 1rem 1rem; margin: 1rem 0 }
h2 { font: bold 1.05rem ui-monospace, monospace } h2 b { color: #0072b2 }
label { display: inline-block; margin: 0 1rem .5rem 0 } label small { display: block; color: #555 }
input { font: inherit; width: 19rem } button { font: inherit }
td { padding: 0 1rem .2rem 0; vertical-align: top }
pre { background: #f4f4f4; padding: .7rem; overflow: auto; max-height: 24rem }
"""

_SCRIPT = """
document.addEventListener("submit", async event => {
  event.preventDefault();
  const form = event.target, query = new URLSearchParams();
  let path = form.dataset.path;
  for (const field of form.querySelectorAll("input")) {
    if (field.dataset.in === "path") path = path.replace(`{${field.name}}`, encodeURIComponent(field.value));
    else if (field.value !== "") query.set(field.name, field.value);
  }
  const url = path + (query.size ? `?${query}` : ""), output = form.nextElementSibling;
  output.hidden = false;
  try {
    const response = await fetch(url), text = await response.text();
    const isJson = response.headers.get("content-type").includes("json");
    const shown = ["server-timing", "x-limit", "x-truncated", "retry-after"].filter(name => response.headers.has(name));
    output.textContent = [`GET ${url}`, `${response.status} ${response.statusText}`,
      ...shown.map(name => `${name}: ${response.headers.get(name)}`), "",
      isJson ? JSON.stringify(JSON.parse(text), null, 2) : text].join("\\n");
  } catch (error) { output.textContent = `GET ${url}\\n${error}`; }
});
"""


def render_docs_page(document: dict[str, Any]) -> str:
    """Render the /docs page, which has a form for each endpoint. All operations of the document must be GET.

    The page is self-contained. Swagger UI is not used, because it loads from a CDN and would stay blank in an offline
    lab.
    """
    info = document["info"]
    operations = "".join(_render_operation(path, item["get"]) for path, item in document["paths"].items())
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{escape(info["title"])}</title>'
        f"<style>{_STYLE}</style><h1>{escape(info['title'])}</h1><p>{escape(info['description'])}</p>"
        f'<p>For programs: <a href="openapi.json">openapi.json</a></p>{operations}<script>{_SCRIPT}</script></html>'
    )


def _render_operation(path: str, operation: dict[str, Any]) -> str:
    fields = "".join(_render_field(parameter) for parameter in operation.get("parameters", ()))
    responses = "".join(
        f"<tr><td>{status}</td><td>{escape(response['description'])}</td></tr>"
        for status, response in sorted(operation["responses"].items())
    )
    return (
        f"<section><h2><b>GET</b> {escape(path)}</h2><p>{escape(operation['description'])}</p>"
        f'<form data-path="{escape(path)}">{fields}<button>Send</button></form><pre hidden></pre>'
        f"<table>{responses}</table></section>"
    )


def _render_field(parameter: dict[str, Any]) -> str:
    schema = parameter["schema"]
    name, default = escape(parameter["name"]), escape(str(schema.get("default", "")))
    kind = schema.get("format", schema["type"])
    bounds = [f"{word} {schema[key]}" for key, word in (("minimum", "from"), ("maximum", "to")) if key in schema]
    return (
        f"<label>{name} <small>{escape(' '.join([kind, *bounds]))}</small>"
        f'<input name="{name}" value="{default}" data-in="{parameter["in"]}"'
        f"{' required' if parameter.get('required') else ''}></label>"
    )
