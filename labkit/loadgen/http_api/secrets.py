"""Keeps the passwords and tokens of HTTP requests out of messages, even if a response echoes them."""

import base64
import contextlib
import re
from collections.abc import Iterable, Mapping
from urllib.parse import unquote

from labkit._internal.log_values import omit_rows
from labkit._internal.secret_masking import (
    MIN_DISTINCTIVE_LENGTH,
    SECRET_HTTP_FIELD,
    mask_known_secrets,
    mask_secrets,
    mask_tokens,
)

_PUBLIC_HEADER = re.compile(r"accept.*|content-.*|host|user-agent|connection|cache-control", re.IGNORECASE)
_OPAQUE_WORD = re.compile(r"(?=[\w%+=~-]{0,31}\d|[\w%+=~-]{32})[\w%+=~-]{16,}")
_MAX_EXCERPT_CHARS = 200
_MAX_SCANNED_BYTES = 1 << 16


def list_header_secrets(name: str, value: str) -> list[str]:
    """List the secrets that a header may hold: its value, and parts such as a bearer token or a cookie's value."""
    if _PUBLIC_HEADER.fullmatch(name):
        return []
    scheme, _, credentials = value.partition(" ")
    secrets = [value, credentials, *re.findall(r"=([^;=\s]+)", value)]
    if scheme.lower() == "basic":
        with contextlib.suppress(ValueError):
            secrets.append(base64.b64decode(credentials).decode().partition(":")[2])
    # The short value of another header, such as `X-Version: 1`, would mask every 1 in a server's log.
    return [secret for secret in secrets if SECRET_HTTP_FIELD.search(name) or len(secret) >= MIN_DISTINCTIVE_LENGTH]


def list_cookie_secrets(cookies: Mapping[str, str]) -> list[str]:
    """List the values of cookies, also as a server decodes them. A short setting, such as `lang=en`, is no secret."""
    return [
        secret
        for name, value in cookies.items()
        if SECRET_HTTP_FIELD.search(name) or len(value) >= MIN_DISTINCTIVE_LENGTH
        for secret in (value, unquote(value.strip('"')))
    ]


def mask_redirect_target(location: str, secrets: Iterable[str]) -> str:
    """Mask a URL's credentials, parameter values and token-like segments, because a redirect may issue a new token."""
    url = re.sub(r"(?<=//)[^/?#]*@", "", mask_known_secrets(location.strip(), secrets))
    url = re.sub(r"([?&;#][^=&;#]*=)[^&#]+", r"\1***", url)
    host = re.match(r"(?:\w+:)?//[^/?#]*", url)
    start = host.end() if host else 0
    return excerpt_body((url[:start] + _OPAQUE_WORD.sub("***", mask_tokens(url[start:]))).encode(), ())


def excerpt_body(body: bytes, secrets: Iterable[str], max_chars: int = _MAX_EXCERPT_CHARS) -> str:
    """Return the start of a response body on one line, without a failing row, `secrets` and recognizable secrets."""
    text = mask_known_secrets(body[:_MAX_SCANNED_BYTES].decode(errors="replace"), secrets)
    return mask_secrets(mask_tokens(omit_rows(" ".join(text.split()))))[:max_chars]
