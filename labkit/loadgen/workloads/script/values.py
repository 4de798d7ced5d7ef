"""The value types, operators and deterministic functions of pgbench expressions.

A value is NULL (None), a boolean, a 64-bit integer, a double, or a string from `-D` or \\gset. The semantics follow
PostgreSQL's src/bin/pgbench/pgbench.c, and tests compare them with a real pgbench.
"""

import math
import operator
import re
from collections.abc import Callable
from typing import Any, Final

import numpy as np

Value = None | bool | int | float | str

INT64_MIN, INT64_MAX = -(2**63), 2**63 - 1
_UINT64_MASK: Final = 2**64 - 1
_PREFIX_KEYWORDS = {"true": True, "yes": True, "false": False, "no": False}
_NON_FINITE = {"inf": b"Infinity", "-inf": b"-Infinity", "nan": b"NaN"}
_KEEP_INVALID_BYTES = "surrogateescape"
_EXACT_KEYWORDS = {"on": True, "off": False, "of": False, "null": None}


class ScriptError(Exception):
    """A run-time error in an expression or command, which ends the current run of the script."""

    def __init__(self, message: str, without_value: str = "") -> None:
        """`without_value` is what a run stores if `message` quotes a value, which may come from the user's rows."""
        super().__init__(message)
        self.without_value = without_value


def parse_value(text: str) -> Value:
    """Convert a string from `-D` or \\gset to NULL, a boolean or a number. Raises ScriptError."""
    word = text.lower()
    if word in _EXACT_KEYWORDS:
        return _EXACT_KEYWORDS[word]
    if word and (full_word := next((full_word for full_word in _PREFIX_KEYWORDS if full_word.startswith(word)), None)):
        return _PREFIX_KEYWORDS[full_word]
    if re.fullmatch(r"\s*[-+]?[0-9]+", text):
        return check_int64(int(text), text)
    try:
        return float(text.replace("_", "?"))  # float() would accept 1_000, which pgbench rejects
    except ValueError:
        raise ScriptError(
            f"{text!r} is neither a number nor a boolean", "a text is neither a number nor a boolean"
        ) from None


def encode_parameter(value: Value) -> bytes | None:
    """Encode a value as a statement parameter in text format; None is NULL."""
    if type(value) is int:  # the common case
        return b"%d" % value
    if value is None:
        return None
    if value is True or value is False:
        return b"true" if value else b"false"
    if isinstance(value, float):
        return b"%.15g" % value if math.isfinite(value) else _NON_FINITE[str(value)]
    return str(value).encode(errors=_KEEP_INVALID_BYTES)


def decode_text(text: bytes) -> str:
    """Decode text from a server. Non-UTF-8 bytes from an SQL_ASCII database are preserved for sending back."""
    return text.decode(errors=_KEEP_INVALID_BYTES)


def check_int64(number: int, what: str) -> int:
    """Return `number`. Raises ScriptError if it does not fit into a signed 64-bit integer."""
    if INT64_MIN <= number <= INT64_MAX:
        return number
    raise ScriptError(f"{what} is out of range for a bigint", "a number is out of range for a bigint")


def _wrap_to_int64(number: int) -> int:
    """Return the lowest 64 bits as a signed integer."""
    return ((number + 2**63) & _UINT64_MASK) - 2**63


def get_type_name(value: Value) -> str:
    """Return the name of the value's type, for error messages."""
    return {type(None): "null", bool: "boolean", int: "integer", float: "double", str: "text"}[type(value)]


def to_boolean(value: Value) -> bool:
    if isinstance(value, bool):
        return value
    problem = f"a boolean is needed, not the {get_type_name(value)}"
    raise ScriptError(f"{problem} {value}", f"{problem} …")


def to_integer(value: Value) -> int:
    if type(value) is int:
        return value
    if isinstance(value, float):
        if math.isfinite(value) and INT64_MIN <= (nearest := round(value)) <= INT64_MAX:
            return nearest
        raise ScriptError(f"the double {value:g} does not fit into a bigint", "a double does not fit into a bigint")
    if value is None:
        raise ScriptError("a number is needed, not null")
    problem = f"a number is needed, not the {get_type_name(value)}"
    raise ScriptError(f"{problem} {value}", f"{problem} …")


def to_double(value: Value) -> float:
    return value if isinstance(value, float) else float(to_integer(value))


def is_true(value: Value) -> bool:
    """Return whether a value counts as true in \\if or CASE. Zero and NULL count as false."""
    return bool(value)


# -- operators --------------------------------------------------------------------------------------------------------


def _make_arithmetic_operator(symbol: str, operation: Callable[[Any, Any], Any]) -> Callable[[Value, Value], Value]:
    def apply_operator(a: Value, b: Value) -> Value:
        if type(a) is int and type(b) is int:
            return check_int64(operation(a, b), f"{a} {symbol} {b}")
        if isinstance(a, float) or isinstance(b, float):
            return float(operation(to_double(a), to_double(b)))
        return check_int64(operation(to_integer(a), to_integer(b)), f"{a} {symbol} {b}")

    return apply_operator


def _make_comparison_operator(operation: Callable[[Any, Any], bool]) -> Callable[[Value, Value], Value]:
    def compare(a: Value, b: Value) -> Value:
        if isinstance(a, float) or isinstance(b, float):
            return operation(to_double(a), to_double(b))
        return operation(to_integer(a), to_integer(b))

    return compare


