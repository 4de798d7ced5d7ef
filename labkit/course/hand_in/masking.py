"""Masking of a notebook's secrets in its code, text and outputs."""

from __future__ import annotations

import ast
import contextlib
import re
from typing import Any

from labkit._internal import secret_masking

MASK = "********"
_NAME = rf"(?:{secret_masking.SECRET_COLUMN.pattern.removeprefix('(?i)')}|authorization|cookie|пароль)"
SECRET_LABEL = re.compile(rf"(?i)[\w-]*{_NAME}")
# Not the ast module: a cell may contain IPython's magics and shell commands.
_LITERAL = re.compile(
    rf"""(?P<label>(?: \b\w*{_NAME}(?::\ str)?\ *=                              # a variable or an argument
                    | ["'][\w-]*{_NAME}(?:["']\]?\ *[:=]|(?-i:(?<=[A-Z]))["'],)  # a key, or the name in getenv()
                   )\s*[rbf]?)?
         (?P<literal>(?P<quote>"{{3}}|'{{3}}|["'])(?P<text>(?:\\.|[^\\])*?)(?P=quote)|\b\d+\b)
       | (?:\#|^\ *[!%])[^\n]*""",
    re.IGNORECASE | re.VERBOSE | re.DOTALL | re.MULTILINE,
)
_YAML_VALUE = re.compile(rf"(?im)^([ \t-]*[\w.-]*{_NAME}: +)(?:basic )?[^\s$]\S*(?= *(?:#|$))")
# These passwords are masked only beside their label. Elsewhere a mask would damage the results, and reveal the word.
_ORDINARY_WORD = re.compile(
    r"(?i).{,3}|\d{,5}|pass(word)?|postgres|replica(tor|tion)?|primary|standby|users?|test|secret"
)


class SecretMasker:
    """Masks the values that a notebook's code assigns to names such as `password`, and text that looks secret."""

    def __init__(self, notebook: Any, enabled: bool = True) -> None:
        self.cell, self._enabled = 0, enabled
        self.masked: dict[int, list[str]] = {}
        sources = [cell.source for cell in notebook.cells if cell.cell_type == "code"]
        values = {_read_literal(match) for code in sources for match in _LITERAL.finditer(code) if _is_secret(match)}
        self._known = {value for value in values if not _ORDINARY_WORD.fullmatch(value)}

    def mask_markdown(self, source: str) -> str:
        return "`".join(map(self.mask_text, source.split("`")))

    def mask_table(self, header: list[str], body: list[list[str]]) -> tuple[list[str], list[list[str]]]:
        hidden = [self._enabled and SECRET_LABEL.fullmatch(label) for label in header]
        return header, [[MASK if hidden[x] else self.mask_text(text) for x, text in enumerate(row)] for row in body]

    def mask_text(self, text: str) -> str:
        if not self._enabled:
            return text
        return secret_masking.redact_passwords(
            secret_masking.mask_tokens(_YAML_VALUE.sub(rf"\1{MASK}", text)), self._known
        )

    def mask_code(self, source: str) -> str:
        """Mask literals, comments and shell commands, and leave the Python around them unchanged."""

        def mask(match: re.Match[str]) -> str:
            if _is_secret(match):
                return f'{match["label"]}"{MASK}"'
            quote = match["quote"] or ""
            text = match["text"] if quote else match[0]
            if re.search(r" --?[a-zA-Z]", text):  # a shell command
                text = secret_masking.mask_secrets(text)
            return f"{match['label'] or ''}{quote}{self.mask_text(text)}{quote}"

        return _LITERAL.sub(mask, source) if self._enabled else source


def _is_secret(match: re.Match[str]) -> bool:
    # In `api.login(..., token="data.access_token")`, the value names a field of the response.
    names_field = match["label"] == "token=" and re.fullmatch(r"[A-Za-z_.]{,24}", match["text"] or "0")
    return bool(match["label"]) and not names_field


def _read_literal(match: re.Match[str]) -> str:
    with contextlib.suppress(SyntaxError, ValueError):
        return str(ast.literal_eval(("r" if match["label"].endswith("r") else "") + match["literal"]))
    return match["text"] or match["literal"]
