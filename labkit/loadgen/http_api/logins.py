"""Finds the credentials in the response to a login: a token, cookies, or both."""

import contextlib
import re
import time
from email.message import Message
from email.utils import mktime_tz, parsedate_tz

from labkit._internal.untrusted_json import parse_json
from labkit.results.key_log import WHOLE_BODY, find_field

DEFAULT_TOKEN_FIELD = "token"
_TOKEN_WITH_SCHEME = re.compile(r"([A-Za-z][\w-]*) +(\S+)")
# A body such as "OK" or "Login successful" is a message, not a token.
_LIKELY_TOKEN = re.compile(
    r"(?i)(?:bearer|basic) \S+|(?:token |jwt )?(?=\S*\d|\S*[a-z]{20})[\w.~+/=|:$%-]{8,}", re.ASCII
)
_REFUSAL = re.compile(r"(?i)(?<![a-z])(error|fail(ed|ure)?|invalid|wrong|incorrect|unauthori[sz]ed|denied)(?![a-z])")
_MAX_MESSAGE_LENGTH = 100
_COOKIE = re.compile(r"\s*([^\s=;]+)\s*=\s*([^;\x00-\x1f\x7f]*)")


def find_token(body: str, field: str) -> str:
    """Return the token in a JSON field, or "". The default field also accepts a body that looks like a token."""
    document = None
    with contextlib.suppress(ValueError):
        document = parse_json(body)
    if isinstance(document, dict | list):
        value = find_field(document, field)
        return value.strip() if isinstance(value, str) else ""
    text = (document if isinstance(document, str) else body).strip()
    return text if field == WHOLE_BODY or (field == DEFAULT_TOKEN_FIELD and _LIKELY_TOKEN.fullmatch(text)) else ""


def is_refusal(body: str) -> bool:
    """Return whether the body of a successful response says that the login has failed."""
    with contextlib.suppress(ValueError):
        if isinstance(document := parse_json(body), dict):
            has_failed = any(document.get(name) is False for name in ("success", "ok", "status"))
            message = f"{document.get('status')} {document.get('message')}"
            return bool(has_failed or document.get("error") or document.get("errors") or _REFUSAL.search(message))
    return len(body) < _MAX_MESSAGE_LENGTH and bool(_REFUSAL.search(body))


def format_authorization(token: str, scheme: str | None) -> str:
    """Return the value of the Authorization header. The default scheme is the token's own, or else Bearer."""
    named = _TOKEN_WITH_SCHEME.fullmatch(token)
    default_scheme, credentials = named.groups() if named else ("Bearer", token.removeprefix("Bearer "))
    return f"{default_scheme if scheme is None else scheme.strip()} {credentials}".strip()


def read_cookies(headers: Message) -> dict[str, str]:
    """Return the cookies that a response sets. `http.cookies` would drop those with an attribute that it lacks."""
    cookies = {}
    for header in headers.get_all("Set-Cookie", []):
        if cookie := _COOKIE.match(header.encode("latin-1").decode(errors="replace")):
            cookies[cookie[1]] = "" if _is_cookie_expired(header) else cookie[2].strip()
    return {name: value for name, value in cookies.items() if value}


def _is_cookie_expired(header: str) -> bool:
    if max_age := re.search(r"(?i);\s*max-age=(-?\d+)", header):
        return int(max_age[1]) <= 0
    expires = re.search(r"(?i);\s*expires=([^;]+)", header)
    expiry = parsedate_tz(expires[1]) if expires else None
    return expiry is not None and mktime_tz(expiry) < time.time()


def is_redirect_after_login(status: int, location: str, login_path: str) -> bool:
    """Return whether a response redirects as a successful form login does: not to an error, or back to the form."""
    target, form = (re.split("[?#;]", url)[0].rstrip("/").rpartition("/")[2] for url in (location, login_path))
    has_failed = target == form or re.search(r"(?i)error|fail|(?:log|sign)[_-]?in(?:\.\w+)?/?(?:$|[?#;])", location)
    return status in (302, 303) and not has_failed
