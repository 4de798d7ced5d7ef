"""The entry point of the service process: `python -m labkit.loadgen.service [FILE]`.

FILE holds a ServiceSpec as JSON. With FILE, the service starts even if nodes are down, and uses those that respond.

Without FILE, the spec is the first line of standard input. End of input means that the parent process has exited, so
the service finishes the requests in flight and stops, as on SIGTERM.

In both cases, the service prints one line of JSON to standard output: `{"url": …}` or `{"error": …}`.
"""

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
from typing import TextIO

import uvicorn
import uvloop

from labkit._internal import open_files
from labkit._internal.remedies import make_text_remedy
from labkit.errors import BadInput, LabkitError
from labkit.loadgen.service.app import list_prepared_statements, make_app
from labkit.loadgen.service.client_limits import make_http_protocol_with_limits
from labkit.loadgen.service.metrics import ServiceMetrics
from labkit.loadgen.service.node_pools import NodePools
from labkit.loadgen.service.spec import ServiceSpec

DRAIN_S = 5
"""The time that requests in flight get to finish after SIGTERM."""


class _AnnouncingServer(uvicorn.Server):
    """A uvicorn server that prints its URL once it accepts requests."""

    def __init__(self, config: uvicorn.Config, status_out: TextIO, url: str) -> None:
        super().__init__(config)
        self._status_out, self._url = status_out, url

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        _print_status(self._status_out, {"url": self._url})


def main() -> int:
    """Serve until SIGTERM, Ctrl-C or the parent's exit, and return the exit code."""
    open_files.raise_open_file_limit()
    status_out = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)  # send all other output to stderr, so that stdout carries only the status line
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s", level=logging.INFO)
    # Log only errors: uvicorn warns about every bad request, and asyncpg about every failed connection attempt.
    for name in ("uvicorn", "asyncpg"):
        logging.getLogger(name).setLevel(logging.ERROR)
    # After a graceful shutdown, uvicorn raises the signal again. No-op handlers keep that from killing the process.
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, lambda *_: None)
    try:
        spec = _load_spec(sys.argv[1]) if len(sys.argv) > 1 else ServiceSpec.from_json(sys.stdin.readline())
        with _create_listening_socket(spec) as listener, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(_serve_requests(spec, listener, status_out, with_parent=len(sys.argv) == 1))
    except LabkitError as error:
        _print_status(status_out, {"error": error.as_dict()})
        if len(sys.argv) > 1:  # Without a FILE argument, the parent process reports the error.
            logging.getLogger("labkit.service").error("%s", error)
        return error.exit_code
    return 0


async def _serve_requests(spec: ServiceSpec, listener: socket.socket, status_out: TextIO, *, with_parent: bool) -> None:
    metrics = ServiceMetrics()
    nodes = NodePools(spec, list_prepared_statements(), metrics)
    if with_parent:
        await nodes.open()
    else:
        nodes.open_in_background()
    try:
        host, port = listener.getsockname()[:2]
        config = uvicorn.Config(
            make_app(nodes, metrics),
            http=make_http_protocol_with_limits(spec),
            ws="none",
            lifespan="off",
            access_log=False,
            log_config=None,
            proxy_headers=False,
            server_header=False,
            timeout_keep_alive=75,
            timeout_graceful_shutdown=DRAIN_S,
        )
        # Run the garbage collector rarely, as requests create no reference cycles. At its default frequency and with
        # 1,000 requests in flight, the collector used 6 % of the service's CPU.
        gc.freeze()
        gc.set_threshold(200_000, 20, 100)
        server = _AnnouncingServer(config, status_out, f"http://{f'[{host}]' if ':' in host else host}:{port}")
        if with_parent:
            threading.Thread(target=_stop_with_parent, args=(server,), name="labkit-parent", daemon=True).start()
        await server.serve([listener])
    finally:
        await nodes.close()


def _load_spec(path: str) -> ServiceSpec:
    """Read a ServiceSpec from a JSON file. Raises BadInput."""
    try:
        return ServiceSpec.from_json(Path(path).read_text(encoding="utf-8"))
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise BadInput(f"{path} is not a valid service specification: {error}") from error


def _create_listening_socket(spec: ServiceSpec) -> socket.socket:
    """Listen on the spec's host and port. Raises BadInput if either cannot be used."""
    try:
        family = socket.getaddrinfo(spec.host, spec.port, type=socket.SOCK_STREAM)[0][0]
        return socket.create_server((spec.host, spec.port), family=family, backlog=2048)
    except (OSError, UnicodeError) as error:
        if not isinstance(error, OSError) or isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL:
            remedy = make_text_remedy("use 127.0.0.1 for local clients only, or 0.0.0.0 for all interfaces")
            raise BadInput(f"host: {spec.host!r} is not an address of this machine", remedy=remedy) from error
        remedy = make_text_remedy("specify another port; 0 picks a free one")
        raise BadInput(f"port {spec.port} of {spec.host} cannot be used: {error.strerror}", remedy=remedy) from error


def _stop_with_parent(server: uvicorn.Server) -> None:
    while os.read(0, 4096):
        continue
    server.should_exit = True


def _print_status(status_out: TextIO, status: dict[str, object]) -> None:
    print(json.dumps(status), file=status_out, flush=True)


if __name__ == "__main__":
    sys.exit(main())
