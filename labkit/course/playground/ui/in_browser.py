"""A playground with a page of its own, served on loopback until nobody watches or this process is told to end."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
import threading
import webbrowser
from collections.abc import Callable, Iterator

import uvicorn
import uvloop
from starlette.types import ASGIApp

from labkit._internal.remedies import advice
from labkit.clusters.system.local_ports import HOST
from labkit.course.playground.ui.connections import Impatient
from labkit.course.playground.ui.door import Entrance
from labkit.course.playground.ui.lesson_pages import LessonPages
from labkit.course.playground.ui.plan import PlaygroundPlan
from labkit.course.playground.ui.show import LOOK_S, Show, ended_by_signals
from labkit.course.playground.ui.web import make_app
from labkit.errors import BadInput
from labkit.ha import managers


def serve(plan: PlaygroundPlan, *, browser: bool, say: Callable[[str], object]) -> None:
    """Returns when it has ended, also by Ctrl-C; call it within `interrupts.sigterm()`. Raises LabkitError."""
    if plan.manager:
        managers.manager(plan.manager).check()
    show, lessons = Show(plan), LessonPages()

    def ending() -> None:
        with contextlib.suppress(OSError):  # the terminal may be gone
            say(f"{show.ended} Deleting its servers." if show.stage else "The playground has not started.")

    with ended_by_signals(), contextlib.suppress(KeyboardInterrupt), _listening(plan.port or 0) as listener:
        door = Entrance(listener.getsockname()[1])
        with contextlib.closing(lessons), _served(door.before(make_app(show, lessons)), listener):
            say(f"The playground is at {door.address}")
            say("Ctrl-C ends it. So does closing its page, after a minute.")
            if browser and _has_screen():
                # Some browsers return only when they are closed.
                threading.Thread(target=webbrowser.open, args=(door.ticket(),), daemon=True).start()
            show.play(ending)


def _has_screen() -> bool:
    """Without one Python would start a browser for the terminal, which runs no JavaScript."""
    return sys.platform == "darwin" or any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")))


def _listening(port: int) -> socket.socket:
    try:
        return socket.create_server((HOST, port))
    except OSError as error:
        helps = advice("name another, or none: then a free one is taken")
        raise BadInput(f"port: {port} cannot be used ({os.strerror(error.errno or 0)})", remedy=helps) from error


@contextlib.contextmanager
def _served(app: ASGIApp, listener: socket.socket) -> Iterator[None]:
    """In a thread: the main one gets the signals, and is the one that has to stop starting servers then."""
    config = uvicorn.Config(
        app,
        http=Impatient,
        ws="none",
        lifespan="off",
        access_log=False,  # every line would hold the token
        log_config=None,
        log_level="error",  # to uvicorn every bad request is a warning
        proxy_headers=False,
        server_header=False,
    )
    server, over = uvicorn.Server(config), threading.Event()

    async def until_over() -> None:
        serving = asyncio.create_task(server.serve([listener.dup()]))  # it closes what it is given
        while not over.is_set() and not serving.done():
            await asyncio.sleep(0.1)
        await asyncio.sleep(2 * LOOK_S)  # pages are told that it has ended
        server.should_exit = True
        while not serving.done():
            for connection in list(server.server_state.connections):
                connection.transport.abort()  # uvicorn would wait for one that does not read
            await asyncio.wait([serving], timeout=0.05)
        serving.result()

    thread = threading.Thread(target=lambda: uvloop.run(until_over()), name="labkit-page", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
