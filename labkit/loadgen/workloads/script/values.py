"""The values of pgbench's expressions, and what its operators and functions make of them.

A value is NULL (None), a boolean, a 64-bit integer, a double, or a text that came from outside: `-D`, \\gset. What they
become is defined by postgres' src/bin/pgbench/pgbench.c, and tests check this against a real pgbench.
"""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Callable
from typing import Any, Final

import numpy as np

Value = None | bool | int | float | str

LOWEST, HIGHEST = -(2**63), 2**63 - 1
_ALL_ONES: Final = 2**64 - 1
_WORDS = {"true": True, "yes": True, "false": False, "no": False}
_ENDLESS = {"inf": b"Infinity", "-inf": b"-Infinity", "nan": b"NaN"}
_BYTES = "surrogateescape"
_WHOLE_WORDS = {"on": True, "off": False, "of": False, "null": None}


class ScriptError(Exception):
    """An expression has no value, or a command cannot be done: the run of the script ends there."""


def from_text(text: str) -> Value:
    """What a text from outside stands for in an expression. Raises ScriptError."""
    word = text.lower()
    if word in _WHOLE_WORDS:
        return _WHOLE_WORDS[word]
    if word and (whole := next((whole for whole in _WORDS if whole.startswith(word)), None)):
        return _WORDS[whole]
    if re.fullmatch(r"\s*[-+]?[0-9]+", text):
        return in_range(int(text), text)
    try:
        return float(text.replace("_", "?"))  # Python alone takes 1_000 for a number
    except ValueError:
        raise ScriptError(f"{text!r} is neither a number nor a boolean") from None


def as_text(value: Value) -> bytes | None:
    """A value as a statement's parameter in text format; None is NULL."""
    if type(value) is int:  # as nearly all are
        return b"%d" % value
    if value is None:
        return None
    if value is True or value is False:
        return b"true" if value else b"false"
    if isinstance(value, float):
        return b"%.15g" % value if math.isfinite(value) else _ENDLESS[str(value)]
    return str(value).encode(errors=_BYTES)


def decoded(text: bytes) -> str:
    """A text that a server gave. Where a database has no encoding it may be no UTF-8, and goes back as it came."""
    return text.decode(errors=_BYTES)


def in_range(number: int, what: str) -> int:
    """Raises ScriptError if the number does not fit into 64 bits."""
    if LOWEST <= number <= HIGHEST:
        return number
    raise ScriptError(f"{what} is out of range for a bigint")


def _wrapped(number: int) -> int:
    """The lowest 64 bits, with a sign."""
    return ((number + 2**63) & _ALL_ONES) - 2**63


def kind(value: Value) -> str:
    """The name of its type."""
    return {type(None): "null", bool: "boolean", int: "integer", float: "double", str: "text"}[type(value)]


def boolean(value: Value) -> bool:
    if isinstance(value, bool):
        return value
    raise ScriptError(f"a boolean is needed, not the {kind(value)} {value}")


def integer(value: Value) -> int:
    if type(value) is int:
        return value
    if isinstance(value, float):
        if math.isfinite(value) and LOWEST <= (nearest := round(value)) <= HIGHEST:
            return nearest
        raise ScriptError(f"the double {value:g} does not fit into a bigint")
    raise ScriptError(f"a number is needed, not {'null' if value is None else f'the {kind(value)} {value}'}")


def double(value: Value) -> float:
    return value if isinstance(value, float) else float(integer(value))


def truth(value: Value) -> bool:
    """Whether a condition holds: zero and NULL are false."""
    return bool(value)


# -- operators --------------------------------------------------------------------------------------------------------


def _arithmetic(symbol: str, of: Callable[[Any, Any], Any]) -> Callable[[Value, Value], Value]:
    def calculated(a: Value, b: Value) -> Value:
        if type(a) is int and type(b) is int:
            return in_range(of(a, b), f"{a} {symbol} {b}")
        if isinstance(a, float) or isinstance(b, float):
            return float(of(double(a), double(b)))
        return in_range(of(integer(a), integer(b)), f"{a} {symbol} {b}")

    return calculated


def _compared(of: Callable[[Any, Any], bool]) -> Callable[[Value, Value], Value]:
    def compared(a: Value, b: Value) -> Value:
        if isinstance(a, float) or isinstance(b, float):
            return of(double(a), double(b))
        return of(integer(a), integer(b))

    return compared


