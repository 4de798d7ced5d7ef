"""The shell's parameter expansion and `test`, for values that may be partly unknown."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase

# Markers inside values.
UNKNOWN = "\0"  # any text
SEPARATOR = "\1"  # the end of a field
QUOTED = "\2"  # keeps a field that is empty

Status = bool | None  # whether a command succeeds; None if that is unknown


def negate(status: Status) -> Status:
    return None if status is None else not status


def split_fields(value: str) -> list[str]:
    return [field.replace(QUOTED, "") for field in value.split(SEPARATOR) if field]


def join_fields(fields: Sequence[str]) -> str:
    return SEPARATOR.join(QUOTED + field for field in fields)


def match_patterns(value: str, patterns: Sequence[str]) -> Status:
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
            pass
        case "-" | ":-" | "=" | ":=":
            return text if is_set else operand
        case "+" | ":+":
            return operand if is_set else ""
        case "%" if set(operand).isdisjoint("*?[$\\" + QUOTED + UNKNOWN):
            return text.removesuffix(operand)
        case "::" if len(operands) == 2 and all(map(str.isdecimal, operands)):
            return text[int(operands[0]) :][: int(operands[1])]
    return UNKNOWN


def evaluate_test(words: Sequence[str], test_file: Callable[[str, str], Status]) -> Status:
    """Evaluate the arguments of `test`, `[` or `[[`."""
    for connectives, decisive in ((("-o", "||"), True), (("-a", "&&"), False)):
        for index in range(1, len(words) - 1):
            before = words[:index]
            if words[index] in connectives and before[-1] != "!" and before.count("(") == before.count(")"):
                values = {evaluate_test(part, test_file) for part in (before, words[index + 1 :])}
                return decisive if decisive in values else None if None in values else not decisive
    match words:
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
        case [left, "=" | "==" | "!=" as sign, right]:
            return negate(match_patterns(left, [right])) if sign == "!=" else match_patterns(left, [right])
        case [left, "-eq" | "-ne" | "-lt" | "-le" | "-gt" | "-ge" as sign, right]:
            if left.isdecimal() and right.isdecimal():
                return bool(getattr(operator, sign[1:])(int(left), int(right)))
    return None if words else False
