"""Finds the labels that announce a secret in a notebook. A label is a name and a separator, such as `password = `."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from labkit._internal.secret_masking import vocabulary

CONTEXT_CHARS = 200
"""How far a decision looks around a label. The bound keeps the time linear on a long line."""

OPENING_QUOTE = re.compile(
    r"(?:[rbfE]|U&)?"  # a string's prefix in Python or SQL
    r"""(?P<quote>"{3}|'{3}"""
    r"""|''(?=[^\s,;)}\]"])"""  # doubled inside an SQL literal, but not an empty string
    r"""|\\?["'`]"""
    r"|\$\$|(?<=(?i:password) )\$\w{,20}\$)"  # dollar quoting
)


class Separator(NamedTuple):
    """One syntax between a name and its value. A test checks that the example's part between « and » is masked."""

    name: str
    example: str
    pattern: str


_EQUALS_SIGN = (
    r"`?(?:: ?(?:str|String)(?: \| None)?)?"  # the end of Markdown code, or a type annotation
    r"(?: ++[:=]?= *+"  # =, := or == after a space
    r"""|=(?: (?=["'])|(?<=(?i:password)=) (?!\w+=))?)"""  # `A= b` is an empty variable, unless b is clearly a value
)
_COLON = (
    r"(?:[*`]{,2}:(?:[*_]{1,2}(?=\s)|</\w+>)?"  # with any closing markup, as in **Password:** or <b>Password:</b>
    r"""| (?:is|—)(?= [`"]))[ \t]*+"""  # in a sentence, "is" or a dash before a quoted value
)

SEPARATORS = {
    "field": (
        Separator("quoted key", '{"token": "«hunter2»"}', r"""\\?["']\]? *+(?::|==?)\s*+"""),
        Separator(
            "default of a secret variable",
            'getenv("PGPASSWORD", "«hunter2»")',
            r"""(?<=[A-Z])["'](?:,\s*+|\) or )(?=["'])""",
        ),
    ),
    "equals": (
        Separator(
            "string in parentheses or on the next line",
            'password = (\n    "«hunter2»"\n)',
            _EQUALS_SIGN + r"""(?:[(\\\n]\s++|\()(?=["'])""",
        ),
        Separator(
            "default of any variable",
            'password = os.getenv("DB", "«hunter2»")',
            _EQUALS_SIGN + r"""[\w.]{1,30}(?:getenv|environ\.get)\(["']\w+["'], *""",
        ),
        Separator("assignment", "PGPASSWORD=«hunter2» psql", _EQUALS_SIGN),
    ),
    "colon": (
        Separator("YAML block scalar", "password: |\n  «hunter2»", _COLON + r"[|>]-?\n +"),
        Separator(
            "word with a digit, alone on the next line",
            "token:\n«hunter2»",
            _COLON + r"\n *+(?=[^\s:]{,40}\d)(?=[^\s:]++(?:\n|\Z))",
        ),
        Separator("YAML or prose", "**Password:** «hunter2»", _COLON),
        Separator("Kubernetes variable", "- name: DB_PASSWORD\n  value: «hunter2»", r"\n +value: "),
    ),
    "tag": (Separator("XML element", "<password>«hunter2»</password>", ">"),),
    "space": (
        Separator("argument", "tool --password «hunter2»", r"\s++"),
        Separator("dollar quote without a space", "ALTER ROLE ann PASSWORD$$«hunter2»$$", r"(?=\$\$)"),
    ),
}
"""The separators by kind. The first one that matches is used, and its kind decides how the value is judged."""

_NAME = r"(?<![\w./-])(?P<name>(?i:_{,2}(?:api|secret) (?=key))?[\w./-]{2,80}+)"  # one word, or "API key"
_SEPARATOR = "|".join(
    f"(?P<{kind}>{'|'.join(separator.pattern for separator in separators)})" for kind, separators in SEPARATORS.items()
)
_LABEL = re.compile(f"{_NAME}(?:{_SEPARATOR})")


class Label(NamedTuple):
    name: str
    separator: str
    kind: str  # a key of SEPARATORS
    start: int
    end: int


def find_secret_labels(text: str) -> Iterator[Label]:
    """Find the labels whose value may be a secret. `labelled_values` judges the value."""
    for match in _LABEL.finditer(text):
        kind = str(match.lastgroup)
        label = Label(match["name"], match[kind], kind, *match.span())
        before = text[max(0, label.start - CONTEXT_CHARS) : label.start]
        if _names_secret(label, text, before) and _introduces_value(label, text, before):
            yield label


def _names_secret(label: Label, text: str, before: str) -> bool:
    """Return whether the label has a secret's name. JSON strings and commands have more such names than other text."""
    name = label.name.rstrip("_")  # Markdown's emphasis
    if vocabulary.is_secret_name(name):
        return True
    if label.kind == "field":
        is_json_string = ":" in label.separator and text.startswith(('"', "'", '\\"', "\\'"), label.end)
        return is_json_string and vocabulary.is_secret_json_field(name)
    if not name.lower().endswith(vocabulary.KEY_SUFFIXES):
        return False
    is_option_or_header = name.lower().startswith(("-", "x-"))  # --key, X-Client-Key
    is_variable = re.search("(?<!PRIMARY)(?<!SHARD)_KEY", name)  # SIGNING_KEY
    follows_option = label.kind == "equals" and re.search(r" --?[a-zA-Z].*\Z", before)  # curl -d key=…
    return bool(is_option_or_header or is_variable or follows_option)


def _introduces_value(label: Label, text: str, before: str) -> bool:
    """Return whether a value follows the label. `>` and a space also occur in closing tags and in sentences."""
    if label.kind == "tag":
        return before.endswith("<")
    if label.kind != "space":
        return True
    if label.name.startswith("-") or before.endswith(("ENV ", "%env ")):  # an option, a Dockerfile or IPython
        is_flag = label.name.startswith("--no-") or text.startswith("-", label.end) or "\n" in label.separator
        return not is_flag
    is_keyword = label.name.rstrip("_").lower().endswith(vocabulary.PASSWORD_KEYWORDS)  # CREATE ROLE … PASSWORD '…'
    return is_keyword and bool(OPENING_QUOTE.match(text, label.end))