def _divided(a: Value, b: Value) -> Value:
    if isinstance(a, float) or isinstance(b, float):
        return _as_in_c(operator.truediv, np.divide, double(a), double(b))
    dividend, divisor = integer(a), _divisor(b)
    # Towards zero, as C does; Python rounds down.
    quotient = abs(dividend) // abs(divisor)
    return in_range(quotient if (dividend < 0) == (divisor < 0) else -quotient, f"{a} / {b}")


def _remainder(a: Value, b: Value) -> Value:
    """Has the dividend's sign."""
    dividend, divisor = integer(a), _divisor(b)
    rest = abs(dividend) % abs(divisor)
    return -rest if dividend < 0 else rest


def _divisor(value: Value) -> int:
    if (divisor := integer(value)) == 0:
        raise ScriptError("division by zero")
    return divisor


def _bits(of: Callable[[int, int], int]) -> Callable[[Value, Value], Value]:
    return lambda a, b: of(integer(a), integer(b))


def same(a: Value, b: Value) -> Value:
    """`a IS b`, where b is NULL, true or false."""
    return type(a) is type(b) and a == b


# -- functions --------------------------------------------------------------------------------------------------------


def _as_in_c(of: Callable[..., float], in_c: Callable[..., Any], *values: float) -> float:
    """A function of Python's, and where that refuses, what C has: an infinity, or not a number."""
    try:
        return of(*values)
    except (ValueError, ArithmeticError):
        with np.errstate(all="ignore"):
            return float(in_c(*values))


def _of_doubles(of: Callable[..., float], in_c: Callable[..., Any]) -> Callable[..., Value]:
    return lambda *values: _as_in_c(of, in_c, *map(double, values))


def _absolute(value: Value) -> Value:
    return abs(value) if isinstance(value, float) else in_range(abs(integer(value)), f"abs({value})")


def _extreme(of: Callable[..., Any]) -> Callable[..., Value]:
    def extreme(*values: Value) -> Value:
        as_one = double if any(isinstance(value, float) for value in values) else integer
        found: Value = of(map(as_one, values))
        return found

    return extreme


def hash_murmur2(value: Value, seed: Value) -> Value:
    """MurmurHash64A of the integer's eight bytes (Austin Appleby's MurmurHash2)."""
    factor, rotation = 0xC6A4A7935BD1E995, 47
    key = integer(value) * factor & _ALL_ONES
    key = (key ^ key >> rotation) * factor & _ALL_ONES
    mixed = ((integer(seed) & _ALL_ONES) ^ 8 * factor & _ALL_ONES ^ key) * factor & _ALL_ONES
    mixed = (mixed ^ mixed >> rotation) * factor & _ALL_ONES
    return _wrapped(mixed ^ mixed >> rotation)


def hash_fnv1a(value: Value, seed: Value) -> Value:
    """FNV-1a of the integer's eight bytes, the lowest first (Fowler, Noll, Vo)."""
    mixed = 0xCBF29CE484222325 ^ integer(seed) & _ALL_ONES
    for byte in (integer(value) & _ALL_ONES).to_bytes(8, "little"):
        mixed = (mixed ^ byte) * 0x100000001B3 & _ALL_ONES
    return _wrapped(mixed)


OPERATORS: Final[dict[str, Callable[..., Value]]] = {
    "+": _arithmetic("+", operator.add),
    "-": _arithmetic("-", operator.sub),
    "*": _arithmetic("*", operator.mul),
    "/": _divided,
    "%": _remainder,
    "<": _compared(operator.lt),
    "<=": _compared(operator.le),
    "=": _compared(operator.eq),
    "<>": _compared(operator.ne),
    "&": _bits(operator.and_),
    "|": _bits(operator.or_),
    "#": _bits(operator.xor),
    "<<": _bits(lambda a, b: _wrapped(a << (b & 63))),
    ">>": _bits(lambda a, b: a >> (b & 63)),
    "not": lambda a: not boolean(a),
}
"""By symbol. They return NULL for NULL."""

FUNCTIONS: Final[dict[str, Callable[..., Value]]] = {
    "abs": _absolute,
    "double": double,
    "exp": _of_doubles(math.exp, np.exp),
    "greatest": _extreme(max),
    "hash_fnv1a": hash_fnv1a,
    "hash_murmur2": hash_murmur2,
    "int": integer,
    "least": _extreme(min),
    "ln": _of_doubles(math.log, np.log),
    "mod": _remainder,
    "pi": lambda: math.pi,
    "power": _of_doubles(math.pow, np.power),
    "sqrt": _of_doubles(math.sqrt, np.sqrt),
}
"""Functions that depend only on their arguments; `permute` is in randoms.py. They return NULL for NULL."""
