"""The backend of a small social network: login, registration, and two ways to read users."""

import contextlib
import hashlib
import hmac
import itertools
import os

import asyncpg
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse
from starlette.routing import Route

SELECT_USERS = "SELECT id::text, first_name, second_name FROM users"


def create_pool(hosts, **options):
    password = os.environ["DB_PASSWORD"]
    return asyncpg.create_pool(
        host=hosts, user="postgres", password=password, database="social", min_size=0, timeout=10, **options
    )


@contextlib.asynccontextmanager
async def lifespan(_app):
    # A new connection tries each host until it finds the primary, so writes resume after a failover.
    primary = await create_pool(os.environ["DB_HOSTS"].split(","), target_session_attrs="primary", max_size=10)
    replicas = [await create_pool(host, max_size=5) for host in os.environ["DB_REPLICAS"].split(",")]
    readers = {"primary": [primary], "replicas": replicas}[os.environ["READ_FROM"]]
    yield {"primary": primary, "readers": itertools.cycle(readers)}


def hash_password(password):
    return hashlib.sha256(password.encode()).digest()


def create_token(user_id):
    """Sign the user's id. The token needs no storage, so it stays valid when the backend restarts."""
    return f"{user_id}.{hmac.new(os.environ['TOKEN_KEY'].encode(), user_id.encode(), 'sha256').hexdigest()}"


def require_token(request):
    token = request.headers.get("authorization", "").removeprefix("Bearer ")
    if not hmac.compare_digest(token.encode(), create_token(token.partition(".")[0]).encode()):
        raise HTTPException(401, "log in first")


async def login(request):
    body = await request.json()
    query = "SELECT id::text FROM users WHERE id = $1 AND password_hash = $2"
    user_id = await request.state.primary.fetchval(query, body["id"], hash_password(body["password"]))
    if user_id is None:
        raise HTTPException(401, "wrong id or password")
    return JSONResponse({"token": create_token(user_id)})


async def register(request):
    body = await request.json()
    query = "INSERT INTO users (first_name, second_name, password_hash) VALUES ($1, $2, $3) RETURNING id::text"
    values = body["first_name"], body["second_name"], hash_password(body["password"])
    return JSONResponse({"user_id": await request.state.primary.fetchval(query, *values)})


async def get_user(request):
    require_token(request)
    user = await next(request.state.readers).fetchrow(f"{SELECT_USERS} WHERE id = $1", request.path_params["id"])
    if user is None:
        raise HTTPException(404, "no such user")
    return JSONResponse(dict(user))


async def search(request):
    require_token(request)
    query = f"{SELECT_USERS} WHERE first_name ^@ $1 AND second_name ^@ $2 ORDER BY first_name, second_name LIMIT 20"
    prefixes = request.query_params["first_name"], request.query_params["last_name"]
    return JSONResponse([dict(user) for user in await next(request.state.readers).fetch(query, *prefixes)])


def respond_with(status):
    async def handle(_request, error):
        return JSONResponse({"error": f"{type(error).__name__}: {error}"}, status)

    return handle


BAD_REQUEST = (KeyError, ValueError, asyncpg.DataError)
DATABASE_DOWN = (OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError)

app = Starlette(
    routes=[
        Route("/login", login, methods=["POST"]),
        Route("/user/register", register, methods=["POST"]),
        Route("/user/get/{id}", get_user),
        Route("/user/search", search),
    ],
    exception_handlers=dict.fromkeys(BAD_REQUEST, respond_with(400)) | dict.fromkeys(DATABASE_DOWN, respond_with(503)),
    lifespan=lifespan,
)
