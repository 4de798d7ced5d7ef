"""The playground's HTTP routes: the page, frames as server-sent events, clicks and lesson pages."""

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
from labkit.course.playground.ui.lesson_pages import LessonPageCache
from labkit.course.playground.ui.session import POLL_INTERVAL_S, AnimationFrameFeed, PlaygroundSession

_MAX_CLICK_BYTES = 1024
_KEEPALIVE_S = 1.0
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


def build_playground_app(session: PlaygroundSession, lessons: LessonPageCache) -> Starlette:
    """Build the Starlette application. It checks no token, so wrap it with `TokenAuth.wrap_app`."""

    async def serve_index_page(_: Request) -> Response:
        return render_page()

    async def serve_frame_events(request: Request) -> Response:
        last_id = request.headers.get("last-event-id", "")
        feed = AnimationFrameFeed(session, int(last_id) if re.fullmatch(r"[0-9]{1,12}", last_id) else 0)
        return StreamingResponse(_stream_events(session, feed), media_type="text/event-stream")

    async def handle_click(request: Request) -> Response:
        click = await _read_click(request)
        if click is None:
            return PlainTextResponse('A click must be JSON: {"verb": …, "argument": …}.', 400, {"connection": "close"})
        # Use status 200 even if the action is refused, because a browser would log an error status as a page error.
        return PlainTextResponse(session.submit_action(click.get("verb"), click.get("argument")))

    async def serve_lesson_page(request: Request) -> Response:
        notebook = request.path_params["notebook"]
        if notebook not in outline.LESSONS:
            return PlainTextResponse("There is no such lesson.", 404)
        if rendered := lessons.render_page(notebook):
            return HTMLResponse(rendered)
        return _render_lesson_placeholder(notebook, is_rendering=rendered is None)

    routes = [
        Route("/", serve_index_page),
        Route("/events", serve_frame_events),
        Route("/lessons/{notebook}", serve_lesson_page),
    ]
    return Starlette(routes=[*routes, Route("/act", handle_click, methods=["POST"])])


def render_page() -> HTMLResponse:
    """Return the playground's page. Its Content-Security-Policy allows only its script and same-origin requests."""
    script = animation.build_animation_script() + Path(__file__).with_name("page.js").read_text(encoding="utf-8")
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    body = Markup("<main></main><noscript><p>The playground needs JavaScript.</p></noscript><script>{}</script>")
    policy = f"script-src 'sha256-{digest}'; connect-src 'self'"
    return _build_html_response("labkit playground", body.format(Markup(script)), policy)


def _render_lesson_placeholder(notebook: str, *, is_rendering: bool) -> HTMLResponse:
    body = Markup("<p><b>{}</b></p>{}<p>To do this lesson, run <code>labkit lab</code> and open {}.</p>")
    notice = Markup("<p>Rendering a recorded run, which takes a few seconds …</p>") if is_rendering else ""
    question = outline.read_lesson_title(notebook)
    response = _build_html_response(question, body.format(question, notice, notebook))
    if is_rendering:
        response.headers["refresh"] = "1"
    return response


def _build_html_response(title: str, body: Markup, extra_policy: str = "") -> HTMLResponse:
    policy = "default-src 'none'; img-src data:; style-src 'unsafe-inline'; form-action 'none'; base-uri 'none'"
    headers = {"content-security-policy": "; ".join(filter(None, [policy, extra_policy]))}
    return HTMLResponse(_PAGE.format(title=title, body=body), headers=headers)


async def _stream_events(session: PlaygroundSession, feed: AnimationFrameFeed) -> AsyncIterator[str]:
    yield "retry: 500\n\n"
    sent_at = time.monotonic()
    while not session.ended:
        session.idle_timer.reset()
        if frames := feed.take_new_frames_json():
            yield f"id: {feed.since}\ndata: {frames}\n\n"
            sent_at = time.monotonic()
        elif time.monotonic() - sent_at > _KEEPALIVE_S:
            # Send a keepalive comment, because only a write detects a closed connection.
            yield ":\n\n"
            sent_at = time.monotonic()
        await asyncio.sleep(POLL_INTERVAL_S)
    yield f"event: ended\ndata: {json.dumps(session.ended)}\n\n"


async def _read_click(request: Request) -> dict[str, object] | None:
    """Parse a click's JSON body. Return None if it is too large, incomplete or not an object."""
    body = b""
    try:
        async for chunk in request.stream():
            body += chunk
            if len(body) > _MAX_CLICK_BYTES:
                return None
        click = json.loads(body)
    except ClientDisconnect, ValueError, RecursionError:
        return None
    return click if isinstance(click, dict) else None
