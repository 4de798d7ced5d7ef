"""The shell's parameter expansion and `test`, for values that may be partly unknown."""

import operator
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase

# Markers inside values.
UNKNOWN = "\0"  # any text
SEPARATOR = "\1"  # the end of a field
QUOTED = "\2"  # keeps a field that is empty

Status = bool | None  # whether a command succeeds; None if that is unknown

_INTEGER_COMPARISONS: Mapping[str, Callable[[int, int], bool]] = {
    "-eq": operator.eq,
    "-ne": operator.ne,
    "-lt": operator.lt,
    "-le": operator.le,
    "-gt": operator.gt,
    "-ge": operator.ge,
}


def negate(status: Status) -> Status:
    return None if status is None else not status


def split_fields(value: str) -> list[str]:
    return [field.replace(QUOTED, "") for field in value.split(SEPARATOR) if field]


def join_fields(fields: Sequence[str]) -> str:
    return SEPARATOR.join(QUOTED + field for field in fields)


def match_patterns(value: str, patterns: Sequence[str]) -> Status:
    """Return whether a value matches any of the globs. Extended globs such as `@(a|b)` are not evaluated."""
    has_extglob = any("(" in pattern for pattern in patterns)
    if "*" not in patterns and (has_extglob or UNKNOWN in value + "".join(patterns)):
        return None
    return any(fnmatchcase(value, pattern) for pattern in patterns)


def expand_parameter(value: str | None, modifier: str, operands: Sequence[str]) -> str:
    """Return the result of an expansion such as ${name:-operand}. `value` is None if the variable is unset."""
    text, operand = value or "", "".join(operands)
    is_set = bool(value) if modifier.startswith(":") else value is not None
    match modifier:
        case "" | "?" | ":?":
            return text
        case _ if UNKNOWN in text:
            return UNKNOWN
        case "-" | ":-" | "=" | ":=":
            return text if is_set else operand
        case "+" | ":+":
            return operand if is_set else ""
        case "%" if set(operand).isdisjoint("*?[$\\" + QUOTED + UNKNOWN):  # a literal suffix: ${name%/}
            return text.removesuffix(operand)
        case "::" if len(operands) == 2 and all(map(str.isdecimal, operands)):  # ${name:0:1}
            offset, length = map(int, operands)
            return text[offset : offset + length]
    return UNKNOWN


def evaluate_test(words: Sequence[str], test_file: Callable[[str, str], Status]) -> Status:
    """Evaluate the arguments of `test`, `[` or `[[`."""
    for connectives, combine in ((("-o", "||"), _either), (("-a", "&&"), _both)):  # the lowest precedence first
        if index := _find_connective(words, connectives):
            return combine(evaluate_test(words[:index], test_file), evaluate_test(words[index + 1 :], test_file))
    match words:
        case []:
            return False
        case ["!", *rest]:
            return negate(evaluate_test(rest, test_file))
        case ["(", *rest, ")"]:
            return evaluate_test(rest, test_file)
        case ["-z", text]:
            return negate(evaluate_test([text], test_file))
        case [text] | ["-n", text]:
            return None if text.startswith(UNKNOWN) else bool(text)
        case [option, path]:
            return test_file(option, path)
        case [left, comparison, right]:
            return _compare(left, comparison, right)
    return None


def _find_connective(words: Sequence[str], connectives: Sequence[str]) -> int | None:
    """Return the index of the first connective that joins two expressions outside parentheses."""
    for index in range(1, len(words) - 1):
        before = words[:index]
        is_unary = before[-1] == "!"  # In `! -a path`, -a is a file test.
        is_nested = before.count("(") != before.count(")")
        if words[index] in connectives and not is_unary and not is_nested:
            return index
    return None


def _either(left: Status, right: Status) -> Status:
    """Return `left OR right` in three-valued logic, as in SQL."""
    if left or right:
        return True
    return None if None in (left, right) else False


def _both(left: Status, right: Status) -> Status:
    """Return `left AND right` in three-valued logic, as in SQL."""
    if False in (left, right):
        return False
    return None if None in (left, right) else True


def _compare(left: str, comparison: str, right: str) -> Status:
    """Evaluate a binary test such as `a = b` or `1 -lt 2`."""
    if comparison in ("=", "=="):
        return match_patterns(left, [right])
    if comparison == "!=":
        return negate(match_patterns(left, [right]))
    if comparison in _INTEGER_COMPARISONS and left.isdecimal() and right.isdecimal():
        return _INTEGER_COMPARISONS[comparison](int(left), int(right))
    return None
