"""The names that mark a secret, and the masking of secrets in text that is about to be shown or stored.

Never parse masked text: a password may be any word, such as "standby".
"""

from __future__ import annotations

import html
import json
import re
from collections.abc import Collection, Iterable
from urllib.parse import quote, quote_plus

MIN_DISTINCTIVE_LENGTH = 6
# Add new words to _SECRET_WORD. A longer _CORE_WORD would make labkit refuse a `key=` that it has accepted.
_CORE_WORD = r"pass(?:word|wd)?|pwd|secret|token|jwt|api.?key"
_SECRET_WORD = rf"(?:{_CORE_WORD}|passphrase|(?:secret|private|session|access)[_-]?key)"
_HTTP_WORD = r"auth(?!or(?!iz))|cookie|session|credential|signature|\bkey\b"

SECRET_KEY_FIELD = re.compile(rf"(?i)(?:{_CORE_WORD})$")
"""Finds a JSON field that must not be stored as a row's key. "key" and "token_id" are ordinary fields."""
SECRET_VARIABLE = re.compile(rf"(?i)(?!^PWD$){_SECRET_WORD}")
"""Finds the name of an environment variable that may hold a secret."""
SECRET_COLUMN = re.compile(rf"(?i)(?:(?!(?<=[a-z])pass(?![wp])){_SECRET_WORD}|(?<![a-z])pw)(?:_?(?:hash|digest))?\b")
"""Finds the name of a column that may hold a secret, also within a statement. "bypass" is an ordinary column."""
SECRET_HTTP_FIELD = re.compile(rf"(?i)(?!passport|passenger){_SECRET_WORD}|{_HTTP_WORD}")
"""Finds the name of a header, JSON field or query parameter that may hold a secret."""

_JWT = re.compile(r"\beyJ[\w-]{8,}[\w.-]*")
# The quotes may be escaped, and the closing quote is missing if a tool has truncated the text.
_QUOTED_FIELD = re.compile(r"""((\\?["'])([\w-]{1,60})\2\s*:\s*\2)((?:(?!\2)(?:\\.|.))*)""")
_LABELLED_TOKEN = re.compile(
    rf"(?i)((?:(?<!by){_SECRET_WORD}|session_?id)=|(?:bearer|{_SECRET_WORD}:)\s+(?=\S{{0,40}}\d|\S{{20}})"
    rf"|<\w{{0,40}}{_SECRET_WORD}>|cookie:\s*[\w.-]+=)[^\s\"'&;<]+"
)
_STEP_WORD = re.compile(
    r"(?i)\d{,2}(?:st|nd|rd|th|fa)?|(?:http)?[2-5]0\d|\d+(?:users|vus|[rqt]ps|m?s|min)"
    r"|(?:step|stage|phase|part|page|case|try|attempt|run|round|v|oauth|[hr]s|шаг|этап"
    r"|(?:in)?valid|expired|missing|empty|none|wrong|correct|bad|good|ok|true|false|yes|no|on|off|new|old|cold|warm"
    r"|first|second|short|long|weak|strong|access|refresh|reset|jwt)(?:\d{1,3}[a-c]?)?"
)
_LABEL_WORD = re.compile(r"\d{,3}|(?:[^\W\d]?[a-zа-яё]{,14}(?:[A-Z][a-z]{1,12}+){,4}|[A-Z]{,7})0?\d?")
_NUMBERED_WORD = re.compile(r"\d{,5}|\d{,4}[a-z]{,5}|[^\W\d][^\W\dA-Z]{,14}\d\d?[a-z]?|[A-Z]{,5}\d{,3}[A-Z]?")
_ACTION = re.compile(
    r"(?i)(?<![a-z])(?:get|post|put|delete|fetch|request|create|issue|refresh|renew|revoke|reset|forgot|recover|restore"
    r"|change|update|check|verify|validate|confirm)[ _/-]*(?:\w+[ /-])*\w+:\s+$|(?:by|com)pass\W+$"
)
_COMMON_WORD = re.compile(r".{,3}|[A-Za-z][a-z]{,14}")
# A shell variable or command substitution is not a secret, and must stay visible. Masked JSON keeps its quotes.
_VALUE = r"""(?!"?[$`]|"\*\*\*")(?:"[^"]*"|'[^']*'|[^\s"'&;])+"""
_NAME = rf"(?:{_SECRET_WORD}|key|credentials?)"
_BEFORE_A_SECRET = (
    rf"{_NAME}(?:=|\"\s*:\s*)",
    rf"(?<!\S)--?[\w-]{{0,40}}{_NAME}\s+(?!-)",
    r"\bsshpass\s+-p\s*",
    r"\b(?:ipmitool\s[^;&|]{0,200}?(?-i:-P)|fence_\w+\s[^;&|]{0,200}?(?-i:-p))(?<=\s-.)\s*",
    r"\b(?:bearer|basic)\s+",
    rf"-{_NAME}:\s+",
    r"(?<!\S)(?:-u\s*|--user[= ]\s*)['\"]?[^\s:]{1,100}:",
)
_SECRET = re.compile(f"({'|'.join(_BEFORE_A_SECRET)}){_VALUE}", re.IGNORECASE)
_IN_URL = re.compile(r"(://[^\s:/@]*:)\S*@")
# A password in a connection string, which may itself be inside an SQL literal; in CREATE ROLE; and in a URL.
_PASSWORD_IN_SQL = re.compile(
    r"""(password\s*=\s*)(?:'.*?(?:'(?=\s+\w+=)|$)|(?:\\.|\S)+)"""
    r"""|(password\s+E)'(?:''|\\.|[^'])*+'"""
    r"""|(password\s*(?:U&)?)(?:(?<!\w)'(?:''|[^'])*+'|\$(\w*)\$(?s:.*?)\$\4\$|(?<=\s)(?:'.*|"[^"\n]*"))"""
    r"""|(://[^:/@\s]*:)[^@\s]+(?=@)""",
    re.IGNORECASE | re.MULTILINE,
)
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def mask_secrets(text: str) -> str:
    """Replace likely secrets in a shell command or its output with ***, and escape terminal control characters."""
    masked = _SECRET.sub(r"\1***", _IN_URL.sub(r"\1***@", text))
    return _CONTROL.sub(lambda match: repr(match[0])[1:-1], masked)


