"""Small questions to programs on this machine that answer in JSON: Patroni's REST API and etcd's."""

from __future__ import annotations

import http.client
import json
import ssl
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Mapping
from typing import Any

_DIRECT = urllib.request.ProxyHandler({})  # a proxy does not know this machine's loopback
_OPENER = urllib.request.build_opener(_DIRECT)


class HttpRefusal(Exception):
    """An answer that is no success; `words` is its text."""

    def __init__(self, status: int, words: str) -> None:
        super().__init__(f"{status}: {words}")
        self.status, self.words = status, words


class Silent(Exception):
    """No answer, or none in time."""


def ask(
    port: int,
    path: str,
    content: object = None,
    *,
    method: str = "",
    headers: Mapping[str, str] | None = None,
    timeout_s: float = 2.0,
    tls: ssl.SSLContext | None = None,
) -> Any:
    """What a program on 127.0.0.1 answers: parsed if it is JSON, else text. Raises HttpRefusal, Silent."""
    request = urllib.request.Request(
        f"{'https' if tls else 'http'}://127.0.0.1:{port}{path}",
        data=None if content is None else json.dumps(content).encode(),
        headers={"Content-Type": "application/json", **(headers or {})},
        method=method or ("GET" if content is None else "POST"),
    )
    opener = urllib.request.build_opener(_DIRECT, urllib.request.HTTPSHandler(context=tls)) if tls else _OPENER
    try:
        status, reason, text = _answer(opener, request, timeout_s)
    except (OSError, http.client.HTTPException) as error:
        raise Silent(str(error)) from error
    if status is not None:
        # A page is made for browsers, and says no more than the status does.
        raise HttpRefusal(status, reason if text.lower().startswith(("<!doctype", "<html")) else text)
    try:
        return json.loads(text)
    except ValueError:
        return text.strip()


def _answer(
    opener: urllib.request.OpenerDirector, request: urllib.request.Request, timeout_s: float
) -> tuple[int | None, str, str]:
    """Status and its name if it is no success, and the text. Whoever answers may end, or be stopped, while it does."""
    try:
        with opener.open(request, timeout=timeout_s) as answer:
            return None, "", answer.read().decode("utf-8", "replace")
    except urllib.error.HTTPError as error:
        return error.code, error.reason, error.read().decode("utf-8", "replace").strip()


def basic(user: str, password: str) -> dict[str, str]:
    """The header that identifies the caller."""
    return {"Authorization": f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}"}
