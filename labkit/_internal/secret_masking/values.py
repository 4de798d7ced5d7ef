"""Distinguishes a secret in a notebook from a measurement, a placeholder or an ordinary word, by its value."""

import re

from labkit._internal.secret_masking.vocabulary import is_measurement_name, is_secret_name, is_unambiguous_name

NUMBER = re.compile(
    r"(?i)[-+~≈<>(\[]?\d(?:[\d.,:/ ±–…()\[\]%+-]|e[-+]){,60}"  # 7,002 or ~12.5 ± 0.3
    r"(?:(?:[mµun]?s|sec|seconds|min|[kmg]i?b|[kx×]|[rqt]ps|req|requests|rows|of|м?с)\b.*)?"  # a unit, and any text
)
PLACEHOLDER = re.compile(
    r"(?i)[\s*•·.…✓✗✅❌—:=|>{(\[-]*"  # nothing, a mask or punctuation
    r"|none|(?:not )?null|nan|true|false"
    r"|bearer ?|basic ?"  # a scheme without its token
    r"|<[a-z_ ]+>|%s|%\(\w+\)s"  # <your password>, or a query's parameter
    r"|\$(?:(?-i:[A-Z_]+)|\w*(?:pass|password|pwd?|secret|token|key)|\d|[({].*)"  # $PASSWORD, $1, $(cat file)
    r"|\{\{.*|\{[a-z_][\w.]*(?:[\[(!].*|\})"  # {{ vault }}, {user.password}
    r"|str|text|object|varchar.*|character .*"  # a column's type
)
RESULT = re.compile(
    r"(?i)(?:replicas?|standby|node|run|round|trial)[ _-]?\d\d?|warm-?up|baseline|candidate|read.your.writes|[a-z]+_id"
    r"|(?:p\d\d|[rqt]ps|lag|lost|rows|errors|mean|median|max|count|n)=[\d.]+(?:m?s|%)?"
)
"""Matches a result or its label after an ambiguous name, as in "PASS: replica1 is up" and "PASS: lag=0"."""
WEAK_PASSWORD = re.compile(r"(?i)password|postgres|master|replicator|user|test|secret|token|admin|root|guest|demo")
_ORDINARY_WORD = re.compile(
    r"(?i).{,3}|(?:pass(?:word|ed)?|fail(?:ed)?|postgres(?:ql)?|replica(?:tor|tion)?|primary|standby|master|slave"
    r"|leader|user|test|secret|token|admin|root|guest|default|example|demo|local(?:host)?|docker|database|server"
    r"|cluster|patroni|haproxy|pgbouncer|grafana|redis|labkit|student|social|a?sync|quorum|read|write|login"
    r"|first|second|third|cold|warm|slow(?:er)?|fast(?:er)?|valid|expired|missing|error|skipped|unknown|before|after)s?"
)
_NUMERIC_PASSWORD = re.compile(r"(?i)\d{3,}|\d{4,}[a-z]|\d+(?:[.-]\d+){2}")  # 123, 123456k, 12.05.1990


def is_secret_value(name: str, value: str) -> bool:
    """Return whether the value under a secret's name is a secret. Under an ambiguous name, fewer values are."""
    is_working_directory = name in ("PWD", "OLDPWD") and value.startswith("/")
    if PLACEHOLDER.fullmatch(value) or is_working_directory:
        return False
    if NUMBER.fullmatch(value):
        return _is_secret_number(name, value)
    if is_unambiguous_name(name):
        return True
    return not (_ORDINARY_WORD.fullmatch(value) or RESULT.fullmatch(value))


def _is_secret_number(name: str, number: str) -> bool:
    """Return whether a number has the form of a password, or is too long to be a count under this name."""
    if is_unambiguous_name(name):
        return bool(_NUMERIC_PASSWORD.fullmatch(number))
    often_labels_count = is_measurement_name(name) or name.lower().endswith("pass")
    max_count_digits = 12 if often_labels_count else 5
    return number.isdigit() and len(number) > max_count_digits


def is_distinctive(name: str, value: str, is_quoted: bool) -> bool:
    """Return whether a secret can be masked without its label. A mask on an ordinary word would also reveal it."""
    if NUMBER.fullmatch(value):
        return is_long_integer(value)
    if _ORDINARY_WORD.fullmatch(value):
        return False
    if is_unambiguous_name(name) or looks_random(value):
        return True
    may_be_prose = _looks_like_word(value) and not is_quoted
    return is_secret_name(name) and not may_be_prose


def has_password_symbols(value: str) -> bool:
    """Recognize "My-Secret!" and "p@ssword", but not "Rostov-on-Don", "Hello!", a sentence or an email address."""
    is_exclamation_or_email = re.fullmatch(r"\w+[!?]|[^@]+@[\w.-]+\.\w+", value)
    has_symbol = re.fullmatch(r"(?=.*[!?@#$%^&*+=~])\S{6,}", value)
    return bool(has_symbol) and not (is_exclamation_or_email or NUMBER.fullmatch(value) or PLACEHOLDER.fullmatch(value))


def is_long_integer(value: str) -> bool:
    return value.isdigit() and len(value) > 5


def looks_random(value: str) -> bool:
    """Return whether a value that is no number has at least 6 characters with a digit, or at least 20, and no space."""
    return bool(re.fullmatch(r"(?=.*\d)\S{6,}|\S{20,}", value)) and not NUMBER.fullmatch(value)


def _looks_like_word(value: str) -> bool:
    has_usual_case = value[1:].islower() or value.isupper()
    return value.isalpha() and has_usual_case and len(value) < 15
