"""The parser for the expressions of \\set, \\if and \\elif.

Precedence follows PostgreSQL's src/bin/pgbench/exprparse.y, from lowest to highest: or; and; not; is; comparisons,
which do not chain; bitwise operators; + and -; * / %; unary signs.
"""

import difflib
import re
from dataclasses import dataclass
from typing import Final, NamedTuple

from labkit._internal.sql_tokens import NAME_PATTERN, WORD_PATTERN
from labkit.loadgen.workloads.script.values import INT64_MAX, Value


class ParseError(Exception):
    """A syntax error at the character offset `at` of a script."""

    def __init__(self, at: int, reason: str) -> None:
        self.at, self.reason = at, reason
        super().__init__(reason)


@dataclass(frozen=True)
class Constant:
    value: Value


@dataclass(frozen=True)
class Variable:
    name: str
    at: int
    """The variable's character offset in the script."""


@dataclass(frozen=True)
class Call:
    """An operator or function call. `CASE WHEN a THEN b ELSE c END` is the function `case` with arguments a, b, c."""

    function: str
    arguments: tuple[Expression, ...]


Expression = Constant | Variable | Call

DEFAULT_SEED = "default_seed"
MAX_DEPTH: Final = 200
"""The maximum nesting depth, which keeps parsing and evaluation within Python's recursion limit."""
_TOO_DEEP: Final = (
    f"the expression is nested more than {MAX_DEPTH} levels deep, counting parentheses, operators, functions and CASE; "
    "split it into several \\set commands"
)
_ARITY: Final = {
    **dict.fromkeys(("abs", "double", "exp", "int", "ln", "sqrt"), (1, 1)),
    **dict.fromkeys(("mod", "pow", "power", "random"), (2, 2)),
    **dict.fromkeys(("random_exponential", "random_gaussian", "random_zipfian"), (3, 3)),
    **dict.fromkeys(("hash", "hash_murmur2", "hash_fnv1a"), (1, 2)),
    **dict.fromkeys(("greatest", "least"), (1, 16)),
    "permute": (2, 3),
    "pi": (0, 0),
}
"""The minimum and maximum number of arguments of each function."""
_SEEDED: Final = {"hash": 2, "hash_murmur2": 2, "hash_fnv1a": 2, "permute": 3}
"""The functions whose last argument is an optional seed. The value is the number of arguments, including the seed."""
_ALIASES: Final = {"pow": "power", "hash": "hash_murmur2", "!=": "<>"}

