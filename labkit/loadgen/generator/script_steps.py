"""Scripts compiled into executable steps. A load compiles each script once, and all its connections share it."""

import operator
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Final, Protocol

from psycopg import pq

from labkit.loadgen.generator.wire_protocol import IntegerMessageFormat, PreparedStatement, SimpleResponseParser
from labkit.loadgen.workloads.script.evaluation import CompiledExpression, ExpressionCompiler, Variables
from labkit.loadgen.workloads.script.expressions import Constant
from labkit.loadgen.workloads.script.parameter_types import INT4, INT8, choose_types_for_values
from labkit.loadgen.workloads.script.steps import (
    Comparison,
    ExpectedNotNull,
    ExpectedRows,
    JumpStep,
    PipelineCommand,
    Script,
    SetVariable,
    SleepCommand,
    Statement,
    ValuesFromQuery,
)
from labkit.loadgen.workloads.script.values import ScriptError, Value, decode_text, encode_parameter, is_true, to_double

_COMPARISONS: Final[dict[Comparison, Callable[[int, int], bool]]] = {
    "=": operator.eq,
    "<>": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_INTEGER_BYTES: Final = {INT4: 4, INT8: 8}
type Result = pq.abc.PGresult | SimpleResponseParser
Values = Sequence[bytes | None]
"""A statement's parameter values, in text format. None is NULL."""


class ScriptClient(Protocol):
    """The interface that script steps need from the connection that executes them."""

    variables: Variables
    queued: deque[StatementStep]
    """In pipeline mode, the statements whose results are awaited."""

    def send_statement(self, step: StatementStep, values: Values) -> None:
        """Send a statement whose result the script awaits."""
        ...

    def send_through_libpq(self, step: StatementStep, values: Values) -> None: ...

    def sleep(self, seconds: float) -> None: ...

    def run_pipeline_command(self, action: str) -> bool:
        """Start, sync or end a pipeline. Return whether the script must wait for the results."""
        ...

    def end_script(self) -> None: ...


class ScriptStep(Protocol):
    """One compiled command of a script."""

    def execute(self, client: ScriptClient) -> int:
        """Execute the step, and return the index of the next step.

        If the script must first wait for a result or a sleep, return the index as a negative number, `~index`.
        """
        ...


def make_statement_name(script: int, step: int) -> bytes:
    """Return the name under which every connection prepares a script's statement."""
    return b"labkit_%d_%d" % (script, step)


class CompiledScript:
    """A script compiled into steps, shared by all connections of a load."""

    __slots__ = ("_lines", "name", "number", "steps")

    def __init__(self, script: Script, number: int, rng: Random, constants: Mapping[str, Value]) -> None:
        """Compile the script. `number` is its index in the load; `constants` holds the variables that never change."""
        self.name, self.number, self._lines = script.name, number, [step.line for step in script.steps]
        compiler = ExpressionCompiler(rng, constants)
        self.steps: list[ScriptStep] = []
        in_pipeline = False
        for i, step in enumerate(script.steps):
            if isinstance(step, Statement):
                name = make_statement_name(number, i)
                self.steps.append(StatementStep(step, name, i + 1, in_pipeline=in_pipeline, script=self.name))
            elif isinstance(step, SetVariable):
                value = compiler.compile_expression(step.value)
                self.steps.append(AssignmentStep(_compile_set(step.name, value), i + 1))
            elif isinstance(step, SleepCommand):
                self.steps.append(_SleepStep(compiler.compile_expression(step.time), step.unit_s, i + 1))
            elif isinstance(step, JumpStep):
                condition = compiler.compile_expression(Constant(False) if step.unless is None else step.unless)
                self.steps.append(_BranchStep(condition, step.to, i + 1))
            elif isinstance(step, PipelineCommand):
                in_pipeline = step.action != "end"
                self.steps.append(_PipelineStep(step.action, i + 1))
            else:
                self.steps.append(AssignmentStep(_compile_random_row(step, rng), i + 1))
        self.steps.append(_EndScriptStep(len(self.steps)))

    def format_location(self, step: int) -> str:
        """Return the file name and line number of a step."""
        return f"{self.name}:{self._lines[step]}"


class StatementStep:
    """A step that sends an SQL statement and later checks its result."""

    __slots__ = (
        "_columns",
        "_expects",
        "_in_pipeline",
        "_into",
        "_next_step",
        "_one_row",
        "_sql",
        "_types",
        "integer_format",
        "name",
        "needs_no_check",
        "prepared",
        "result_format",
        "variable_names",
        "where",
    )

    def __init__(
        self, statement: Statement, name: bytes, next_step: int, *, in_pipeline: bool, script: str = ""
    ) -> None:
        self.name, self.where, self.result_format = name, f"{script}:{statement.line}", int(statement.binary)
        self.variable_names, self._in_pipeline = statement.variables, in_pipeline
        self._sql, self._types = statement.sql.encode(), statement.types
        self._next_step = next_step if in_pipeline else ~next_step
        self._expects, self._into, self._one_row = statement.expects, statement.variable_prefix, statement.one_row
        self.needs_no_check = not statement.expects and statement.variable_prefix is None
        """Whether the result needs no check, because the statement has no `-- expect`, \\gset or \\aset."""
        self._columns: dict[str, int] = {}
        self.prepared = PreparedStatement(name, None, self.result_format)
        sizes = [_INTEGER_BYTES.get(oid, 0) for oid in self._types]
        takes_integers = len(sizes) == len(self.variable_names) and all(sizes)
        self.integer_format = IntegerMessageFormat(name, sizes, self.result_format) if takes_integers else None
        if any(isinstance(expected, ExpectedNotNull) for expected in statement.expects):
            self.prepared.libpq_countdown = sys.maxsize  # this check reads every row, which is faster with libpq

    def execute(self, client: ScriptClient) -> int:
        values = self.encode_values(client.variables)
        if self._in_pipeline:
            client.send_through_libpq(self, values)
            client.queued.append(self)
        else:
            client.send_statement(self, values)
        return self._next_step

    def encode_values(self, variables: Variables) -> Values:
        """Return the statement's parameter values. Raises ScriptError."""
        try:
            return [
                # Format integers here, because calling encode_parameter for each value is measurably slower.
                b"%d" % value if type(value := variables[name]) is int else encode_parameter(value)
                for name in self.variable_names
            ]
        except KeyError as error:
            raise ScriptError(f"variable :{error.args[0]} has no value yet") from None

    def _fits_prepared_types(self, values: Values) -> bool:
        """Return whether the values, as SQL literals, have the types with which the statement was prepared."""
        return not self._types or choose_types_for_values(self._types, values) is self._types

    def encode_message(self, values: Values) -> bytes:
        """Return the protocol messages that execute the statement, or b"" if libpq must send these values.

        libpq sends NULL, values that need other types, and text with a zero byte, which it truncates there.
        """
        texts = [value for value in values if value is not None and 0 not in value]
        is_plain = len(texts) == len(values) and self._fits_prepared_types(values)
        return self.prepared.encode_message(texts) if is_plain else b""

    def send_through_libpq(self, pgconn: pq.abc.PGconn, values: Values) -> None:
        """Execute the prepared statement, or its text if the values need other types. Raises OperationalError."""
        if self._fits_prepared_types(values):
            pgconn.send_query_prepared(self.name, values, None, self.result_format)
        else:
            pgconn.send_query_params(
                self._sql, values, choose_types_for_values(self._types, values), None, self.result_format
            )

    def check_result(self, result: Result, variables: Variables) -> str:
        """Return what is wrong with a result, or an empty string. Also store the values for \\gset in `variables`."""
        rows = result.ntuples if result.nfields else result.command_tuples or 0
        for expected in self._expects:
            if isinstance(expected, ExpectedRows):
                if not _COMPARISONS[expected.comparison](rows, expected.number):
                    return f"expected rows {expected.comparison} {expected.number}, but the row count is {rows}"
            else:
                column = self._find_column_index(result, expected.column)
                if any(result.get_value(row, column) is None for row in range(result.ntuples)):
                    return f"column {expected.column} is null"
        if self._into is None:
            return ""
        if self._one_row and result.ntuples != 1:
            return f"\\gset needs one row, but the statement returned {result.ntuples}"
        for column in range(result.nfields) if result.ntuples else ():
            value, name = result.get_value(result.ntuples - 1, column), result.fname(column) or b""
            variables[self._into + decode_text(name)] = None if value is None else decode_text(value)
        return ""

    def _find_column_index(self, result: Result, name: str) -> int:
        """Return the index of a result column. Its existence was checked on a server before the load."""
        if name not in self._columns:
            self._columns = {decode_text(result.fname(i) or b""): i for i in range(result.nfields)}
        return self._columns[name]


class AssignmentStep:
    """A step that only sets variables, by calling `assign`."""

    __slots__ = ("_next_step", "assign")

    def __init__(self, assign: Callable[[Variables], None], next_step: int) -> None:
        self.assign, self._next_step = assign, next_step

    def execute(self, client: ScriptClient) -> int:
        self.assign(client.variables)
        return self._next_step


def _compile_set(name: str, value: CompiledExpression) -> Callable[[Variables], None]:
    def set_variable(variables: Variables) -> None:
        variables[name] = value(variables)

    return set_variable


def _compile_random_row(step: ValuesFromQuery, rng: Random) -> Callable[[Variables], None]:
    """Return a function that assigns variables from a random row of a query's result."""
    names, rows, random = step.names, step.rows, rng.random
    return lambda variables: variables.update(zip(names, rows[int(random() * len(rows))], strict=True))


class _BranchStep:
    __slots__ = ("_condition", "_else_step", "_next_step")

    def __init__(self, condition: CompiledExpression, otherwise: int, next_step: int) -> None:
        self._condition, self._else_step, self._next_step = condition, otherwise, next_step

    def execute(self, client: ScriptClient) -> int:
        return self._next_step if is_true(self._condition(client.variables)) else self._else_step


class _SleepStep:
    __slots__ = ("_next_step", "_time", "_unit_s")

    def __init__(self, time: CompiledExpression, unit_s: float, next_step: int) -> None:
        self._time, self._unit_s, self._next_step = time, unit_s, next_step

    def execute(self, client: ScriptClient) -> int:
        client.sleep(to_double(self._time(client.variables)) * self._unit_s)
        return ~self._next_step


class _PipelineStep:
    __slots__ = ("_action", "_next_step")

    def __init__(self, action: str, next_step: int) -> None:
        self._action, self._next_step = action, next_step

    def execute(self, client: ScriptClient) -> int:
        return ~self._next_step if client.run_pipeline_command(self._action) else self._next_step


class _EndScriptStep:
    """The last step of a script. If a transaction is still open, it is rolled back and this step runs again."""

    __slots__ = ("_number",)

    def __init__(self, number: int) -> None:
        self._number = number

    def execute(self, client: ScriptClient) -> int:
        client.end_script()
        return ~self._number
