"""The steps of a script as connections take them: made once for a load, and shared by its connections."""

from __future__ import annotations

import operator
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Final, Protocol

from psycopg import pq

from labkit.loadgen.generator.wire import PreparedStatement
from labkit.loadgen.workloads.script.commands import (
    Comparison,
    ExpectedRows,
    Jump,
    Pipeline,
    Script,
    Set,
    Sleep,
    Statement,
)
from labkit.loadgen.workloads.script.constants import types_for
from labkit.loadgen.workloads.script.evaluation import Evaluated, Evaluator, Variables
from labkit.loadgen.workloads.script.values import ScriptError, Value, as_text, decoded, double, truth

_COMPARED: Final[dict[Comparison, Callable[[int, int], bool]]] = {
    "=": operator.eq,
    "<>": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}


class Client(Protocol):
    """What steps need of the connection that takes them."""

    variables: Variables
    send_prepared: Callable[..., None]
    """libpq's own call: a statement passes no other."""
    send_unprepared: Callable[..., None]
    asked: Ask | None
    """The statement whose answer is to come."""
    queued: deque[Ask]
    """The statements whose answers are to come in a pipeline, where there are several."""

    def sleep(self, seconds: float) -> None: ...

    def pipeline(self, does: str) -> bool:
        """Begin a pipeline, divide or end it; whether to wait for its answers."""
        ...

    def end(self) -> None:
        """The script is over."""
        ...


class ScriptStep(Protocol):
    def take(self, client: Client) -> int:
        """Do it; gives the number of the next step, or ~number if something must be waited for first."""
        ...


def statement_name(script: int, step: int) -> bytes:
    """The name under which every connection prepares a statement."""
    return b"labkit_%d_%d" % (script, step)


class ScriptSteps:
    """A script as connections run it: its steps, made once for a load and shared by all of them."""

    __slots__ = ("_lines", "name", "number", "steps")

    def __init__(self, script: Script, number: int, rng: Random, known: Mapping[str, Value]) -> None:
        """`number`: which of the load's scripts it is. `known`: variables that no script changes."""
        self.name, self.number, self._lines = script.name, number, [step.line for step in script.steps]
        evaluator = Evaluator(rng, known)
        self.steps: list[ScriptStep] = []
        in_pipeline = False
        for i, step in enumerate(script.steps):
            if isinstance(step, Statement):
                self.steps.append(
                    Ask(step, statement_name(number, i), i + 1, in_pipeline=in_pipeline, script=self.name)
                )
            elif isinstance(step, Set):
                self.steps.append(_Assign(step.name, evaluator.function(step.value), i + 1))
            elif isinstance(step, Sleep):
                self.steps.append(_Rest(evaluator.function(step.time), step.unit_s, i + 1))
            elif isinstance(step, Jump):
                holds = _never if step.unless is None else evaluator.function(step.unless)
                self.steps.append(_Branch(holds, step.to, i + 1))
            elif isinstance(step, Pipeline):
                in_pipeline = step.does != "end"
                self.steps.append(_Pipe(step.does, i + 1))
            else:
                self.steps.append(_Draw(step.names, step.rows, rng, i + 1))
        self.steps.append(_End(len(self.steps)))

    def place(self, step: int) -> str:
        """File and line of a step."""
        return f"{self.name}:{self._lines[step]}"


def _never(_: Variables) -> Value:
    return False


