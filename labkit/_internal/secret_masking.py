"""Masks recognizable passwords in user-supplied text, such as a shell command, before it is printed.

Masking is needed only for the terminal, because labkit never stores such text in files.
"""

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
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def mask_secrets(text: str) -> str:
    """Replace likely secrets with ***, and escape terminal control characters."""
    masked = _SECRET.sub(r"\1***", _IN_URL.sub(r"\1***@", text))
    return _CONTROL.sub(lambda match: repr(match[0])[1:-1], masked)