_OR, _AND, _NOT, _IS, _COMPARISON, _BITS, _SUM, _PRODUCT, _SIGN = range(1, 10)
_BINARY_PRECEDENCE: Final = {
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
      | :(?P<variable>{WORD_PATTERN})
      | (?P<word>{NAME_PATTERN})
      | (?P<symbol><>|!=|<=|>=|<<|>>|[-+*/%=<>|&\#~(),])
      | (?P<other>.)""",
    re.VERBOSE | re.DOTALL,
)


class _Token(NamedTuple):
    kind: str
    text: str
    at: int


def parse_expression(script: str, begin: int, end: int) -> Expression:
    """Parse `script[begin:end]` as an expression. Raises ParseError."""
    expression = _ExpressionParser(script, begin, end).parse_all()
    level = [expression]
    for _ in range(MAX_DEPTH + 1):  # a chain such as 1 + 1 + … is parsed in a loop, but gives a deep tree
        level = [argument for node in level if isinstance(node, Call) for argument in node.arguments]
        if not level:
            return expression
    raise ParseError(begin, _TOO_DEEP)


class _ExpressionParser:
    def __init__(self, script: str, begin: int, end: int) -> None:
        tokens = (
            _Token(str(match.lastgroup), match[str(match.lastgroup)], match.start())
            for match in _TOKEN.finditer(script, begin, end)
        )
        self._tokens = [
            token._replace(kind="symbol", text=token.text.lower())
            if token.kind == "word" and token.text.lower() in _KEYWORDS
            else token
            for token in tokens
            if token.kind != "blank"
        ]
        self._tokens.append(_Token("end", "", end))
        self._token_index = self._depth = 0

    def parse_all(self) -> Expression:
        expression = self._parse_expression(0)
        if self._current_token.kind != "end":
            raise self._make_unexpected_token_error("an operator")
        return expression

    @property
    def _current_token(self) -> _Token:
        return self._tokens[self._token_index]

    def _consume_token(self) -> _Token:
        self._token_index += 1
        return self._tokens[self._token_index - 1]

    def _accept_symbol(self, symbol: str) -> bool:
        """Consume the next token if it is `symbol`, and return whether it was."""
        matches = self._current_token.kind == "symbol" and self._current_token.text == symbol
        self._token_index += matches
        return matches

    def _expect_symbol(self, symbol: str) -> None:
        if not self._accept_symbol(symbol):
            raise self._make_unexpected_token_error(f"`{symbol}`")

    def _make_unexpected_token_error(self, expected: str) -> ParseError:
        token = self._current_token
        if token.kind == "end":
            return ParseError(token.at, f"expected {expected}, but the expression ends")
        return ParseError(token.at, f"expected {expected}, found {token.text!r}")

    def _parse_expression(self, min_precedence: int) -> Expression:
        """Parse an operand and all following operators whose precedence is at least `min_precedence`."""
        if self._depth > MAX_DEPTH:
            raise ParseError(self._current_token.at, _TOO_DEEP)
        self._depth += 1
        left = self._parse_operand()
        while self._current_token.kind == "symbol":
            symbol = self._current_token.text
            if symbol in ("is", "isnull", "notnull") and min_precedence <= _IS:
                left = self._parse_is_test(left)
                continue
            precedence = _BINARY_PRECEDENCE.get(symbol)
            if precedence is None or precedence < min_precedence:
                break
            self._consume_token()
            right = self._parse_expression(precedence + 1)
            after = self._current_token
            is_comparison_next = after.kind == "symbol" and _BINARY_PRECEDENCE.get(after.text) == _COMPARISON
            if precedence == _COMPARISON and is_comparison_next:
                raise ParseError(after.at, f"{after.text!r} after another comparison: use parentheses")
            if symbol in (">", ">="):
                left, right, symbol = right, left, symbol.replace(">", "<")
            left = Call(_ALIASES.get(symbol, symbol), (left, right))
        self._depth -= 1
        return left

    def _parse_is_test(self, value: Expression) -> Expression:
        """Parse `IS [NOT] NULL | TRUE | FALSE`, `ISNULL` or `NOTNULL` after `value`."""
        word = self._consume_token().text
        negated, literal = word == "notnull", Constant(None)
        if word == "is":
            negated = self._accept_symbol("not")
            if self._current_token.kind != "word" or self._current_token.text.lower() not in _LITERALS:
                raise self._make_unexpected_token_error("null, true or false")
            literal = Constant(_LITERALS[self._consume_token().text.lower()])
        test = Call("is", (value, literal))
        return Call("not", (test,)) if negated else test

    def _parse_operand(self) -> Expression:
        token = self._current_token
        if token.kind == "symbol":
            return self._parse_prefix_expression()
        if token.kind in ("end", "other"):
            raise self._make_unexpected_token_error("a value")
        self._consume_token()
        if token.kind == "variable":
            return Variable(token.text, token.at)
        if token.kind == "double":
            return Constant(float(token.text))
        if token.kind == "integer":
            return Constant(self._check_bigint(int(token.text), token))
        if token.text.lower() in _LITERALS:
            return Constant(_LITERALS[token.text.lower()])
        return self._parse_call(token)

    def _check_bigint(self, number: int, token: _Token) -> int:
        previous = self._tokens[self._token_index - 2] if self._token_index > 1 else token
        if number > INT64_MAX + (previous.text == "-"):
            raise ParseError(token.at, f"{token.text} does not fit into a bigint")
        return number

    def _parse_prefix_expression(self) -> Expression:
        if self._accept_symbol("("):
            inner = self._parse_expression(0)
            self._expect_symbol(")")
            return inner
        if self._accept_symbol("+"):
            return self._parse_expression(_SIGN)
        if self._accept_symbol("-"):
            value = self._parse_expression(_SIGN)
            if value == Constant(INT64_MAX + 1):
                return Constant(-INT64_MAX - 1)
            return Call("-", (Constant(0), value))
        if self._accept_symbol("~"):
            return Call("#", (Constant(-1), self._parse_expression(_BITS + 1)))
        if self._accept_symbol("not"):
            return Call("not", (self._parse_expression(_NOT),))
        if self._accept_symbol("case"):
            return self._parse_case()
        raise self._make_unexpected_token_error("a value")

    def _parse_case(self) -> Expression:
        arguments: list[Expression] = []
        self._expect_symbol("when")
        while True:
            arguments.append(self._parse_expression(0))
            self._expect_symbol("then")
            arguments.append(self._parse_expression(0))
            if not self._accept_symbol("when"):
                break
        arguments.append(self._parse_expression(0) if self._accept_symbol("else") else Constant(None))
        self._expect_symbol("end")
        return Call("case", tuple(arguments))

    def _parse_call(self, name: _Token) -> Expression:
        function = name.text.lower()
        if function == "debug":
            raise ParseError(name.at, "function debug is not supported: it would print a line for every request")
        if function not in _ARITY:
            similar = difflib.get_close_matches(function, _ARITY, n=1)
            if self._current_token.text != "(" and not similar:
                reason = f"{name.text!r} is not a value; a variable is written with a colon, :{name.text}"
                raise ParseError(name.at, reason)
            hint = f"did you mean {similar[0]}?" if similar else f"there are: {', '.join(sorted(_ARITY))}"
            raise ParseError(name.at, f"function {name.text!r} does not exist; {hint}")
        self._expect_symbol("(")
        arguments: list[Expression] = []
        while not self._accept_symbol(")"):
            if arguments:
                self._expect_symbol(",")
            arguments.append(self._parse_expression(0))
        minimum, maximum = _ARITY[function]
        if not minimum <= len(arguments) <= maximum:
            expected = str(minimum) if minimum == maximum else f"{minimum} to {maximum}"
            raise ParseError(name.at, f"{name.text} takes {expected} arguments, not {len(arguments)}")
        if len(arguments) < _SEEDED.get(function, 0):
            arguments.append(Variable(DEFAULT_SEED, name.at))
        return Call(_ALIASES.get(function, function), tuple(arguments))
