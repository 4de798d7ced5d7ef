"""The service's HTTP routes: an endpoint for each read workload, plus health, readiness, metrics and API docs.

It uses Starlette, whose overhead per request is half that of FastAPI (docs/service.md).
"""

import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any
from uuid import UUID

import asyncpg
from prometheus_client.exposition import choose_encoder
from pydantic import TypeAdapter, ValidationError
from pydantic_core import to_json
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.routing import Route, Router

from labkit.loadgen.service import openapi
from labkit.loadgen.service.metrics import ServiceMetrics
from labkit.loadgen.service.node_pools import NodePools
from labkit.loadgen.service.pool import NodeUnavailable
from labkit.loadgen.service.timing import TIMING_SCOPE_KEY, TimedEndpoint
from labkit.loadgen.workloads import READ_WORKLOADS, SERVICE_ENDPOINTS
from labkit.loadgen.workloads.base import HttpEndpoint

logger = logging.getLogger("labkit.service")

RETRY_AFTER_S = 1

_Handler = Callable[[Request], Awaitable[Response]]


def list_prepared_statements() -> list[str]:
    """Return the statements that every connection prepares."""
    return [_build_workload_sql(name) for name in SERVICE_ENDPOINTS]


def make_app(nodes: NodePools, metrics: ServiceMetrics) -> Router:
    """Build the ASGI application on top of open node pools."""
    document = openapi.build_openapi_document()
    page = openapi.render_docs_page(document)

    async def handle_health_check(_request: Request) -> Response:
        return JSONResponse({"status": "alive"})

    async def handle_readiness_check(_request: Request) -> Response:
        states = {pool.name: pool.down_reason or pool.lag_reason or "ready" for pool in nodes.pools}
        if all(pool.down_reason for pool in nodes.pools):
            reasons = "; ".join(f"{name}: {reason}" for name, reason in states.items())
            return _build_unavailable_response(f"no node responds: {reasons or 'no host name resolves yet'}")
        return JSONResponse({"nodes": states})

    async def serve_metrics(request: Request) -> Response:
        try:
            encoder, content_type = choose_encoder(request.headers.get("accept", ""))
        except TypeError, ValueError:  # choose_encoder fails on malformed version numbers in the Accept header
            encoder, content_type = choose_encoder("")
        return Response(encoder(metrics.registry), headers={"Content-Type": content_type})

    async def serve_openapi_document(_request: Request) -> Response:
        return JSONResponse(document)

    async def serve_docs_page(_request: Request) -> Response:
        return HTMLResponse(page)

    read_handlers = {
        name: _make_read_handler(nodes, _build_workload_sql(name), endpoint)
        for name, endpoint in SERVICE_ENDPOINTS.items()
    }
    # Sorting puts /v1/user/search before /v1/user/{id}, which would otherwise match `search` as an id.
    paths = dict(
        sorted((path, read_handlers[name]) for name, endpoint in SERVICE_ENDPOINTS.items() for path in endpoint.paths)
    ) | {
        "/health": handle_health_check,
        "/ready": handle_readiness_check,
        "/metrics": serve_metrics,
        "/openapi.json": serve_openapi_document,
        "/docs": serve_docs_page,
    }

    def make_timed_endpoint(path: str, handler: _Handler) -> TimedEndpoint:
        return TimedEndpoint(path, handler, _build_error_response, metrics.requests)

    # All unknown paths share one route label in the metrics, so that clients cannot create new time series.
    return Router(
        [Route(path, make_timed_endpoint(path, handler)) for path, handler in paths.items()],
        redirect_slashes=False,  # A redirect would trust the request's Host header.
        default=make_timed_endpoint("none", _raise_not_found),
    )


def _build_workload_sql(name: str) -> str:
    """Return a workload's SQL. For endpoints that return a list, append a LIMIT parameter."""
    workload = READ_WORKLOADS[name]
    if SERVICE_ENDPOINTS[name].single_row:
        return workload.statement
    return f"SELECT * FROM ({workload.statement}) AS found LIMIT ${len(workload.types) + 1}"


def _make_read_handler(nodes: NodePools, statement: str, endpoint: HttpEndpoint) -> _Handler:
    validate = TypeAdapter(openapi.build_request_model(endpoint)).validate_python
    has_query = any(f"{{{name}}}" not in path for name in endpoint.parameters for path in endpoint.paths)

    async def serve_single_row(request: Request) -> Response:
        params = {**request.query_params, **request.path_params} if has_query else request.path_params
        values = vars(validate(params)).values()
        rows = await nodes.fetch_rows(statement, *endpoint.arguments(*values), timing=request.scope[TIMING_SCOPE_KEY])
        if not rows:
            key = " ".join(params[name] for name in endpoint.parameters)
            return _build_json_error(404, f"there is no {endpoint.row.__name__.lower()} {key}")
        return Response(to_json(_row_to_dict(rows[0])), media_type="application/json")

    async def serve_row_list(request: Request) -> Response:
        *values, limit = vars(validate({**request.query_params, **request.path_params})).values()
        rows = await nodes.fetch_rows(
            statement, *endpoint.arguments(*values), limit + 1, timing=request.scope[TIMING_SCOPE_KEY]
        )
        headers = {"X-Limit": str(limit), "X-Truncated": "true" if len(rows) > limit else "false"}
        return Response(
            to_json([_row_to_dict(row) for row in rows[:limit]]), media_type="application/json", headers=headers
        )

    return serve_single_row if endpoint.single_row else serve_row_list


async def _raise_not_found(_request: Request) -> Response:
    raise HTTPException(404)


def _row_to_dict(row: Any) -> dict[str, Any]:
    """Convert a row to a dict without validating it. Stringify asyncpg's UUIDs, which pydantic serialises slowly."""
    return {**row, "id": str(row_id)} if isinstance(row_id := row.get("id"), UUID) else dict(row)


def _build_error_response(request: Request, error: Exception) -> Response:
    match error:
        case ValidationError():
            problems = [f"{problem['loc'][-1]}: {problem['msg']}" for problem in error.errors()]
            return _build_json_error(400, "; ".join(problems))
        case HTTPException():
            return _build_json_error(error.status_code, error.detail, error.headers)
        case NodeUnavailable():
            return _build_unavailable_response(str(error))
        case asyncpg.PostgresError():
            logger.error("%s: %s", request.url.path, error)
            return _build_unavailable_response("the database refused the query")
    logger.error("%s", request.url.path, exc_info=error)
    return _build_json_error(500, "internal error")


def _build_json_error(status: int, message: str, headers: Mapping[str, str] | None = None) -> Response:
    return JSONResponse({"message": message}, status, headers)


def _build_unavailable_response(message: str) -> Response:
    return _build_json_error(503, message, {"Retry-After": str(RETRY_AFTER_S)})
