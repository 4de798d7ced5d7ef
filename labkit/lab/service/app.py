"""The HTTP interface: two reads under the paths of the course's specification and of the original system.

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

from labkit.lab import queries
from labkit.lab.service import docs, openapi
from labkit.lab.service.metrics import Metrics
from labkit.lab.service.nodes import NodePools
from labkit.lab.service.pool import Away
from labkit.lab.service.timing import KEY, TimedEndpoint

logger = logging.getLogger("labkit.service")

GET_USER = queries.GET_USER
SEARCH_USERS = f"{queries.SEARCH_USERS} LIMIT $3"
STATEMENTS = (GET_USER, SEARCH_USERS)

RETRY_AFTER_S = 1

_identifier = TypeAdapter(dict[str, UUID]).validate_python


def make_app(nodes: NodePools, metrics: Metrics) -> Router:
    """The application over nodes that are open."""
    document = openapi.document()
    page = docs.page(document)

    async def get_user(request: Request) -> Response:
        rows = await nodes.read(GET_USER, _identifier(request.path_params)["id"], timing=request.scope[KEY])
        if not rows:
            return _problem(404, f"there is no user {request.path_params['id']}")
        return Response(to_json(_plain(rows[0])), media_type="application/json")

    async def search_users(request: Request) -> Response:
        asked = openapi.Search.model_validate(dict(request.query_params))
        patterns = queries.starting_with(asked.first_name), queries.starting_with(asked.last_name)
        rows = await nodes.read(SEARCH_USERS, *patterns, asked.limit + 1, timing=request.scope[KEY])
        said = {"X-Limit": str(asked.limit), "X-Truncated": "true" if len(rows) > asked.limit else "false"}
        found = to_json([_plain(row) for row in rows[: asked.limit]])
        return Response(found, media_type="application/json", headers=said)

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

    paths = {
        "/user/get/{id}": get_user,
        "/user/search": search_users,
        "/v1/user/search": search_users,  # before the next, which would take `search` for an id
        "/v1/user/{id}": get_user,
        "/health": health,
        "/ready": ready,
        "/metrics": read_metrics,
        "/openapi.json": read_document,
        "/docs": read_docs,
    }

    def endpoint(path: str, answer: Callable[[Request], Awaitable[Response]]) -> TimedEndpoint:
        return TimedEndpoint(path, answer, _explanation, metrics.requests)

    # Paths that lead nowhere are one route in the metrics: a stranger must not be able to make series.
    return Router(
        [Route(path, endpoint(path, answer)) for path, answer in paths.items()],
        redirect_slashes=False,  # a redirect would send a client to whatever host the request names
        default=endpoint("none", _nowhere),
    )


async def _nowhere(request: Request) -> Response:
    del request
    raise HTTPException(404)


def _plain(row: Any) -> dict[str, Any]:
    """A row as it is, for the database has typed it; but asyncpg's UUIDs, which pydantic takes long to recognize."""
    return {**row, "id": str(row["id"])}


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
