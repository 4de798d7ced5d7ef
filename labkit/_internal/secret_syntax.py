"""Locates the values that syntax marks as secret in text of an unknown language, and skips measurements.

Outputs can be long: keep the time linear in the text.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from typing import NamedTuple

from labkit._internal.secret_masking import SECRET_COLUMN, SECRET_HTTP_FIELD

_NAME = rf"(?:{SECRET_COLUMN.pattern.removeprefix('(?i)')}|authorization|cookie|session_?id|secret key|пароль|токен)"
_SECRET_NAME = re.compile(rf"(?i)[\w./-]{{,80}}(?:{_NAME}|(?<!by)(?<!com|sur|low)pass)")
# "pass" and "token" also name results and requests, so their values decide.
_UNAMBIGUOUS_NAME = re.compile(
    r"(?i)(?:passw(?:or)?d(?:\d|_?confirm\w*|_?repeat)?|passphrase|pwd?|пароль|secret|.key|hash"
    r"|(?:db|pg|user|admin|repl).?pass|(?-i:_PASS|_TOKEN))$"
)
_MEASUREMENT_NAME = re.compile(r"(?i)(?:get|post|refresh|reset|change|check|verify|update|first|second|n)[_-]|.*/")
_ORDINARY_FIELD = re.compile(r"(?i)pass(?:ed|es|ing)|bypass|tokeniz|_(?:type|field|encryption|attrs|method|file)$")
_NUMBER = re.compile(
    r"(?i)[-+~≈<>(\[]?\d(?:[\d.,:/ ±–…()\[\]%+-]|e[-+]){,60}"
    r"(?:(?:[mµun]?s|sec|seconds|min|[kmg]i?b|[kx×]|[rqt]ps|req|requests|rows|of|м?с)\b.*)?"
)
_NO_VALUE = re.compile(
    r"(?i)[\s*•·.…✓✗✅❌—:=|>{(\[-]*|none|(?:not )?null|nan|true|false|<[a-z_ ]+>|bearer ?|basic ?|%s|%\(\w+\)s"
    r"|\$(?:(?-i:[A-Z_]+)|\w*(?:pass|password|pwd?|secret|token|key)|\d|[({].*)|\{\{.*"
    r"|\{[a-z_][\w.]*(?:[\[(!].*|\})|str|text|object|varchar.*|character .*"
)
_ORDINARY_WORD = re.compile(
    r"(?i).{,3}|(?:pass(?:word|ed)?|fail(?:ed)?|postgres(?:ql)?|replica(?:tor|tion)?|primary|standby|master|slave"
    r"|leader|user|test|secret|token|admin|root|guest|default|example|demo|local(?:host)?|docker|database|server"
    r"|cluster|patroni|haproxy|pgbouncer|grafana|redis|labkit|student|social|a?sync|quorum|read|write|login"
    r"|first|second|third|cold|warm|slow(?:er)?|fast(?:er)?|valid|expired|missing|error|skipped|unknown|before|after)s?"
)
# Values that are results or their labels if the name is ambiguous, as in "PASS: replica1 is up".
_RESULT = re.compile(
    r"(?i)(?:replicas?|standby|node|run|round|trial)[ _-]?\d\d?|warm-?up|baseline|candidate|read.your.writes|[a-z]+_id"
    r"|(?:p\d\d|[rqt]ps|lag|lost|rows|errors|mean|median|max|count|n)=[\d.]+(?:m?s|%)?"
)
_WEAK_PASSWORD = re.compile(r"(?i)password|postgres|master|replicator|user|test|secret|token|admin|root|guest|demo")
_RESULT_FIELD = re.compile(r"(?i)\b(?:fail\w*|errors?|skip\w*|total|rows|lost|lag|[rqt]ps|p\d\d)\w*\W{1,4}\d")
_QUOTED = r"""(?:[rbfE]|U&)?(?P<quote>"{3}|'{3}|''(?=[^\s,;)}\]"])|\\?["'`]|\$\$|(?<=(?i:password)\ )\$\w{,20}\$)"""
_VALUE = re.compile(
    rf"""(?:{_QUOTED}(?![)]|, |\ \+)(?i:(?:bearer|basic|digest|token)\ )?
            (?P<quoted>(?:''(?=\w)|(?!(?P=quote))(?:\\.|.))*)
       | (?:\*\*|\$\{{\w+:-)?(?i:(?:bearer|basic|digest|token)\ +)?
            (?P<bare>(?:\\[^n"\n]|(?![&;,][\w ]{{1,40}}=|\*\*(?!\w)|</|<br|\]\()[^\s"'`\\]|(?<=\w)["'](?=\w))+))""",
    re.VERBOSE,
)
_LABEL = re.compile(
    r"""(?<![\w./-])(?P<name>(?i:_{,2}(?:api|secret)\ (?=key))?[\w./-]{2,80}+)(?:
        (?P<field>\\?["']\]?\ *+(?::|==?)\s*+ | (?<=[A-Z])["'](?:,\s*+|\)\ or\ )(?=["']))  # a key, or getenv()
      | (?P<equals>`?(?::\ ?(?:str|String)(?:\ \|\ None)?)?(?:\ ++[:=]?=\ *+
                     |=(?:\ (?=["'])|(?<=(?i:password)=)\ (?!\w+=))?)
                   (?:[(\\\n]\s++(?=["'])|\((?=["'])|[\w.]{1,30}(?:getenv|environ\.get)\(["']\w+["'],\ *)?)
      | (?P<colon>(?:[*`]{,2}:(?:[*_]{1,2}(?=\s)|</\w+>)?|\ (?:is|—)(?=\ [`"]))[ \t]*+
                  (?:[|>]-?\n\ +|\n\ *+(?=[^\s:]{,40}\d)(?=[^\s:]++(?:\n|\Z)))?|\n\ +value:\ )
      | (?P<tag>>) | (?P<space>\s++|(?=\$\$)))""",
    re.VERBOSE,
)
# Syntax that marks a secret without naming it. The last group is the secret.
_UNNAMED = [
    ("URL password", r"://[^\s:/@]*+:(?!\d+[/\"',])((?:(?!://)[^\s\"`])+)@"),
    ("JWT", r"\b(eyJ[\w-]{8,}(?:\.[\w-]+)*)"),
    ("bearer token", r"(?i)\bbearer\s+(?!\d{1,5}[ .,]|\d{1,4}\b)(?=\S{,40}\d|\S{20})([^\s\"'`&;<]+)"),
    ("cookie", r"(?i)cookie: *([\w.-]+=[^\s\"'`;]+(?:; ?[\w.-]+=[^\s\"'`;]+)*)"),
    ("credentials", r""": Basic ([^\s"']+)["']"""),
    ("private key", r"PRIVATE KEY-----\s*+([\w+/=\s\\]+)(?<!\s)"),
    ("password", r"""(?:auth ?= ?|Auth)\([^,()\n]+, *(["'])(.+?)\1"""),
    ("password", r"""(?i)["']--password["'], *(["'])(.+?)\1"""),
    ("password", rf"""(?is){_NAME}["']? ?[=:] ?[rbf]?("{{3}}|'{{3}})\s*+(.+?)\1"""),
    ("password", r"""(?m)(?:^|["'])[a-z\d*][\w.-]*:(?:\d{4,5}|\*):[\w*-]+:[a-z*][\w-]*:([^\s"'\\]+)"""),  # .pgpass
    ("password", r"""(?<!\S)(?:-u *|--user[= ])["']?(?!\d+:)[\w.@$-]+:([^\s"'`]+)"""),
    ("password", r"""\b(?:(?:sshpass|fence_\w+ .{,200}?) ?-p|ipmitool .{,200}?-P)(?<= -.) *["']?([^\s"'`]+)"""),
]
_EXPRESSION = re.compile(rf"""(?i)[a-z_.]+[(\[](?:["')]|[a-z_]+[),\]])|[a-z_.]{{,40}}{_NAME}[,)]""")
_QUOTED_LIST = re.compile(rf"""(?i)({_NAME})["']: ?(?:\[(?=\s*["'])|\{{(?=\d))([^\]}}]*)""")  # a DataFrame's column
_TUPLE_ASSIGNMENT = re.compile(r"(?m)^[ \t(]*+((?:[\w.]++, *)+[\w.]++)\)? *= *\(?(.+)")


class Secret(NamedTuple):
    start: int
    end: int
    name: str
    needs_quotes: bool = False


def find_secrets(text: str, *, is_python: bool = False) -> Iterator[Secret]:
    """Find the secrets in `text`, which may overlap. With `is_python`, an unquoted word is a variable."""
    yield from _find_labelled(text, is_python)
    for name, pattern in _UNNAMED:
        for match in re.finditer(pattern, text):
            if not _NO_VALUE.fullmatch(match[match.re.groups]):
                yield Secret(*match.span(match.re.groups), name)
            if name == "cookie":  # each value may also appear alone
                yield from (Secret(*v.span(1), name) for v in re.compile("=([^;]+)").finditer(text, *match.span(1)))
    for match in _TUPLE_ASSIGNMENT.finditer(text):
        values = re.compile(r"""(["'])((?:\\.|(?!\1).)*)\1?|(?:\([^()]*\)|[^,\s)])+""").finditer(text, *match.span(2))
        for name, value in zip(match[1].replace(",", " ").split(), values, strict=False):
            if _SECRET_NAME.fullmatch(name) and (value[2] or (value[0].isdigit() and _is_secret(name, value[0]))):
                yield Secret(*value.span(2 if value[2] else 0), name)
    for match in _QUOTED_LIST.finditer(text):
        for value in re.compile(r"""(["'])([^"']*)\1(:?)""").finditer(text, *match.span(2)):
            if not value[3] and _is_unambiguous(match[1]) and _is_secret(match[1], value[2]):
                yield Secret(*value.span(2), match[1])
    if not is_python and re.search(f"(?i){_NAME}", text):
        for spans in _split_tables(text):
            rows = [[text[start:end] for start, end in row] for row in spans]
            yield from (Secret(*spans[y + 1][x], name) for name, y, x in find_secret_cells(rows[0], rows[1:]))


def find_secret_cells(header: list[str], body: list[list[str]]) -> Iterator[tuple[str, int, int]]:
    """Yield the name, row and column of each secret that a table's column or row labels."""
    has_logins = {"user", "username", "email"} & {*header} and "fail" not in header
    for x, column in enumerate(header):
        cells = [(y, row) for y, row in enumerate(body) if x < len(row)]
        # A Series of numbers holds counts, unless it is a record with an id.
        is_numeric = len(cells) > 1 and all(_NUMBER.fullmatch(row[x]) and row[0] != "id" for _, row in cells)
        is_numeric |= len(cells) > 1 and len({row[x] for _, row in cells}) == 1
        has_settings = column.lower() in ("value", "setting", "значение") or (column in ("", "0") and not is_numeric)
        for y, row in cells:
            is_login = column == "pass" and has_logins and not re.fullmatch(r"(?i)\d{,4}|pass|fail|yes|no", row[x])
            if _SECRET_NAME.fullmatch(column) and _is_secret("password" if is_login else column, row[x]):
                yield column, y, x
            for name in filter(_SECRET_NAME.fullmatch, (row[0], row[x - 1]) if x else ()):
                is_password = _is_unambiguous(name) and not _NUMBER.fullmatch(row[x])
                if _is_secret(name, row[x]) and (has_settings or is_password or _looks_random(row[x])):
                    yield name, y, x


def is_distinctive(name: str, value: str, is_quoted: bool) -> bool:
    """Return whether a secret can be masked without its label. A mask on an ordinary word would also reveal it."""
    if _NUMBER.fullmatch(value):
        return value.isdigit() and len(value) > 5
    is_word = value.isalpha() and (value[1:].islower() or value.isupper()) and len(value) < 15
    is_named = _is_unambiguous(name) or ((is_quoted or not is_word) and _SECRET_NAME.fullmatch(name))
    return bool(is_named or _looks_random(value)) and not _ORDINARY_WORD.fullmatch(value)


def _is_unambiguous(name: str) -> bool:
    return bool(_UNAMBIGUOUS_NAME.search(name)) and not _MEASUREMENT_NAME.match(name)


def _looks_random(value: str) -> bool:
    return bool(re.fullmatch(r"(?=.*\d)\S{6,}|\S{20,}", value)) and not _NUMBER.fullmatch(value)


def _is_secret(name: str, value: str) -> bool:
    if _NO_VALUE.fullmatch(value) or (name in ("PWD", "OLDPWD") and value.startswith("/")):
        return False
    if _NUMBER.fullmatch(value):
        if _is_unambiguous(name) and re.fullmatch(r"(?i)\d{4,}[a-z]|\d+(?:[.-]\d+){2}", value):  # or a birthday
            return True
        is_count = _MEASUREMENT_NAME.match(name) or name.lower().endswith("pass")
        return value.isdigit() and len(value) > (2 if _is_unambiguous(name) else 12 if is_count else 5)
    return _is_unambiguous(name) or not (_ORDINARY_WORD.fullmatch(value) or _RESULT.fullmatch(value))


def _find_labelled(text: str, is_python: bool) -> Iterator[Secret]:
    position = 0
    for label in _LABEL.finditer(text):
        if label.start() < position or not _marks_secret(label) or not (match := _VALUE.match(text, label.end())):
            continue
        if secret := _read_secret(label, match, is_python):
            yield secret
        if (secret and not is_python) or len(match[0]) > 200:
            position = match.end()


def _read_secret(label: re.Match[str], match: re.Match[str], is_python: bool) -> Secret | None:
    """Return the value after a label, unless it is a measurement, an expression or the rest of a sentence."""
    text, name, quote = label.string, label["name"].strip("-_"), match["quote"]
    start = match.start("quoted" if quote else "bare")
    value = match["quoted"] if quote else match["bare"].rstrip(".,;)}]|")
    before = text[max(0, label.start() - 200) : label.start()].rpartition("\n")[2]
    after = text[start + len(value) : start + len(value) + 200].partition("\n")[0]
    if label["equals"] and re.fullmatch(r"[ \t]*(?:\w+, *)+", before) and re.match(r"""["']?, *["'\d]""", after):
        return None  # the first value of a tuple
    if name.lower() == "pass" and re.search(r"(?i)\b(?:first|second|third|last|next|each|cold|warm) $", before):
        return None
    is_login = name.lower() == "pass" and re.search(r"(?i)\b(?:user(?:name)?|login|логин)\W{1,4}[a-z]", before)
    is_argument = label["space"] is not None or label["tag"] or re.search(r"[?&]$| --?[a-z]+ $", before)
    is_session = re.search("(?i)session_?id$", name)
    is_secret = _is_secret("password" if is_login or is_argument or is_session else name, value)
    may_be_result = name.lower() == "pass" or _MEASUREMENT_NAME.match(name)
    if _SECRET_NAME.fullmatch(name) and not (may_be_result and _RESULT_FIELD.search(before + after)):
        is_assigned = label["equals"] == "=" and _is_secret("password", value) and not _RESULT.fullmatch(value)
        is_count = len(value) < (7 if may_be_result else 4)
        is_secret |= bool(is_assigned or _WEAK_PASSWORD.fullmatch(value) or (value.isdigit() and not is_count))
    if quote:
        ends_string = (before + label[0]).count(quote) % 2 and (quote == "`" or value[:1] in " ,;]}")
        # In `api.login(..., token="data.access_token")`, the value names a field of the response.
        names_field = label[0] == "token=" and re.fullmatch(r"(?i)[a-z_.]{,24}", value) and before
        if ends_string or names_field or _NO_VALUE.fullmatch(value):
            return None
        if _SECRET_NAME.fullmatch(name):
            is_secret |= is_python or _is_unambiguous(name) or bool(re.fullmatch(r"[\d-]+", value) and name != "pass")
            is_secret |= value.isdigit() and len(value) > 5
    elif value.isdigit() or (not is_python and re.fullmatch(r"\d[\d./-]+", value)):
        has_unit = re.match(r" [^\W\d]", after) and _NUMBER.fullmatch(value + after)
        is_decimal = label["colon"] and value.count(".") == 1 and not name.isupper()
        is_secret = not (has_unit or is_decimal) and (
            is_secret or bool(is_argument) or _is_unambiguous(name) or value.count("-") > 1
        )
    elif is_python or _EXPRESSION.match(value + after):
        return None
    elif label["colon"] and not _looks_random(value):  # YAML, or a sentence
        is_key = not before.strip(" \t-*`>")
        if is_key and start == label.end() and _is_unambiguous(name) and ("_" in name or before.isspace()):
            value += after.partition(" #")[0].partition("`")[0].rstrip()
        elif not re.search(r"\d", value) and start == label.end():
            is_secret &= (is_key or _is_unambiguous(name)) and not re.match(r" +\w+(?![\w:=])", after)
    return Secret(start, start + len(value), name) if is_secret else None


def _marks_secret(label: re.Match[str]) -> bool:
    name, text = label["name"].rstrip("_"), label.string
    before, after = text[max(0, label.start() - 200) : label.start()], text[label.end() : label.end() + 25]
    if not _SECRET_NAME.fullmatch(name):
        if label["field"]:
            return bool(":" in label[0] and SECRET_HTTP_FIELD.search(name) and re.match(r"""\\?["']""", after)) and (
                not _ORDINARY_FIELD.search(name)
            )
        in_command = name.lower().endswith(("key", "credential", "credentials")) and (
            name.lower().startswith(("-", "x-"))
            or re.search("(?<!PRIMARY)(?<!SHARD)_KEY", name)
            or (label["equals"] and re.search(r" --?[a-zA-Z].*\Z", before))
        )
        if not in_command:
            return False
    if label["space"] is None:
        return not label["tag"] or before.endswith("<")
    if name.startswith("-") or before.endswith(("ENV ", "%env ")):  # an option, or a Dockerfile
        return not name.startswith("--no-") and not after.startswith("-") and "\n" not in label[0]
    return name.lower().endswith(("password", "пароль")) and bool(re.compile(_QUOTED).match(text, label.end()))  # SQL


def _split_tables(text: str) -> Iterator[list[list[tuple[int, int]]]]:
    """Yield the cells' spans for each run of lines that can be read as a table, beginning with its header."""
    lines = [line for line in re.finditer(r"(?m)^.*", text) if not re.fullmatch(r"[-+=|:. ─-╿]{3,}", line[0])]
    for column in re.finditer(r"(?m)^ +\w+ *\n-+(?:\n .*)+", text):  # psql's table of one column
        yield [[match.span()] for match in re.compile(r"(?<= )\S+(?: \S+)*").finditer(text, *column.span())]

    def trim(start: int, end: int) -> tuple[int, int]:
        cell = text[start:end].lstrip(' *`"')
        return end - len(cell), end - len(cell) + len(cell.rstrip(' *`":\r'))

    for cell in map(
        re.compile, (r"(?:\\\||[^|│┆┃\t])+|(?<=\|)(?=\|)", r"(?:, |[^,;])+|(?<![^,\n])(?=,)", r"\S+(?: \S+)*")
    ):
        rows = ([trim(*match.span()) for match in cell.finditer(text, *line.span())] for line in lines)
        for width, group in itertools.groupby(rows, len):
            table = list(group)
            has_rule = width and re.compile(r"[ |]*\n[ |:]*--").match(text, table[0][-1][1])
            has_names = all(re.fullmatch(r"(?!\d)[^=]*", text[start:end]) for start, end in table[0])
            if width > 1 and (has_rule or (has_names and (width > 2 or "," in cell.pattern))):
                yield table
            elif width == 2 and "," not in cell.pattern:  # a Series, or psql's expanded display
                footer = re.compile(r"\nName: (\w+),").match(text, table[-1][1][1])
                yield [[(0, 0), footer.span(1) if footer else (0, 0)], *table]
                if has_names and _SECRET_NAME.fullmatch(text[slice(*table[0][1])]):
                    yield table
    # pandas pads all lines to one length, and aligns each value with the end of its column's name.
    for _, aligned in itertools.groupby(lines, lambda line: len(line[0])):
        header, *body = aligned
        ends = [word.end() for word in re.finditer(r"\S+", header[0])]
        ends = [end for end in ends if not any(line[0][end : end + 1].strip() for line in body)]
        if body and ends and re.search(r"^ |  |password", header[0]) and not re.search(r"^\d|[:=|]", header[0]):
            yield [
                [
                    trim(line.start() + start, line.start() + end)
                    for start, end in itertools.pairwise([0, line[0].rfind(" ", 0, ends[0]) + 1, *ends])
                ]
                for line in (header, *body)
            ]
