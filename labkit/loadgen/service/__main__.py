"""The service's own process: `python -m labkit.loadgen.service [FILE]`.

FILE holds a ServiceSpec as JSON; that service starts whatever its nodes do, and serves from those that answer. Without
FILE the spec is the first line of standard input, and the end of that input is the end of whoever started the service,
however it ended: the service then stops as it does on SIGTERM, after the requests that it has. On standard output it
says one line of JSON, `{"url": …}` or `{"error": …}`.
"""

from __future__ import annotations

import asyncio
import errno
import gc
import json
import logging
import os
import signal
import socket
import sys
import threading
from pathlib import Path
from types import FrameType
from typing import TextIO

import uvicorn
import uvloop

from labkit._internal.remedies import advice
from labkit.errors import BadInput, LabkitError
from labkit.loadgen.service.app import make_app, statements
from labkit.loadgen.service.bounds import bounded
from labkit.loadgen.service.metrics import Metrics
from labkit.loadgen.service.nodes import NodePools
from labkit.loadgen.service.spec import ServiceSpec

DRAIN_S = 5
"""How long requests that are under way may take after SIGTERM."""


class _Server(uvicorn.Server):
    """Says when it serves."""

    def __init__(self, config: uvicorn.Config, say: TextIO, url: str) -> None:
        super().__init__(config)
        self._say, self._url = say, url

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        _tell(self._say, {"url": self._url})


def main() -> int:
    """Serve until SIGTERM, Ctrl-C or the parent's end. Returns the exit code."""
    say = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)  # whatever else is printed is no answer
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s", level=logging.INFO)
    # To uvicorn every bad request is a warning, to asyncpg's pools every attempt at a node that is away.
    for name in ("uvicorn", "asyncpg"):
        logging.getLogger(name).setLevel(logging.ERROR)
    # uvicorn raises the signal once more after it has stopped, for the handler of before.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _already_stopped)
    try:
        spec = _from_file(sys.argv[1]) if len(sys.argv) > 1 else ServiceSpec.from_json(sys.stdin.readline())
        with _listening(spec) as listener, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(_serve(spec, listener, say, with_parent=len(sys.argv) == 1))
    except LabkitError as error:
        _tell(say, {"error": error.as_dict()})
        if len(sys.argv) > 1:  # else the parent says it
            logging.getLogger("labkit.service").error("%s", error)
        return error.exit_code
    return 0


async def _serve(spec: ServiceSpec, listener: socket.socket, say: TextIO, *, with_parent: bool) -> None:
    metrics = Metrics()
    nodes = NodePools(spec, statements(), metrics)
    if with_parent:
        await nodes.open()
    else:
        nodes.open_as_they_come()
    try:
        host, port = listener.getsockname()[:2]
        config = uvicorn.Config(
            make_app(nodes, metrics),
            http=bounded(spec),
            ws="none",
            lifespan="off",
            access_log=False,
            log_config=None,
            proxy_headers=False,
            server_header=False,
            timeout_keep_alive=75,
            timeout_graceful_shutdown=DRAIN_S,
        )
        # Requests make no cycles. With a thousand under way, looking for some took 6 % of the service's CPU.
        gc.freeze()
        gc.set_threshold(200_000, 20, 100)
        server = _Server(config, say, f"http://{f'[{host}]' if ':' in host else host}:{port}")
        if with_parent:
            threading.Thread(target=_stop_with_parent, args=(server,), name="labkit-parent", daemon=True).start()
        await server.serve([listener])
    finally:
        await nodes.close()


def _from_file(path: str) -> ServiceSpec:
    """Raises BadInput."""
    try:
        return ServiceSpec.from_json(Path(path).read_text(encoding="utf-8"))
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise BadInput(f"{path} holds no description of a service: {error}") from error


def _listening(spec: ServiceSpec) -> socket.socket:
    """The socket that it will serve on. Raises BadInput."""
    try:
        family = socket.getaddrinfo(spec.host, spec.port, type=socket.SOCK_STREAM)[0][0]
        return socket.create_server((spec.host, spec.port), family=family, backlog=2048)
    except (OSError, UnicodeError) as error:
        if not isinstance(error, OSError) or isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL:
            helps = advice("127.0.0.1 is for this machine alone, 0.0.0.0 for everybody who reaches it")
            raise BadInput(f"host: {spec.host!r} is not an address of this machine", remedy=helps) from error
        helps = advice("name another port; 0 takes a free one")
        raise BadInput(f"port {spec.port} of {spec.host} cannot be used: {error.strerror}", remedy=helps) from error


def _stop_with_parent(server: uvicorn.Server) -> None:
    while os.read(0, 4096):
        continue
    server.should_exit = True


def _tell(say: TextIO, what: dict[str, object]) -> None:
    print(json.dumps(what), file=say, flush=True)


def _already_stopped(number: int, frame: FrameType | None) -> None:
    del number, frame


if __name__ == "__main__":
    sys.exit(main())
