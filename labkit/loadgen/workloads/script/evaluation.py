"""Compiles pgbench expressions into Python functions of the variables, with constant folding."""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from random import Random

from labkit.loadgen.workloads.script.expressions import Call, Constant, Expression, Variable
from labkit.loadgen.workloads.script.random_functions import make_random_functions, make_uniform_sampler, permute
from labkit.loadgen.workloads.script.values import (
    FUNCTIONS,
    OPERATORS,
    ScriptError,
    Value,
    evaluate_is,
    is_true,
    parse_value,
    to_boolean,
)

Variables = dict[str, Value]
CompiledExpression = Callable[[Variables], Value]


class ExpressionCompiler:
    """An expression compiler. `constants` are the variables that no script changes; `rng` is for random functions."""

    def __init__(self, rng: Random, constants: Mapping[str, Value]) -> None:
        self._functions, self._rng = {**_DETERMINISTIC, **make_random_functions(rng)}, rng
        self._constants = constants

    def compile_expression(self, expression: Expression) -> CompiledExpression:
        """Return a function that evaluates the expression for given variables. That function may raise ScriptError."""
        return self._compile_node(self._fold_constants(expression))

    def find_uniform_bounds(self, expression: Expression) -> tuple[int, int] | None:
        """Return (low, high) if the expression is an integer constant or `random` with constant bounds, else None."""
        match self._fold_constants(expression):
            case Constant(int(value)) if type(value) is int:
                return value, value
            case Call("random", (Constant(int(low)), Constant(int(high)))) if low <= high:
                return low, high
        return None

    def _fold_constants(self, expression: Expression) -> Expression:
        """Return the expression with every constant subexpression replaced by its value."""
        if isinstance(expression, Variable) and expression.name in self._constants:
            value = self._constants[expression.name]
            try:
                return Constant(parse_value(value) if isinstance(value, str) else value)
            except ScriptError:
                return expression  # leave a non-numeric string as a variable; only arithmetic on it is an error
        if not isinstance(expression, Call):
            return expression
        call = Call(expression.function, tuple(map(self._fold_constants, expression.arguments)))
        is_deterministic = call.function in _DETERMINISTIC or call.function in _NON_STRICT
        if is_deterministic and _get_constant_values(call.arguments) is not None:
            try:
                return Constant(self._compile_node(call)({}))
            except ScriptError:
                return call  # Defer the error: the call may be in a branch that is never taken.
        return call

    def _compile_node(self, expression: Expression) -> CompiledExpression:
        if isinstance(expression, Constant):
            value = expression.value
            return lambda _: value
        if isinstance(expression, Variable):
            return _compile_variable(expression.name)
        function, arguments = expression.function, expression.arguments
        operands = [self._compile_node(argument) for argument in arguments]
        if function in _NON_STRICT:
            return _NON_STRICT[function](operands)
        if function == "random" and (limits := _get_constant_values(arguments)) and None not in limits:
            with contextlib.suppress(ScriptError):  # invalid bounds raise their error at run time instead
                return make_uniform_sampler(self._rng, *limits)
        return _compile_strict_call(self._functions[function], arguments, operands)


def _get_constant_values(arguments: Sequence[Expression]) -> list[Value] | None:
    """Return the arguments' values if all are constants, otherwise None."""
    values = [argument.value for argument in arguments if isinstance(argument, Constant)]
    return values if len(values) == len(arguments) else None


def _compile_variable(name: str) -> CompiledExpression:
    def read_variable(variables: Variables) -> Value:
        try:
            value = variables[name]
        except KeyError:
            raise ScriptError(f"variable :{name} has no value yet") from None
        return parse_value(value) if isinstance(value, str) else value

    return read_variable


def _compile_strict_call(
    function: Callable[..., Value], arguments: Sequence[Expression], operands: Sequence[CompiledExpression]
) -> CompiledExpression:
    """Compile a call to a strict function, which returns NULL if any argument is NULL."""
    if (constants := _get_constant_values(arguments)) is not None:
        return (lambda _: None) if None in constants else (lambda _: function(*constants))

    def call(variables: Variables) -> Value:
        values = [operand(variables) for operand in operands]
        return None if None in values else function(*values)

    return call


def _compile_and_or(operands: Sequence[CompiledExpression], *, stop_at: bool) -> CompiledExpression:
    """Compile AND (`stop_at` is False) or OR (`stop_at` is True).

    The right operand is skipped if the left one is NULL or equals `stop_at`.
    """
    first, second = operands

    def evaluate_and_or(variables: Variables) -> Value:
        left = first(variables)
        if left is None or to_boolean(left) == stop_at:
            return left
        right = second(variables)
        return None if right is None else to_boolean(right)

    return evaluate_and_or


def _compile_case(operands: Sequence[CompiledExpression]) -> CompiledExpression:
    cases, otherwise = list(zip(operands[:-1:2], operands[1::2], strict=True)), operands[-1]

    def evaluate_case(variables: Variables) -> Value:
        for condition, value in cases:
            if is_true(condition(variables)):
                return value(variables)
        return otherwise(variables)

    return evaluate_case


def _compile_is(operands: Sequence[CompiledExpression]) -> CompiledExpression:
    left, right = operands
    return lambda variables: evaluate_is(left(variables), right(variables))


_NON_STRICT: Mapping[str, Callable[[Sequence[CompiledExpression]], CompiledExpression]] = {
    "and": lambda operands: _compile_and_or(operands, stop_at=False),
    "or": lambda operands: _compile_and_or(operands, stop_at=True),
    "case": _compile_case,
    "is": _compile_is,
}
_DETERMINISTIC: Mapping[str, Callable[..., Value]] = {**OPERATORS, **FUNCTIONS, "permute": permute}