def _divide(a: Value, b: Value) -> Value:
    if isinstance(a, float) or isinstance(b, float):
        return _call_with_c_semantics(operator.truediv, np.divide, to_double(a), to_double(b))
    dividend, divisor = to_integer(a), _require_nonzero_divisor(b)
    # Truncate towards zero as C does; Python's // rounds down.
    quotient = abs(dividend) // abs(divisor)
    return check_int64(quotient if (dividend < 0) == (divisor < 0) else -quotient, f"{a} / {b}")


def _compute_remainder(a: Value, b: Value) -> Value:
    """Return `a % b` with the sign of the dividend, as in C."""
    dividend, divisor = to_integer(a), _require_nonzero_divisor(b)
    rest = abs(dividend) % abs(divisor)
    return -rest if dividend < 0 else rest


def _require_nonzero_divisor(value: Value) -> int:
    if (divisor := to_integer(value)) == 0:
        raise ScriptError("division by zero")
    return divisor


def _make_bitwise_operator(operation: Callable[[int, int], int]) -> Callable[[Value, Value], Value]:
    return lambda a, b: operation(to_integer(a), to_integer(b))


def evaluate_is(a: Value, b: Value) -> Value:
    """Evaluate `a IS b`, where b is NULL, true or false."""
    return type(a) is type(b) and a == b


# -- functions --------------------------------------------------------------------------------------------------------


def _call_with_c_semantics(function: Callable[..., float], fallback: Callable[..., Any], *values: float) -> float:
    """Call a math function. Where Python raises an error, return infinity or NaN from `fallback`, as C would."""
    try:
        return function(*values)
    except ValueError, ArithmeticError:
        with np.errstate(all="ignore"):
            return float(fallback(*values))


def _make_double_function(function: Callable[..., float], fallback: Callable[..., Any]) -> Callable[..., Value]:
    return lambda *values: _call_with_c_semantics(function, fallback, *map(to_double, values))


def _compute_absolute_value(value: Value) -> Value:
    return abs(value) if isinstance(value, float) else check_int64(abs(to_integer(value)), f"abs({value})")


def _make_extremum_function(select: Callable[..., Any]) -> Callable[..., Value]:
    def select_extremum(*values: Value) -> Value:
        convert = to_double if any(isinstance(value, float) for value in values) else to_integer
        result: Value = select(map(convert, values))
        return result

    return select_extremum


def hash_murmur2(value: Value, seed: Value) -> Value:
    """Return MurmurHash64A of the integer's eight bytes (Austin Appleby's MurmurHash2)."""
    factor, rotation = 0xC6A4A7935BD1E995, 47
    key = to_integer(value) * factor & _UINT64_MASK
    key = (key ^ key >> rotation) * factor & _UINT64_MASK
    mixed = ((to_integer(seed) & _UINT64_MASK) ^ 8 * factor & _UINT64_MASK ^ key) * factor & _UINT64_MASK
    mixed = (mixed ^ mixed >> rotation) * factor & _UINT64_MASK
    return _wrap_to_int64(mixed ^ mixed >> rotation)


def hash_fnv1a(value: Value, seed: Value) -> Value:
    """Return FNV-1a (Fowler, Noll, Vo) of the integer's eight bytes in little-endian order."""
    mixed = 0xCBF29CE484222325 ^ to_integer(seed) & _UINT64_MASK
    for byte in (to_integer(value) & _UINT64_MASK).to_bytes(8, "little"):
        mixed = (mixed ^ byte) * 0x100000001B3 & _UINT64_MASK
    return _wrap_to_int64(mixed)


OPERATORS: Final[dict[str, Callable[..., Value]]] = {
    "+": _make_arithmetic_operator("+", operator.add),
    "-": _make_arithmetic_operator("-", operator.sub),
    "*": _make_arithmetic_operator("*", operator.mul),
    "/": _divide,
    "%": _compute_remainder,
    "<": _make_comparison_operator(operator.lt),
    "<=": _make_comparison_operator(operator.le),
    "=": _make_comparison_operator(operator.eq),
    "<>": _make_comparison_operator(operator.ne),
    "&": _make_bitwise_operator(operator.and_),
    "|": _make_bitwise_operator(operator.or_),
    "#": _make_bitwise_operator(operator.xor),
    "<<": _make_bitwise_operator(lambda a, b: _wrap_to_int64(a << (b & 63))),
    ">>": _make_bitwise_operator(lambda a, b: a >> (b & 63)),
    "not": lambda a: not to_boolean(a),
}
"""The operators by symbol. All are strict: the evaluator returns NULL if an operand is NULL."""

FUNCTIONS: Final[dict[str, Callable[..., Value]]] = {
    "abs": _compute_absolute_value,
    "double": to_double,
    "exp": _make_double_function(math.exp, np.exp),
    "greatest": _make_extremum_function(max),
    "hash_fnv1a": hash_fnv1a,
    "hash_murmur2": hash_murmur2,
    "int": to_integer,
    "least": _make_extremum_function(min),
    "ln": _make_double_function(math.log, np.log),
    "mod": _compute_remainder,
    "pi": lambda: math.pi,
    "power": _make_double_function(math.pow, np.power),
    "sqrt": _make_double_function(math.sqrt, np.sqrt),
}
"""The deterministic functions by name, except `permute`. Each returns NULL if an argument is NULL."""
