"""Masks a notebook's parameters: as values for `labkit.collect`, and as source text for `labkit hand-in`.

All text in one of SECRET_PARAMETERS is secret, because a backend may give its password field any name.
"""

import re
from collections.abc import Iterator
from typing import Any

from labkit._internal.secret_masking.maskers import mask_secrets
from labkit._internal.secret_masking.matching import Secret
from labkit._internal.secret_masking.vocabulary import PARAMETER_WORD, SECRET_COLUMN, SECRET_PARAMETERS

_ONLY_PLACEHOLDERS = re.compile(r"(?:\{[\w.-]+\}|:)*")  # "{new.login}:{new.password}", or ""
_ASSIGNMENT = re.compile(
    rf"\b(?P<name>{PARAMETER_WORD})"
    r"""(?:\[["'][\w.-]{1,100}["']\])*+"""  # a field, as in login_json["pin"]
    r"""(?:["']\]?|: [\w |,\[\]]{1,40}(?==))?"""  # the end of a quoted key, or a type annotation
    r"""(?:(?P<statement> = +)| *[=:] *| +(?=["']))"""  # a space, as in papermill's `-p NAME "VALUE"`
    r"""(?!["'][,)])"""  # not a closing quote, as in print("basic_auth:", …)
    r"""(?:os\.(?:getenv|environ\.get)\(["']\w+["'](?:,|\) or) *)?"""  # skip to a variable's default
)
# Not the tokenize module: the text may be Markdown, an output, or a line of a traceback.
_TOKEN = re.compile(
    r"""[rbf]?(?P<quote>"{3}|'{3}|["'])(?P<string>(?:\\.|(?!(?P=quote)).)*)(?P=quote)?(?P<key_colon> *:)?"""
    r"|(?P<opening>dict\(|[(\[{])"
    r"|(?P<closing>[)\]}])"
    r"""|(?:environ\[|(?:getenv|environ\.get|getpass|input)\()["'][^"'\n]{,100}["'][)\]]"""  # a name or a prompt
    r"|(?P<other>#.{,200}|[^ +])"  # a comment or one character; spaces and + only join strings
)


def mask_parameter(name: str, value: Any, *, is_declared_secret: bool = False) -> Any:
    """Return a parameter's value with *** for each secret. Dicts and lists keep their shape."""
    is_declared_secret = is_declared_secret or name in SECRET_PARAMETERS
    if isinstance(value, dict):
        return {
            key: mask_parameter(str(key), item, is_declared_secret=is_declared_secret) for key, item in value.items()
        }
    if isinstance(value, list):
        return [mask_parameter(name, item, is_declared_secret=is_declared_secret) for item in value]
    if value and SECRET_COLUMN.search(name):
        return "***"
    if not isinstance(value, str):
        return value
    if is_declared_secret and not _ONLY_PLACEHOLDERS.fullmatch(value):
        return "***"
    return mask_secrets(value)


def find_secret_parameters(text: str) -> Iterator[Secret]:
    """Find the strings that are assigned to one of SECRET_PARAMETERS, except the keys of a dict."""
    position = 0
    while assignment := _ASSIGNMENT.search(text, position):
        position = assignment.end()
        for token in _read_value(text, position, is_statement=bool(assignment["statement"])):
            position = token.end()
            if token["string"] and not token["key_colon"] and not _ONLY_PLACEHOLDERS.fullmatch(token["string"]):
                yield Secret(*token.span("string"), assignment["name"])


def _read_value(text: str, start: int, *, is_statement: bool) -> Iterator[re.Match[str]]:
    """Yield the tokens of the Python string or bracketed expression at `start`, if there is one.

    In a statement, yield the whole expression, such as `user + ":hunter2"`.
    """
    depth = 0
    for token in _TOKEN.finditer(text, start):
        is_separator = token["other"] and (not is_statement or token["other"][0] in "\n#;,")
        is_past_value = depth == 0 and (token["closing"] or is_separator)
        ends_markdown_code = token["other"] == "`"
        if is_past_value or ends_markdown_code:
            return
        if token["opening"]:
            depth += 1
        elif token["closing"]:
            depth -= 1
        yield token