def redact_passwords(text: str, known: Collection[str] = ()) -> str:
    """Replace JWTs, the `known` secrets, and the passwords in SQL, connection strings and URLs with asterisks."""
    # Use the context first, because a known secret may be the word "password".
    if "://" in text or "password" in text.lower():  # much faster than the regular expression
        text = _PASSWORD_IN_SQL.sub(lambda match: f"{match[1] or match[2] or match[3] or match[5]}********", text)
    if known:
        text = mask_known_secrets(text, known, "********")
    return _JWT.sub("********", text) if "eyJ" in text else text


def mask_tokens(text: str, is_label: bool = False) -> str:
    """Replace JWTs, and the values of fields with a secret's name, in text that quotes an HTTP message.

    With `is_label`, keep the values that describe a test's step, as in "Reset password: step1".
    """

    def mask_value(match: re.Match[str]) -> str:
        before, value = match.string[max(0, match.end(1) - 60) : match.end(1)], match[0].removeprefix(match[1])
        return match[0] if is_label and _describes_step(before, value) else f"{match[1]}***"

    def mask_field(field: re.Match[str]) -> str:
        if SECRET_HTTP_FIELD.search(field[3]):
            return mask_value(field)
        return field[1] + _QUOTED_FIELD.sub(mask_field, field[4])  # the value may itself be a JSON document

    return _LABELLED_TOKEN.sub(mask_value, _JWT.sub("***", _QUOTED_FIELD.sub(mask_field, text)))


def _describes_step(before: str, value: str) -> bool:
    """Return whether a value in a label is a step's name.

    A token is random, so readable words after "token:" or in a path are a name. A password can be any word, so
    other values are kept only if they are known words, or follow a known action.
    """
    patterns = [_STEP_WORD]
    if re.match(r"/|https?://|\$?\{", value) or re.search(r"(?i)(?<!-)(?:token|jwt):\s+$", before):
        patterns += [_LABEL_WORD, _NUMBERED_WORD]
    elif _ACTION.search(before):
        patterns.append(_LABEL_WORD)
    words = re.split(r"\$?\{|[-_/.,:=#()\[\]} ]", re.sub(r"^https?://[^/]*", "", value))
    is_number = re.fullmatch(r"[\d\W]{7,}", value)
    return not is_number and all(any(pattern.fullmatch(word) for pattern in patterns) for word in words)


def mask_request_path(path: str, secrets: Iterable[str]) -> str:
    """Mask the secrets in a path, except common words: "/***/get" would reveal that the password is "user"."""
    return mask_known_secrets(path, (secret for secret in secrets if not _COMMON_WORD.fullmatch(secret)))


def list_encoded_forms(secrets: Iterable[str]) -> set[str]:
    """Return the secrets, and their encodings for JSON, HTML, a URL and Python."""
    forms = set()
    for secret in filter(None, secrets):
        in_json = [json.dumps(secret, ensure_ascii=is_ascii)[1:-1] for is_ascii in (True, False)]
        forms |= {secret, quote(secret, safe=""), quote_plus(secret), html.escape(secret), repr(secret)[1:-1], *in_json}
        forms.add(in_json[0].replace("/", r"\/"))  # as PHP writes it
        forms.add(re.sub("[<>&+']", lambda match: f"\\u{ord(match[0]):04x}", in_json[0]))  # as .NET writes it
        forms.add(re.sub("[<>&]", lambda match: f"\\u{ord(match[0]):04x}", in_json[1]))  # as Go writes it
    return forms


def mask_known_secrets(text: str, secrets: Iterable[str], placeholder: str = "***") -> str:
    """Replace each secret with `placeholder`, also where it is encoded for JSON, HTML or a URL.

    A short secret, such as the password "x", is replaced only where it is not part of a longer word.
    """
    # A column may hold a password for each of many rows, which is too many for one regular expression.
    lowercase_text = text.lower()
    forms = {form for form in list_encoded_forms(secrets) if form.lower() in lowercase_text}
    patterns = [
        re.escape(form) if len(form) >= MIN_DISTINCTIVE_LENGTH else rf"(?<!\w){re.escape(form)}(?!\w)"
        for form in sorted(forms, key=len, reverse=True)
    ]
    return re.sub("|".join(patterns), placeholder, text, flags=re.IGNORECASE) if patterns else text