class Ask:
    """Send a statement; later, look at its answer."""

    __slots__ = (
        "_after",
        "_columns",
        "_expects",
        "_in_pipeline",
        "_into",
        "_names",
        "_one_row",
        "_sql",
        "_types",
        "is_plain",
        "name",
        "prepared",
        "result_format",
        "where",
    )

    def __init__(self, statement: Statement, name: bytes, after: int, *, in_pipeline: bool, script: str = "") -> None:
        self.name, self.where, self.result_format = name, f"{script}:{statement.line}", int(statement.binary)
        self._names, self._in_pipeline = statement.variables, in_pipeline
        self._sql, self._types = statement.sql.encode(), statement.types
        self._after = after if in_pipeline else ~after
        self._expects, self._into, self._one_row = statement.expects, statement.into, statement.one_row
        self.is_plain = not statement.expects and statement.into is None
        """Whether every answer other than an error counts as right."""
        self._columns: dict[str, int] = {}
        self.prepared = PreparedStatement(name, None, self.result_format)

    def take(self, client: Client) -> int:
        parameters = None
        if self._names:
            variables = client.variables
            try:
                parameters = [
                    # Nearly all are integers, and a call for each is a measurable part of a statement.
                    b"%d" % value if type(value := variables[name]) is int else as_text(value)
                    for name in self._names
                ]
            except KeyError as error:
                raise ScriptError(f"variable :{error.args[0]} has no value yet") from None
        if parameters and self._types and (types := types_for(self._types, parameters)) is not self._types:
            client.send_unprepared(self._sql, parameters, types, None, self.result_format)
        else:
            client.send_prepared(self.name, parameters, None, self.result_format)
        if self._in_pipeline:
            client.queued.append(self)
        else:
            client.asked = self
        return self._after

    def problem(self, answer: pq.abc.PGresult, variables: Variables) -> str:
        """What is wrong with an answer, or nothing; what \\gset takes from it becomes variables."""
        rows = answer.ntuples if answer.nfields else answer.command_tuples or 0
        for expected in self._expects:
            if isinstance(expected, ExpectedRows):
                if not _COMPARED[expected.comparison](rows, expected.number):
                    return f"rows {expected.comparison} {expected.number} is expected, there are {rows}"
            else:
                column = self._column(answer, expected.column)
                if any(answer.get_value(row, column) is None for row in range(answer.ntuples)):
                    return f"column {expected.column} is null"
        if self._into is None:
            return ""
        if self._one_row and answer.ntuples != 1:
            return f"\\gset needs one row, there are {answer.ntuples}"
        for column in range(answer.nfields) if answer.ntuples else ():
            value, name = answer.get_value(answer.ntuples - 1, column), answer.fname(column) or b""
            variables[self._into + decoded(name)] = None if value is None else decoded(value)
        return ""

    def _column(self, answer: pq.abc.PGresult, name: str) -> int:
        """Its number; a server was asked before the load whether there is one."""
        if name not in self._columns:
            self._columns = {decoded(answer.fname(i) or b""): i for i in range(answer.nfields)}
        return self._columns[name]


class _Assign:
    __slots__ = ("_after", "_name", "_value")

    def __init__(self, name: str, value: Evaluated, after: int) -> None:
        self._name, self._value, self._after = name, value, after

    def take(self, client: Client) -> int:
        client.variables[self._name] = self._value(client.variables)
        return self._after


class _Draw:
    """Take a row of values that a query gave."""

    __slots__ = ("_after", "_names", "_random", "_rows")

    def __init__(self, names: Sequence[str], rows: Sequence[Sequence[Value]], rng: Random, after: int) -> None:
        self._names, self._rows, self._random, self._after = names, rows, rng.random, after

    def take(self, client: Client) -> int:
        row = self._rows[int(self._random() * len(self._rows))]
        client.variables.update(zip(self._names, row, strict=True))
        return self._after


class _Branch:
    __slots__ = ("_after", "_else", "_holds")

    def __init__(self, holds: Evaluated, otherwise: int, after: int) -> None:
        self._holds, self._else, self._after = holds, otherwise, after

    def take(self, client: Client) -> int:
        return self._after if truth(self._holds(client.variables)) else self._else


class _Rest:
    __slots__ = ("_after", "_time", "_unit_s")

    def __init__(self, time: Evaluated, unit_s: float, after: int) -> None:
        self._time, self._unit_s, self._after = time, unit_s, after

    def take(self, client: Client) -> int:
        client.sleep(double(self._time(client.variables)) * self._unit_s)
        return ~self._after


class _Pipe:
    __slots__ = ("_after", "_does")

    def __init__(self, does: str, after: int) -> None:
        self._does, self._after = does, after

    def take(self, client: Client) -> int:
        return ~self._after if client.pipeline(self._does) else self._after


class _End:
    """Taken once more after a transaction that the script had left open."""

    __slots__ = ("_number",)

    def __init__(self, number: int) -> None:
        self._number = number

    def take(self, client: Client) -> int:
        client.end()
        return ~self._number
