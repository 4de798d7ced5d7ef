"""What the playground answers over HTTP: its page, the frames as server-sent events, clicks, and lessons."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import re
import time
from collections.abc import AsyncIterator
from pathlib import Path

from markupsafe import Markup
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route

from labkit.analysis import animation
from labkit.course import outline
from labkit.course.playground.ui.lesson_pages import LessonPages
from labkit.course.playground.ui.show import LOOK_S, Feed, Show

_MOST_CLICK_BYTES = 1024
_SILENT_S = 1.0
_PAGE = Markup("""<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<link rel="icon" href="data:,">
<title>{title}</title>
<style>body {{ margin: 0; font: 1.2rem system-ui, sans-serif }} p {{ margin: 2rem }}</style>
</head>
<body>{body}</body>
</html>
""")


def make_app(show: Show, lessons: LessonPages) -> Starlette:
    """For those whom the door has let in."""

    async def front(_: Request) -> Response:
        return page()

    async def events(request: Request) -> Response:
        had = request.headers.get("last-event-id", "")
        feed = Feed(show, int(had) if re.fullmatch(r"[0-9]{1,12}", had) else 0)
        return StreamingResponse(_events(show, feed), media_type="text/event-stream")

    async def act(request: Request) -> Response:
        click = await _click(request)
        if click is None:
            return PlainTextResponse('A click is {"verb": …, "argument": …}.', 400, {"connection": "close"})
        # A refusal is an ordinary answer: a browser would report any other status as an error of the page.
        return PlainTextResponse(show.act(click.get("verb"), click.get("argument")))

    async def lesson(request: Request) -> Response:
        notebook = request.path_params["notebook"]
        if notebook not in outline.LESSONS:
            return PlainTextResponse("There is no such lesson.", 404)
        if drawn := lessons.page(notebook):
            return HTMLResponse(drawn)
        return _about_lesson(notebook, is_drawing=drawn is None)

    routes = [Route("/", front), Route("/events", events), Route("/lessons/{notebook}", lesson)]
    return Starlette(routes=[*routes, Route("/act", act, methods=["POST"])])


def page() -> HTMLResponse:
    """All in one piece. Its policy lets the browser run our script alone, and call nobody else."""
    script = animation.script() + Path(__file__).with_name("page.js").read_text(encoding="utf-8")
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    body = Markup("<main></main><noscript><p>The playground needs JavaScript.</p></noscript><script>{}</script>")
    return _html("labkit playground", body.format(Markup(script)), f"script-src 'sha256-{digest}'; connect-src 'self'")


def _about_lesson(notebook: str, *, is_drawing: bool) -> HTMLResponse:
    body = Markup("<p><b>{}</b></p>{}<p>To do this lesson, run <code>labkit lab</code> and open {}.</p>")
    drawing = Markup("<p>Drawing it from a recorded run, which takes some seconds …</p>") if is_drawing else ""
    answer = _html(outline.question(notebook), body.format(outline.question(notebook), drawing, notebook))
    if is_drawing:
        answer.headers["refresh"] = "1"
    return answer


def _html(title: str, body: Markup, allowed: str = "") -> HTMLResponse:
    policy = "default-src 'none'; img-src data:; style-src 'unsafe-inline'; form-action 'none'; base-uri 'none'"
    headers = {"content-security-policy": "; ".join(filter(None, [policy, allowed]))}
    return HTMLResponse(_PAGE.format(title=title, body=body), headers=headers)


async def _events(show: Show, feed: Feed) -> AsyncIterator[str]:
    yield "retry: 500\n\n"
    said = time.monotonic()
    while not show.ended:
        show.audience.seen()
        if frames := feed.take():
            yield f"id: {feed.since}\ndata: {frames}\n\n"
            said = time.monotonic()
        elif time.monotonic() - said > _SILENT_S:
            yield ":\n\n"  # only a write shows that nobody reads
            said = time.monotonic()
        await asyncio.sleep(LOOK_S)
    yield f"event: ended\ndata: {json.dumps(show.ended)}\n\n"


async def _click(request: Request) -> dict[str, object] | None:
    body = b""
    try:
        async for piece in request.stream():
            body += piece
            if len(body) > _MOST_CLICK_BYTES:
                return None
        click = json.loads(body)
    except (ClientDisconnect, ValueError, RecursionError):
        return None
    return click if isinstance(click, dict) else None
