"""The expressions of \\set, \\if and \\elif: text into a tree.

Precedence is that of postgres' src/bin/pgbench/exprparse.y, from loose to tight: or; and; not; is; comparisons, which
do not chain; bits; + and -; * / %; signs.
"""

from __future__ import annotations

import difflib
import re
from dataclasses import dataclass
from typing import Final, NamedTuple

from labkit.loadgen.workloads.script.values import HIGHEST, Value
from labkit.results.checkers.expectations import NAME, WORD


class Wrong(Exception):
    """Something in a script is wrong, at an offset of its text."""

    def __init__(self, at: int, why: str) -> None:
        self.at, self.why = at, why
        super().__init__(why)


@dataclass(frozen=True)
class Constant:
    value: Value


@dataclass(frozen=True)
class Variable:
    name: str
    at: int
    """Its position in the script."""


@dataclass(frozen=True)
class Call:
    """An operator or a function: `case` has conditions and values in turn, and the last value for all other cases."""

    function: str
    arguments: tuple[Expression, ...]


Expression = Constant | Variable | Call

DEFAULT_SEED = "default_seed"
MAX_DEPTH: Final = 200
"""Parsing and evaluation are recursive, and must stay within Python's recursion limit."""
_TOO_DEEP: Final = (
    f"the expression is nested more than {MAX_DEPTH} levels deep, counting parentheses, operators, functions and CASE; "
    "split it into several \\set commands"
)
_ARGUMENTS: Final = {
    **dict.fromkeys(("abs", "double", "exp", "int", "ln", "sqrt"), (1, 1)),
    **dict.fromkeys(("mod", "pow", "power", "random"), (2, 2)),
    **dict.fromkeys(("random_exponential", "random_gaussian", "random_zipfian"), (3, 3)),
    **dict.fromkeys(("hash", "hash_murmur2", "hash_fnv1a"), (1, 2)),
    **dict.fromkeys(("greatest", "least"), (1, 16)),
    "permute": (2, 3),
    "pi": (0, 0),
}
"""How many each function takes, at least and at most."""
_SEEDED: Final = {"hash": 2, "hash_murmur2": 2, "hash_fnv1a": 2, "permute": 3}
"""Those with a seed as their last argument, if they have so many; else it is `default_seed`."""
_OTHER_NAMES: Final = {"pow": "power", "hash": "hash_murmur2", "!=": "<>"}

_OR, _AND, _NOT, _IS, _COMPARISON, _BITS, _SUM, _PRODUCT, _SIGN = range(1, 10)
_BINARY: Final = {
    "or": _OR,
    "and": _AND,
    **dict.fromkeys(("<", "<=", ">", ">=", "=", "<>", "!="), _COMPARISON),
    **dict.fromkeys(("|", "#", "&", "<<", ">>"), _BITS),
    **dict.fromkeys("+-", _SUM),
    **dict.fromkeys("*/%", _PRODUCT),
}
_KEYWORDS: Final = {"and", "or", "not", "is", "isnull", "notnull", "case", "when", "then", "else", "end"}
_LITERALS: Final[dict[str, Value]] = {"null": None, "true": True, "false": False}
_TOKEN: Final = re.compile(
    rf"""(?P<blank>(?:[ \t\r\f\v]|\\\r?\n)+)
      | (?P<double>[0-9]+(?:\.[0-9]*(?:[eE][-+]?[0-9]+)?|[eE][-+]?[0-9]+)|\.[0-9]+(?:[eE][-+]?[0-9]+)?)
      | (?P<integer>[0-9]+)
      | :(?P<variable>{WORD})
      | (?P<word>{NAME})
      | (?P<symbol><>|!=|<=|>=|<<|>>|[-+*/%=<>|&\#~(),])
      | (?P<other>.)""",
    re.VERBOSE | re.DOTALL,
)


class _Token(NamedTuple):
    kind: str
    text: str
    at: int


def parse(script: str, begin: int, end: int) -> Expression:
    """Parse a part of a script as an expression. Raises Wrong."""
    expression = _Parser(script, begin, end).whole()
    level = [expression]
    for _ in range(MAX_DEPTH + 1):  # a chain such as 1 + 1 + … is parsed in a loop, but gives a deep tree
        level = [argument for each in level if isinstance(each, Call) for argument in each.arguments]
        if not level:
            return expression
    raise Wrong(begin, _TOO_DEEP)


