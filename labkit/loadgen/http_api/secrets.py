"""Keeps the passwords and tokens of HTTP requests out of messages, even if a response echoes them."""

from __future__ import annotations

import base64
import contextlib
import html
import json
import re
from collections.abc import Iterable
from urllib.parse import quote, quote_plus

from labkit._internal.secret_masking import mask_secrets

_SECRET_NAME = re.compile(
    r"pass(?!port|enger)|pwd|secret|token|jwt|auth(?!or(?!iz))|cookie|session|credential|signature|(?:api.?|\b)key\b",
    re.IGNORECASE,
)
_PUBLIC_HEADER = re.compile(r"accept.*|content-.*|host|user-agent|connection|cache-control", re.IGNORECASE)
_JWT = re.compile(r"\beyJ[\w-]{8,}[\w.-]*")
_JSON_TEXT_FIELD = re.compile(r'("([\w-]{1,60})"\s*:\s*)"(?:[^"\\]|\\.)*+"')
_MIN_DISTINCTIVE_LENGTH = 6
_MAX_EXCERPT_CHARS = 200
_MAX_SCANNED_BYTES = 1 << 16


def is_secret_name(name: str) -> bool:
    """Return whether the name of a header, a JSON field or a query parameter suggests a password or a token."""
    return _SECRET_NAME.search(name) is not None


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
    return [secret for secret in secrets if is_secret_name(name) or len(secret) >= _MIN_DISTINCTIVE_LENGTH]


def mask_known_secrets(text: str, secrets: Iterable[str]) -> str:
    """Replace each secret with ***, also where it is encoded for JSON, HTML or a URL.

    A short secret, such as the password "x", is replaced only where it is not part of a longer word.
    """
    forms = set()
    for secret in filter(None, secrets):
        in_json = [json.dumps(secret, ensure_ascii=is_ascii)[1:-1] for is_ascii in (True, False)]
        forms |= {secret, quote(secret, safe=""), quote_plus(secret), html.escape(secret), repr(secret)[1:-1], *in_json}
        forms.add(in_json[0].replace("/", r"\/"))  # as PHP writes it
        forms.add(re.sub("[<>&+']", lambda match: f"\\u{ord(match[0]):04x}", in_json[0]))  # as .NET writes it
        forms.add(re.sub("[<>&]", lambda match: f"\\u{ord(match[0]):04x}", in_json[1]))  # as Go writes it
    # A column may hold a password for each of many rows, which is too many for one regular expression.
    lowercase_text = text.lower()
    forms = {form for form in forms if form.lower() in lowercase_text}
    patterns = [
        re.escape(form) if len(form) >= _MIN_DISTINCTIVE_LENGTH else rf"(?<!\w){re.escape(form)}(?!\w)"
        for form in sorted(forms, key=len, reverse=True)
    ]
    return re.sub("|".join(patterns), "***", text, flags=re.IGNORECASE) if patterns else text


def excerpt_body(body: bytes, secrets: Iterable[str]) -> str:
    """Return the start of a response body on one line, without the given secrets and others that are recognizable."""
    text = mask_known_secrets(body[:_MAX_SCANNED_BYTES].decode(errors="replace"), secrets)
    text = _JSON_TEXT_FIELD.sub(lambda field: f'{field[1]}"***"' if is_secret_name(field[2]) else field[0], text)
    return mask_secrets(_JWT.sub("***", " ".join(text.split())))[:_MAX_EXCERPT_CHARS]
