"""Reads the value after a secret's label in a notebook, and decides whether to mask it.

The same label can precede a secret (`pass=hunter2`), a measurement (`pass=9871 fail=13`), code (`password=getpass()`)
or the rest of a sentence ("The secret: use an index").
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from labkit._internal.secret_masking import values, vocabulary
from labkit._internal.secret_masking.labels import CONTEXT_CHARS, OPENING_QUOTE, Label, find_secret_labels
from labkit._internal.secret_masking.matching import Secret

_SCHEME = r"(?i:bearer|basic|digest|token)"  # of an Authorization header; it stays visible
_QUOTED_VALUE = (
    rf"{OPENING_QUOTE.pattern}(?![)]|, | \+)"  # not a closing quote, as in input("Password: ")
    rf"(?:{_SCHEME} )?"
    r"(?P<quoted>(?:''(?=\w)|(?!(?P=quote))(?:\\.|.))*)"  # up to the same quote, unless it is doubled or escaped
)
_NEXT_FIELD_OR_MARKUP = r"[&;,][\w ]{1,40}=|\*\*(?!\w)|</|<br|\]\("  # &id=, or the end of bold text, a tag or a link
_BARE_VALUE = (
    r"(?:\*\*|\$\{\w+:-)?"  # the start of **VALUE** or ${NAME:-VALUE}
    rf"(?:{_SCHEME} +)?"
    r"""(?P<bare>(?:\\[^n"\n]"""  # an escaped character,
    rf"""|(?!{_NEXT_FIELD_OR_MARKUP})[^\s"'`\\]"""  # an ordinary one,
    r"""|(?<=\w)["'](?=\w))+)"""  # or a quote inside a word
)
_VALUE = re.compile(f"{_QUOTED_VALUE}|{_BARE_VALUE}")
_EXPRESSION = re.compile(
    r"""(?i)[a-z_.]+[(\[](?:["')]|[a-z_]+[),\]])"""  # getpass(), config["db"]
    rf"|[a-z_.]{{,40}}{vocabulary.NOTEBOOK_WORD}[,)]"  # the variable in connect(password=db_password)
)
_RESULT_FIELD = re.compile(r"(?i)\b(?:fail\w*|errors?|skip\w*|total|rows|lost|lag|[rqt]ps|p\d\d)\w*\W{1,4}\d")  # lag=0
_USER_FIELD = re.compile(r"(?i)\b(?:user(?:name)?|login|логин)\W{1,4}[a-z]")  # user=ann


@dataclass(frozen=True)
class _Candidate:
    """A value after a secret's label, with its context."""

    label: Label
    name: str  # the label's name without an option's dashes or Markdown's underscores
    value: str
    start: int  # of the value, in the text
    quote: str  # "" for a bare value
    before: str  # the line before the label
    after: str  # the line after the value, with any closing quote


def find_labelled_secrets(text: str, is_python: bool) -> Iterator[Secret]:
    """Find the secrets that follow a label. With `is_python`, an unquoted word is a variable."""
    resume_at = 0
    for label in find_secret_labels(text):
        if label.start < resume_at or not (match := _VALUE.match(text, label.end)):
            continue
        candidate = _read_candidate(text, label, match)
        if _is_secret(candidate, is_python):
            yield Secret(candidate.start, _find_secret_end(candidate), candidate.name)
            if not is_python:  # in Python, the match may be the code between two strings, with labels of its own
                resume_at = match.end()
        if len(match[0]) > CONTEXT_CHARS:  # rereading a long value for each label in it would take quadratic time
            resume_at = match.end()


def _read_candidate(text: str, label: Label, match: re.Match[str]) -> _Candidate:
    """Build a candidate from a match of _VALUE. Punctuation after a bare value belongs to the surrounding text."""
    if match["quote"]:
        start, value = match.start("quoted"), match["quoted"]
    else:
        start, value = match.start("bare"), match["bare"].rstrip(".,;)}]|")
    end = start + len(value)
    return _Candidate(
        label=label,
        name=label.name.strip("-_"),
        value=value,
        start=start,
        quote=match["quote"] or "",
        before=text[max(0, label.start - CONTEXT_CHARS) : label.start].rpartition("\n")[2],
        after=text[end : end + CONTEXT_CHARS].partition("\n")[0],
    )


def _is_secret(candidate: _Candidate, is_python: bool) -> bool:
    """Judge a candidate by the rule for its form: a string, a number or a bare word."""
    if _is_first_value_of_tuple(candidate) or _is_pass_of_benchmark(candidate):
        return False
    if candidate.quote:
        return _is_secret_string(candidate, is_python)
    if is_python and not candidate.value.isdigit():
        return False
    if _is_number_or_date(candidate.value):
        return _is_secret_number(candidate)
    if _EXPRESSION.match(candidate.value + candidate.after) or _continues_sentence(candidate):
        return False
    return _has_secret_value(candidate)


def _find_secret_end(candidate: _Candidate) -> int:
    """Return the end of the secret in the text. A YAML scalar goes on to a comment or the end of the line."""
    end = candidate.start + len(candidate.value)
    if _is_plain_yaml_scalar(candidate):
        end += len(candidate.after.partition(" #")[0].partition("`")[0].rstrip())
    return end


# -- values of any form ----------------------------------------------------------------------------------------------


def _is_first_value_of_tuple(candidate: _Candidate) -> bool:
    """Recognize "ann" in `user, password = "ann", "x"`, which belongs to another name."""
    follows_names = re.fullmatch(r"[ \t]*(?:\w+, *)+", candidate.before)
    precedes_literal = re.match(r"""["']?, *["'\d]""", candidate.after)
    return candidate.label.kind == "equals" and bool(follows_names and precedes_literal)


def _is_pass_of_benchmark(candidate: _Candidate) -> bool:
    """Recognize "First pass: 7003 requests/s"."""
    follows_adjective = re.search(r"(?i)\b(?:first|second|third|last|next|each|cold|warm) $", candidate.before)
    return candidate.name.lower() == "pass" and bool(follows_adjective)


def _has_secret_value(candidate: _Candidate) -> bool:
    """Judge the value under its name. If the context rules out a result, judge it as under the name "password"."""
    is_login = candidate.name.lower() == "pass" and _USER_FIELD.search(candidate.before)  # user=ann pass=…
    is_credential = is_login or _is_argument(candidate) or vocabulary.is_session_id_name(candidate.name)
    name = "password" if is_credential else candidate.name
    return values.is_secret_value(name, candidate.value) or _is_weak_secret(candidate)


def _is_argument(candidate: _Candidate) -> bool:
    """Recognize input for a program: `--token x`, `<token>x`, `?token=x` or `-d token=x`."""
    return candidate.label.kind in ("space", "tag") or bool(re.search(r"[?&]$| --?[a-z]+ $", candidate.before))


def _is_weak_secret(candidate: _Candidate) -> bool:
    """Recognize a secret that resembles a word or a count: `token=abc`, `token: admin` or `token: 1234`."""
    name, value = candidate.name, candidate.value
    if not vocabulary.is_secret_name(name):
        return False
    may_label_result = name.lower() == "pass" or vocabulary.is_measurement_name(name)
    if may_label_result and _RESULT_FIELD.search(candidate.before + candidate.after):  # pass=9871 fail=13
        return False
    if values.WEAK_PASSWORD.fullmatch(value):
        return True
    max_count_digits = 6 if may_label_result else 3
    if value.isdigit() and len(value) > max_count_digits:
        return True
    is_assigned = candidate.label.separator == "="
    return is_assigned and values.is_secret_value("password", value) and not values.RESULT.fullmatch(value)


# -- strings ---------------------------------------------------------------------------------------------------------


def _is_secret_string(candidate: _Candidate, is_python: bool) -> bool:
    """Judge a quoted value. Measurements are rarely quoted, so more strings than bare values are secrets."""
    name, value = candidate.name, candidate.value
    if _follows_closing_quote(candidate) or _names_response_field(candidate) or values.PLACEHOLDER.fullmatch(value):
        return False
    if _has_secret_value(candidate):
        return True
    if not vocabulary.is_secret_name(name):  # a weaker name, such as the JSON field "key"
        return False
    is_numeric_code = name != "pass" and bool(re.fullmatch(r"[\d-]+", value))  # "token": "12-34"
    return is_python or vocabulary.is_unambiguous_name(name) or is_numeric_code or values.is_long_integer(value)


def _follows_closing_quote(candidate: _Candidate) -> bool:
    """Recognize a quote that closes a string around the label, as in "Set `password=` in the file"."""
    is_inside_string = (candidate.before + candidate.name + candidate.label.separator).count(candidate.quote) % 2 == 1
    starts_with_delimiter = not candidate.value or candidate.value[0] in " ,;]}"
    return is_inside_string and (candidate.quote == "`" or starts_with_delimiter)


def _names_response_field(candidate: _Candidate) -> bool:
    """Recognize `api.login(…, token="data.access_token")`, whose value names a field of the response."""
    is_token_argument = candidate.label.name == "token" and candidate.label.separator == "=" and candidate.before != ""
    return is_token_argument and bool(re.fullmatch(r"(?i)[a-z_.]{,24}", candidate.value))


# -- numbers ---------------------------------------------------------------------------------------------------------


def _is_number_or_date(value: str) -> bool:
    return value.isdigit() or bool(re.fullmatch(r"\d[\d./-]+", value))


def _is_secret_number(candidate: _Candidate) -> bool:
    """Judge an unquoted number or date."""
    if _is_measurement(candidate):
        return False
    if _is_argument(candidate) or vocabulary.is_unambiguous_name(candidate.name):
        return True
    is_grouped_code = candidate.value.count("-") > 1  # 12-34-56
    return is_grouped_code or _has_secret_value(candidate)


def _is_measurement(candidate: _Candidate) -> bool:
    """Recognize "Hashing the password: 250 ms" and "password: 310.5", but not the variable in "PASSWORD: 310.5"."""
    has_unit = re.match(r" [^\W\d]", candidate.after) and values.NUMBER.fullmatch(candidate.value + candidate.after)
    is_decimal = candidate.label.kind == "colon" and candidate.value.count(".") == 1 and not candidate.name.isupper()
    return bool(has_unit or is_decimal)


# -- bare words after a colon: YAML, or a sentence -------------------------------------------------------------------


def _is_word_after_colon(candidate: _Candidate) -> bool:
    """Return whether a readable word follows a colon directly, without a quote, markup or a scheme in between."""
    follows_colon = candidate.label.kind == "colon" and candidate.start == candidate.label.end
    return follows_colon and not _is_number_or_date(candidate.value) and not values.looks_random(candidate.value)


def _label_starts_line(candidate: _Candidate) -> bool:
    """Return whether only indentation, a list marker or other Markdown precedes the label."""
    return not candidate.before.strip(" \t-*`>")


def _is_plain_yaml_scalar(candidate: _Candidate) -> bool:
    """Recognize `DB_PASSWORD: two words`. Unlike a sentence's first word, a key has an underscore or is indented."""
    is_key = _label_starts_line(candidate) and ("_" in candidate.name or candidate.before.isspace())
    return is_key and _is_word_after_colon(candidate) and vocabulary.is_unambiguous_name(candidate.name)


def _continues_sentence(candidate: _Candidate) -> bool:
    """Recognize "The secret: use an index", where more words follow, and "We need a token: eventually"."""
    if not _is_word_after_colon(candidate) or _is_plain_yaml_scalar(candidate) or re.search(r"\d", candidate.value):
        return False
    if re.match(r" +\w+(?![\w:=])", candidate.after):  # another word, which is not the next label
        return True
    return not _label_starts_line(candidate) and not vocabulary.is_unambiguous_name(candidate.name)
