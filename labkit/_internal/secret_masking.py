"""Masks recognizable passwords in text, such as a shell command or a server's log, before it is printed or stored."""

from __future__ import annotations

import re

# A shell variable or command substitution is not a secret, and must stay visible.
_VALUE = r"""(?!"?[$`])(?:"[^"]*"|'[^']*'|[^\s"'&;])+"""
_NAME = r"(?:pass(?:word|wd|phrase)?|pwd|secret|token|key|credentials?)"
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
    """Replace likely secrets with ***, and escape terminal control characters."""
    masked = _SECRET.sub(r"\1***", _IN_URL.sub(r"\1***@", text))
    return _CONTROL.sub(lambda match: repr(match[0])[1:-1], masked)


def redact_passwords(text: str) -> str:
    """Replace the passwords in SQL statements, connection strings and URLs with asterisks."""
    if "://" not in text and "password" not in text.lower():  # much faster than the regular expression
        return text
    return _PASSWORD_IN_SQL.sub(lambda match: f"{match[1] or match[2] or match[3] or match[5]}********", text)
