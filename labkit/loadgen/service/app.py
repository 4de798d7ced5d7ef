"""The HTTP interface: the read workloads that have an endpoint, and what tells how the service is.

Written with Starlette, which costs a request half of what FastAPI does (docs/service.md).
"""

from __future__ import annotations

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

from labkit.loadgen.service import docs, openapi
from labkit.loadgen.service.metrics import Metrics
from labkit.loadgen.service.nodes import NodePools
from labkit.loadgen.service.pool import Away
from labkit.loadgen.service.timing import KEY, TimedEndpoint
from labkit.loadgen.workloads import READS, SERVED
from labkit.loadgen.workloads.base import Endpoint

logger = logging.getLogger("labkit.service")

RETRY_AFTER_S = 1

_Answer = Callable[[Request], Awaitable[Response]]


def statements() -> list[str]:
    """What every connection prepares."""
    return [_statement(name) for name in SERVED]


def make_app(nodes: NodePools, metrics: Metrics) -> Router:
    """The application over nodes that are open."""
    document = openapi.document()
    page = docs.page(document)

    async def health(request: Request) -> Response:
        del request
        return JSONResponse({"status": "alive"})

    async def ready(request: Request) -> Response:
        del request
        states = {pool.name: pool.away or pool.behind or "ready" for pool in nodes.pools}
        if all(pool.away for pool in nodes.pools):
            reasons = "; ".join(f"{name}: {why}" for name, why in states.items())
            return _unavailable(f"no node answers: {reasons or 'none exists yet'}")
        return JSONResponse({"nodes": states})

    async def read_metrics(request: Request) -> Response:
        try:
            encoder, content_type = choose_encoder(request.headers.get("accept", ""))
        except (TypeError, ValueError):  # it compares versions, of whatever they are made
            encoder, content_type = choose_encoder("")
        return Response(encoder(metrics.registry), headers={"Content-Type": content_type})

    async def read_document(request: Request) -> Response:
        del request
        return JSONResponse(document)

    async def read_docs(request: Request) -> Response:
        del request
        return HTMLResponse(page)

    reads = {name: _reading(nodes, _statement(name), each) for name, each in SERVED.items()}
    # Sorted, /v1/user/search comes before /v1/user/{id}, which would take `search` for an id.
    paths = dict(sorted((path, reads[name]) for name, each in SERVED.items() for path in each.paths)) | {
        "/health": health,
        "/ready": ready,
        "/metrics": read_metrics,
        "/openapi.json": read_document,
        "/docs": read_docs,
    }

    def endpoint(path: str, answer: _Answer) -> TimedEndpoint:
        return TimedEndpoint(path, answer, _explanation, metrics.requests)

    # Paths that lead nowhere are one route in the metrics: a stranger must not be able to make series.
    return Router(
        [Route(path, endpoint(path, answer)) for path, answer in paths.items()],
        redirect_slashes=False,  # a redirect would send a client to whatever host the request names
        default=endpoint("none", _nowhere),
    )


def _statement(name: str) -> str:
    """The statement of a workload; of a list, its last argument says how many rows are wanted."""
    read = READS[name]
    if SERVED[name].one:
        return read.statement
    return f"SELECT * FROM ({read.statement}) AS found LIMIT ${len(read.types) + 1}"


def _reading(nodes: NodePools, statement: str, endpoint: Endpoint) -> _Answer:
    """What answers the requests of a workload."""
    checked = TypeAdapter(openapi.request_model(endpoint)).validate_python
    has_query = any(f"{{{name}}}" not in path for name in endpoint.parameters for path in endpoint.paths)

    async def one(request: Request) -> Response:
        given = {**request.query_params, **request.path_params} if has_query else request.path_params
        values = vars(checked(given)).values()
        rows = await nodes.read(statement, *endpoint.arguments(*values), timing=request.scope[KEY])
        if not rows:
            named = " ".join(given[name] for name in endpoint.parameters)
            return _problem(404, f"there is no {endpoint.row.__name__.lower()} {named}")
        return Response(to_json(_plain(rows[0])), media_type="application/json")

    async def several(request: Request) -> Response:
        *values, limit = vars(checked({**request.query_params, **request.path_params})).values()
        rows = await nodes.read(statement, *endpoint.arguments(*values), limit + 1, timing=request.scope[KEY])
        said = {"X-Limit": str(limit), "X-Truncated": "true" if len(rows) > limit else "false"}
        return Response(to_json([_plain(row) for row in rows[:limit]]), media_type="application/json", headers=said)

    return one if endpoint.one else several


async def _nowhere(request: Request) -> Response:
    del request
    raise HTTPException(404)


def _plain(row: Any) -> dict[str, Any]:
    """A row as it is, for the database has typed it; but asyncpg's UUIDs, which pydantic takes long to recognize."""
    return {**row, "id": str(found)} if isinstance(found := row.get("id"), UUID) else dict(row)


def _explanation(request: Request, error: Exception) -> Response:
    """The answer to a request that led to an error."""
    match error:
        case ValidationError():
            return _problem(400, "; ".join(f"{problem['loc'][-1]}: {problem['msg']}" for problem in error.errors()))
        case HTTPException():
            return _problem(error.status_code, error.detail, error.headers)
        case Away():
            return _unavailable(str(error))
        case asyncpg.PostgresError():
            logger.error("%s: %s", request.url.path, error)
            return _unavailable("the database refused the query")
    logger.error("%s", request.url.path, exc_info=error)
    return _problem(500, "internal error")


def _problem(status: int, message: str, headers: Mapping[str, str] | None = None) -> Response:
    return JSONResponse({"message": message}, status, headers)


def _unavailable(message: str) -> Response:
    return _problem(503, message, {"Retry-After": str(RETRY_AFTER_S)})
