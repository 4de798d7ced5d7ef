"""A service of users without a database, for load over HTTP: `python users_service.py USERS LOCALE SOCKET`.

The first part of the path selects the response: `/right`, `/closing` (closes the connection each time), `/chunked`,
`/other` (another user than the one asked for), `/changed` (the right id, a wrong name), `/busy` (503), `/absent` (404).
"""

import json
import socket
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import parse_qs
from uuid import UUID

import uvicorn

from labkit.loadgen import dataset

Send = Callable[[dict[str, Any]], Awaitable[None]]


class Service:
    def __init__(self, data: dataset.DatasetSpec) -> None:
        rows = [line.split("\t") for block in dataset.generate_copy_text(data) for line in block.decode().splitlines()]
        columns = ("id", "first_name", "second_name", "birthdate", "biography", "city")
        users = [dict(zip(columns, [str(UUID(row[0])), *row[1:6]], strict=True)) for row in rows]
        self.users = {user["id"]: user for user in users}
        self.other = next(iter(self.users.values())) | {"id": str(UUID(int=0))}

    def answer(self, how: str, path: str, query: bytes) -> tuple[int, Any]:
        if how in ("busy", "absent"):
            return {"busy": 503, "absent": 404}[how], {"detail": how}
        if path.startswith("user/get/"):
            user = self.users[path.removeprefix("user/get/")]
            return 200, {"other": self.other, "changed": user | {"first_name": "Another"}}.get(how, user)
        asked = parse_qs(query.decode(), strict_parsing=True)
        first, second = asked["first_name"][0], asked["last_name"][0]
        found = (u for u in self.users.values() if u["first_name"].startswith(first))
        return 200, [user for user in found if user["second_name"].startswith(second)]

    async def __call__(self, scope: dict[str, Any], _receive: object, send: Send) -> None:
        began = time.monotonic_ns()
        _, how, path = scope["path"].split("/", 2)
        status, content = self.answer(how, path, scope["query_string"])
        body = json.dumps(content, ensure_ascii=False).encode()
        headers = [(b"server-timing", b"pool;dur=0.001, query;dur=0.002, app;dur=1")]
        headers += [(b"x-monotonic-ns", b"%d %d" % (began, time.monotonic_ns()))]
        headers += [] if how == "chunked" else [(b"content-length", b"%d" % len(body))]
        headers += [(b"connection", b"close")] if how == "closing" else []
        await send({"type": "http.response.start", "status": status, "headers": headers})
        half = len(body) // 2
        await send({"type": "http.response.body", "body": body[:half], "more_body": True})
        await send({"type": "http.response.body", "body": body[half:]})


if __name__ == "__main__":
    service = Service(dataset.DatasetSpec(int(sys.argv[1]), sys.argv[2]))
    config = uvicorn.Config(service, lifespan="off", log_level="warning", access_log=False, timeout_keep_alive=1)
    uvicorn.Server(config).run(sockets=[socket.socket(fileno=int(sys.argv[3]))])
