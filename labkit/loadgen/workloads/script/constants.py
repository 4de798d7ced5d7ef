"""The types of a statement's parameters.

Plain `pgbench -f` writes a value into the statement, where the server takes `9` for an integer and `0.5` for a numeric.
A parameter gets the type that such a constant has, so that the same operators and functions are chosen.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from labkit.loadgen.workloads.script.values import HIGHEST, LOWEST

UNTYPED, BOOL, INT8, INT4, NUMERIC = 0, 16, 20, 23, 1700  # OIDs
WHOLE: Final = (INT4, INT8)
_OF_CONSTANTS: Final = (BOOL, INT8, INT4, NUMERIC)
# With a leading zero it is a postcode rather than a number.
_CONSTANT: Final = re.compile(
    rb"(?P<whole>-?(?:0|[1-9]\d{0,18}))|(?P<truth>true|false)|-?(?:(?:0|[1-9]\d*)(?:\.\d*)?|\.\d+)(?:e[-+]?\d+)?",
    re.IGNORECASE,
)


def type_of(text: bytes) -> int:
    """The type of a constant that is written so; UNTYPED if it is neither a number nor a boolean."""
    match = _CONSTANT.fullmatch(text)
    if not match:
        return UNTYPED
    if not match["whole"]:
        return BOOL if match["truth"] else NUMERIC
    number = int(text)
    return INT4 if -(2**31) <= number < 2**31 else INT8 if LOWEST <= number <= HIGHEST else NUMERIC


def usual_type(texts: Iterable[bytes | None]) -> int:
    """The type to prepare a parameter with, if these are some of its values."""
    found = Counter(type_of(text) for text in texts if text is not None)
    if INT8 in found:
        found[INT8] += found.pop(INT4, 0)
    return found.most_common(1)[0][0] if found else INT4


def types_for(prepared: tuple[int, ...], parameters: Sequence[bytes | None]) -> tuple[int, ...]:
    """The types to send these values with: those that the statement was prepared with, as far as they fit."""
    types = prepared
    for at, text in enumerate(parameters):
        has = prepared[at]
        if text is None or (has in WHOLE and len(text) < 10 and text.isdigit() and text[0] != 48):  # as nearly all do
            continue
        if has in _OF_CONSTANTS and (needs := type_of(text)) != has and (needs, has) != WHOLE:
            types = (*types[:at], needs, *types[at + 1 :])
    return types
