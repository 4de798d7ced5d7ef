"""A minimal JSON-over-HTTP client for the local APIs of Patroni and etcd."""

from __future__ import annotations

import http.client
import json
import ssl
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Mapping
from typing import Any

_NO_PROXY = urllib.request.ProxyHandler({})  # ignore $http_proxy: a proxy cannot reach this machine's loopback
_OPENER = urllib.request.build_opener(_NO_PROXY)


class HttpStatusError(Exception):
    """An HTTP response with an error status. `body` is its text."""

    def __init__(self, status: int, body: str) -> None:
        super().__init__(f"{status}: {body}")
        self.status, self.body = status, body


class NoHttpResponse(Exception):
    """The server did not respond, or not within the timeout."""


def request_json(
    port: int,
    path: str,
    content: object = None,
    *,
    method: str = "",
    headers: Mapping[str, str] | None = None,
    timeout_s: float = 2.0,
    tls: ssl.SSLContext | None = None,
) -> Any:
    """Send a request to 127.0.0.1, and return the response as parsed JSON or else as text.

    Raises HttpStatusError, NoHttpResponse.
    """
    request = urllib.request.Request(
        f"{'https' if tls else 'http'}://127.0.0.1:{port}{path}",
        data=None if content is None else json.dumps(content).encode(),
        headers={"Content-Type": "application/json", **(headers or {})},
        method=method or ("GET" if content is None else "POST"),
    )
    opener = urllib.request.build_opener(_NO_PROXY, urllib.request.HTTPSHandler(context=tls)) if tls else _OPENER
    try:
        status, reason, text = _fetch_response(opener, request, timeout_s)
    except (OSError, http.client.HTTPException) as error:
        raise NoHttpResponse(str(error)) from error
    if status is not None:
        # If the body is an HTML error page, report the reason phrase instead: the page says no more than that.
        raise HttpStatusError(status, reason if text.lower().startswith(("<!doctype", "<html")) else text)
    try:
        return json.loads(text)
    except ValueError:
        return text.strip()


def _fetch_response(
    opener: urllib.request.OpenerDirector, request: urllib.request.Request, timeout_s: float
) -> tuple[int | None, str, str]:
    """Return the error status (None on success), its reason phrase, and the body.

    The body is read here, inside the caller's error handling, because the server may exit or hang while sending it.
    """
    try:
        with opener.open(request, timeout=timeout_s) as response:
            return None, "", response.read().decode("utf-8", "replace")
    except urllib.error.HTTPError as error:
        return error.code, error.reason, error.read().decode("utf-8", "replace").strip()


def build_basic_auth_header(user: str, password: str) -> dict[str, str]:
    return {"Authorization": f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}"}
