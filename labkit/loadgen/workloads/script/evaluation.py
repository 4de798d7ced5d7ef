"""Expressions as functions of the variables. What is known before a script runs is calculated once."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from random import Random

from labkit.loadgen.workloads.script.expressions import Call, Constant, Expression, Variable
from labkit.loadgen.workloads.script.randoms import between, permute, random_functions
from labkit.loadgen.workloads.script.values import (
    FUNCTIONS,
    OPERATORS,
    ScriptError,
    Value,
    boolean,
    from_text,
    same,
    truth,
)

Variables = dict[str, Value]
Evaluated = Callable[[Variables], Value]


class Evaluator:
    """Makes functions of expressions. `known`: variables that no script changes. `rng`: where chance comes from."""

    def __init__(self, rng: Random, known: Mapping[str, Value]) -> None:
        self._functions, self._rng = {**_SAME_EACH_TIME, **random_functions(rng)}, rng
        self._known = known

    def function(self, of: Expression) -> Evaluated:
        """Gives the expression's value for some variables. That may raise ScriptError."""
        return self._made(self._folded(of))

    def limits(self, of: Expression) -> tuple[int, int] | None:
        """The first and last number that an expression gives, each equally likely; None if it is not that simple."""
        match self._folded(of):
            case Constant(int(value)) if type(value) is int:
                return value, value
            case Call("random", (Constant(int(low)), Constant(int(high)))) if low <= high:
                return low, high
        return None

    def _folded(self, of: Expression) -> Expression:
        """The same expression, with its value in the place of every part that always has the same."""
        if isinstance(of, Variable) and of.name in self._known:
            value = self._known[of.name]
            try:
                return Constant(from_text(value) if isinstance(value, str) else value)
            except ScriptError:
                return of  # a text can be sent to a server, and not be calculated with
        if not isinstance(of, Call):
            return of
        call = Call(of.function, tuple(map(self._folded, of.arguments)))
        if (of.function in _SAME_EACH_TIME or of.function in _LAZY) and _constants(call.arguments) is not None:
            try:
                return Constant(self._made(call)({}))
            except ScriptError:
                return call  # it may stand in a branch that is never taken
        return call

    def _made(self, of: Expression) -> Evaluated:
        if isinstance(of, Constant):
            value = of.value
            return lambda _: value
        if isinstance(of, Variable):
            return _read(of.name)
        if of.function in _LAZY:
            return _LAZY[of.function]([self._made(each) for each in of.arguments])
        if of.function == "random" and (limits := _constants(of.arguments)) and None not in limits:
            with contextlib.suppress(ScriptError):  # else it is raised when the script comes there
                return between(self._rng, *limits)
        return _strict(self._functions[of.function], of.arguments, [self._made(each) for each in of.arguments])


def _constants(arguments: Sequence[Expression]) -> list[Value] | None:
    """Their values, if none depends on anything."""
    values = [each.value for each in arguments if isinstance(each, Constant)]
    return values if len(values) == len(arguments) else None


def _read(name: str) -> Evaluated:
    def read(variables: Variables) -> Value:
        try:
            value = variables[name]
        except KeyError:
            raise ScriptError(f"variable :{name} has no value yet") from None
        return from_text(value) if isinstance(value, str) else value

    return read


def _strict(function: Callable[..., Value], arguments: Sequence[Expression], made: Sequence[Evaluated]) -> Evaluated:
    """NULL gives NULL."""
    if (known := _constants(arguments)) is not None:
        return (lambda _: None) if None in known else (lambda _: function(*known))

    def called(variables: Variables) -> Value:
        values = [each(variables) for each in made]
        return None if None in values else function(*values)

    return called


def _and(made: Sequence[Evaluated]) -> Evaluated:
    """The second side is not evaluated if the first is false or NULL."""
    first, second = made

    def both(variables: Variables) -> Value:
        one = first(variables)
        if one is None or not boolean(one):
            return one
        other = second(variables)
        return None if other is None else boolean(other)

    return both


def _or(made: Sequence[Evaluated]) -> Evaluated:
    first, second = made

    def either(variables: Variables) -> Value:
        one = first(variables)
        if one is None or boolean(one):
            return one
        other = second(variables)
        return None if other is None else boolean(other)

    return either


def _case(made: Sequence[Evaluated]) -> Evaluated:
    cases, otherwise = list(zip(made[:-1:2], made[1::2], strict=True)), made[-1]

    def chosen(variables: Variables) -> Value:
        for holds, value in cases:
            if truth(holds(variables)):
                return value(variables)
        return otherwise(variables)

    return chosen


def _is(made: Sequence[Evaluated]) -> Evaluated:
    tested, against = made
    return lambda variables: same(tested(variables), against(variables))


_LAZY: Mapping[str, Callable[[Sequence[Evaluated]], Evaluated]] = {"and": _and, "or": _or, "case": _case, "is": _is}
_SAME_EACH_TIME: Mapping[str, Callable[..., Value]] = {**OPERATORS, **FUNCTIONS, "permute": permute}