class _Parser:
    def __init__(self, script: str, begin: int, end: int) -> None:
        found = (
            _Token(str(match.lastgroup), match[str(match.lastgroup)], match.start())
            for match in _TOKEN.finditer(script, begin, end)
        )
        self._tokens = [
            token._replace(kind="symbol", text=token.text.lower())
            if token.kind == "word" and token.text.lower() in _KEYWORDS
            else token
            for token in found
            if token.kind != "blank"
        ]
        self._tokens.append(_Token("end", "", end))
        self._next = self._depth = 0

    def whole(self) -> Expression:
        found = self._expression(0)
        if self._token.kind != "end":
            raise self._unexpected("an operator")
        return found

    @property
    def _token(self) -> _Token:
        return self._tokens[self._next]

    def _take(self) -> _Token:
        self._next += 1
        return self._tokens[self._next - 1]

    def _takes(self, symbol: str) -> bool:
        """Take this symbol if it is the next."""
        found = self._token.kind == "symbol" and self._token.text == symbol
        self._next += found
        return found

    def _expect(self, symbol: str) -> None:
        if not self._takes(symbol):
            raise self._unexpected(f"`{symbol}`")

    def _unexpected(self, wanted: str) -> Wrong:
        token = self._token
        if token.kind == "end":
            return Wrong(token.at, f"the expression ends where {wanted} should follow")
        return Wrong(token.at, f"{token.text!r} where {wanted} should be")

    def _expression(self, loosest: int) -> Expression:
        """An operand, and every operator after it that binds at least as tightly."""
        if self._depth > MAX_DEPTH:
            raise Wrong(self._token.at, _TOO_DEEP)
        self._depth += 1
        left = self._operand()
        while self._token.kind == "symbol":
            symbol = self._token.text
            if symbol in ("is", "isnull", "notnull") and loosest <= _IS:
                left = self._tested(left)
                continue
            level = _BINARY.get(symbol)
            if level is None or level < loosest:
                break
            self._take()
            right = self._expression(level + 1)
            if level == _COMPARISON and self._token.kind == "symbol" and _BINARY.get(self._token.text) == level:
                raise Wrong(self._token.at, f"{self._token.text!r} after another comparison: use parentheses")
            if symbol in (">", ">="):
                left, right, symbol = right, left, symbol.replace(">", "<")
            left = Call(_OTHER_NAMES.get(symbol, symbol), (left, right))
        self._depth -= 1
        return left

    def _tested(self, value: Expression) -> Expression:
        """`value IS [NOT] NULL | TRUE | FALSE`, or one of the two short forms."""
        word = self._take().text
        negated, against = word == "notnull", Constant(None)
        if word == "is":
            negated = self._takes("not")
            if self._token.kind != "word" or self._token.text.lower() not in _LITERALS:
                raise self._unexpected("null, true or false")
            against = Constant(_LITERALS[self._take().text.lower()])
        test = Call("is", (value, against))
        return Call("not", (test,)) if negated else test

    def _operand(self) -> Expression:
        token = self._token
        if token.kind == "symbol":
            return self._signed_or_enclosed()
        if token.kind in ("end", "other"):
            raise self._unexpected("a value")
        self._take()
        if token.kind == "variable":
            return Variable(token.text, token.at)
        if token.kind == "double":
            return Constant(float(token.text))
        if token.kind == "integer":
            return Constant(self._in_range(int(token.text), token))
        if token.text.lower() in _LITERALS:
            return Constant(_LITERALS[token.text.lower()])
        return self._called(token)

    def _in_range(self, number: int, token: _Token) -> int:
        before = self._tokens[self._next - 2] if self._next > 1 else token
        if number > HIGHEST + (before.text == "-"):
            raise Wrong(token.at, f"{token.text} does not fit into a bigint")
        return number

    def _signed_or_enclosed(self) -> Expression:
        if self._takes("("):
            found = self._expression(0)
            self._expect(")")
            return found
        if self._takes("+"):
            return self._expression(_SIGN)
        if self._takes("-"):
            value = self._expression(_SIGN)
            if value == Constant(HIGHEST + 1):
                return Constant(-HIGHEST - 1)
            return Call("-", (Constant(0), value))
        if self._takes("~"):
            return Call("#", (Constant(-1), self._expression(_BITS + 1)))
        if self._takes("not"):
            return Call("not", (self._expression(_NOT),))
        if self._takes("case"):
            return self._cases()
        raise self._unexpected("a value")

    def _cases(self) -> Expression:
        found: list[Expression] = []
        self._expect("when")
        while True:
            found.append(self._expression(0))
            self._expect("then")
            found.append(self._expression(0))
            if not self._takes("when"):
                break
        found.append(self._expression(0) if self._takes("else") else Constant(None))
        self._expect("end")
        return Call("case", tuple(found))

    def _called(self, name: _Token) -> Expression:
        function = name.text.lower()
        if function == "debug":
            raise Wrong(name.at, "function debug is not supported: it would print a line for every request")
        if function not in _ARGUMENTS:
            near = difflib.get_close_matches(function, _ARGUMENTS, n=1)
            is_variable = self._token.text != "("
            hint = f"did you mean {near[0]}?" if near else f"there are: {', '.join(sorted(_ARGUMENTS))}"
            raise Wrong(
                name.at,
                f"{name.text!r} is not a value; a variable is written with a colon, :{name.text}"
                if is_variable and not near
                else f"function {name.text!r} does not exist; {hint}",
            )
        self._expect("(")
        arguments: list[Expression] = []
        while not self._takes(")"):
            if arguments:
                self._expect(",")
            arguments.append(self._expression(0))
        least, most = _ARGUMENTS[function]
        if not least <= len(arguments) <= most:
            takes = str(least) if least == most else f"{least} to {most}"
            raise Wrong(name.at, f"{name.text} takes {takes} arguments, not {len(arguments)}")
        if len(arguments) < _SEEDED.get(function, 0):
            arguments.append(Variable(DEFAULT_SEED, name.at))
        return Call(_OTHER_NAMES.get(function, function), tuple(arguments))
