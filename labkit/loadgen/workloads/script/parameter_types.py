"""Type inference for the parameters of a script's statements.

Plain `pgbench -f` inlines a value as a literal, so the server reads `9` as an integer and `0.5` as a numeric. labkit
gives each parameter the type of that literal, so that the server chooses the same operators and functions.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from labkit.loadgen.workloads.script.values import INT64_MAX, INT64_MIN

UNTYPED, BOOL, INT8, INT4, NUMERIC = 0, 16, 20, 23, 1700  # type OIDs
INTEGER_TYPES: Final = (INT4, INT8)
_LITERAL_TYPES: Final = (BOOL, INT8, INT4, NUMERIC)
# Digits with a leading zero, such as a postcode, are treated as text.
_LITERAL: Final = re.compile(
    rb"(?P<integer>-?(?:0|[1-9]\d{0,18}))|(?P<boolean>true|false)|-?(?:(?:0|[1-9]\d*)(?:\.\d*)?|\.\d+)(?:e[-+]?\d+)?",
    re.IGNORECASE,
)


def infer_literal_type(text: bytes) -> int:
    """Return the type OID that `text` has as an SQL literal; UNTYPED if it is neither a number nor a boolean."""
    match = _LITERAL.fullmatch(text)
    if not match:
        return UNTYPED
    if not match["integer"]:
        return BOOL if match["boolean"] else NUMERIC
    number = int(text)
    return INT4 if -(2**31) <= number < 2**31 else INT8 if INT64_MIN <= number <= INT64_MAX else NUMERIC


def find_most_common_type(texts: Iterable[bytes | None]) -> int:
    """Return the type OID to prepare a parameter with: the most common type among a sample of its values."""
    counts = Counter(infer_literal_type(text) for text in texts if text is not None)
    if INT8 in counts:
        counts[INT8] += counts.pop(INT4, 0)
    return counts.most_common(1)[0][0] if counts else INT4


def choose_types_for_values(prepared: tuple[int, ...], parameters: Sequence[bytes | None]) -> tuple[int, ...]:
    """Return the type OIDs to send `parameters` with: the `prepared` type of each, unless its value needs another."""
    types = prepared
    for index, text in enumerate(parameters):
        current = prepared[index]
        if text is None or (current in INTEGER_TYPES and len(text) < 10 and text.isdigit() and text[0] != 48):
            continue  # keep the type for NULL, and for a short integer that does not begin with "0" (ASCII 48)
        if (
            current in _LITERAL_TYPES
            and (needed := infer_literal_type(text)) != current
            and (needed, current) != INTEGER_TYPES
        ):
            types = (*types[:index], needed, *types[index + 1 :])
    return types
