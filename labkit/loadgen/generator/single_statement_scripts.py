"""A fast path for lookups: scripts that only set variables and then run one statement, as most read scripts do.

`LoadEngine` reads a lookup's response directly, so a lookup costs little more than a request of a built-in workload. If
every variable is a random integer from a fixed range, the values are sampled in advance, in batches.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from random import Random

import numpy as np
from psycopg import pq

from labkit.loadgen.generator import records
from labkit.loadgen.generator.connections import RequestFailure
from labkit.loadgen.generator.postgres import PostgresConnection
from labkit.loadgen.generator.script_connection import TUPLES_OK, ScriptConnection
from labkit.loadgen.generator.script_steps import StatementStep, make_statement_name
from labkit.loadgen.generator.wire_protocol import EncodedRequest
from labkit.loadgen.workloads.base import BATCH_SIZE
from labkit.loadgen.workloads.script.evaluation import ExpressionCompiler
from labkit.loadgen.workloads.script.parameter_types import choose_types_for_values
from labkit.loadgen.workloads.script.steps import ExpectedRows, Script, SetVariable, Statement, ValuesFromQuery
from labkit.loadgen.workloads.script.values import ScriptError
from labkit.loadgen.workloads.script.workload import ScriptWorkload


def is_single_statement_script(script: Script) -> bool:
    """Return whether a script only sets variables and then runs a single statement."""
    *earlier_steps, last = script.steps
    return (
        all(isinstance(step, SetVariable | ValuesFromQuery) for step in earlier_steps)
        and isinstance(last, Statement)
        and last.variable_prefix is None
        and not last.is_transaction_control
    )


class SingleStatementConnection(ScriptConnection):
    """A connection for single-statement scripts. It evaluates a script's variables just before sending it."""

    __slots__ = ()

    def _bind_request_calls(self, pgconn: pq.abc.PGconn) -> None:
        del pgconn
        self.send = self._send_lookup

    def _send_lookup(self, _request: tuple[()]) -> int:
        self._compiled = compiled = self.next_script()
        self.script = compiled.number + 1
        steps, index = compiled.steps, 0
        try:
            while (next_index := steps[index].execute(self)) >= 0:
                index = next_index
            self.parameters = (self.pending,)
        except ScriptError as error:
            self._failure = RequestFailure(records.SCRIPT_ERROR, f"{compiled.format_location(index)}: {error}")
            self.sleep(0)
        return self.flush()

    def classify_failure(self, result: pq.abc.PGresult | None, now: int) -> RequestFailure | None:
        del now
        if self._failure is not None:
            failure, self._failure = self._failure, None
            return failure
        step: StatementStep = self.parameters[0]
        if result is None or result.status > TUPLES_OK:
            return self._describe_error(result, step)
        return RequestFailure(records.SQLSTATE_WRONG_RESPONSE, f"{step.where}: {step.check_result(result, {})}")


LookupRequest = tuple[StatementStep, Sequence[bytes] | None, int]
"""A statement, its parameter values, and the 1-based number of its script."""


class PresampledLookupConnection(SingleStatementConnection):
    """A connection for single-statement scripts whose values are sampled in advance, so that it needs no variables."""

    __slots__ = ()

    def _bind_request_calls(self, pgconn: pq.abc.PGconn) -> None:
        PostgresConnection._bind_request_calls(self, pgconn)

    def _connect(self, conninfo: str) -> None:
        self._pre_encoded = True
        super()._connect(conninfo)


def encode_requests(batch: list[LookupRequest]) -> list[EncodedRequest]:
    """Encode a batch of lookup requests as wire protocol messages."""
    by_script: dict[StatementStep, list[Sequence[bytes] | None]] = {}
    for step, values, _ in batch:
        by_script.setdefault(step, []).append(values)
    messages = {step: iter(step.prepared.encode_messages(values)) for step, values in by_script.items()}
    return [(step, values, script, step.prepared, next(messages[step]), b"") for step, values, script in batch]


@dataclass(frozen=True)
class PresampledLookups:
    """Single-statement scripts whose values can be sampled in advance.

    `variable_ranges` has the inclusive range of each script's variables, such as `[{"aid": (1, 100000)}]`.
    """

    workload: ScriptWorkload
    variable_ranges: Sequence[Mapping[str, tuple[int, int]]]

    def generate_requests(self, rng: np.random.Generator) -> Iterator[LookupRequest]:
        """Yield requests forever, choosing among the scripts by their weights."""
        streams = [self._generate_script_requests(i, rng) for i in range(len(self.variable_ranges))]
        if len(streams) == 1:
            return streams[0]
        return (next(streams[i]) for i in self.workload.sample_script_indexes(rng, ""))

    def _generate_script_requests(self, number: int, rng: np.random.Generator) -> Iterator[LookupRequest]:
        script = self.workload.scripts[number]
        (statement,) = script.statements
        statement_name = make_statement_name(number, len(script.steps) - 1)
        step = StatementStep(statement, statement_name, 0, in_pipeline=False, script=script.name)
        # Always use libpq if the workload writes, or if the statement has an `-- expect column` check. That check reads
        # every row, which is faster with libpq.
        if self.workload.writes or not all(isinstance(expectation, ExpectedRows) for expectation in statement.expects):
            step.prepared.libpq_countdown = sys.maxsize
        while not statement.variables:
            yield step, None, number + 1
        while True:
            sampled = {
                name: [b"%d" % value for value in rng.integers(low, high, BATCH_SIZE, endpoint=True).tolist()]
                for name, (low, high) in self.variable_ranges[number].items()
            }
            for values in zip(*(sampled[name] for name in statement.variables), strict=True):
                yield step, values, number + 1


def presample_lookups(workload: ScriptWorkload) -> PresampledLookups | None:
    """Return a request source that samples the scripts' values in advance, or None if the workload does not allow it.

    Each script must be one statement whose variables are uniformly random integers. Every script must also be able to
    run on every node, so `workload.writer` (the one node that gets all writes) must be unset.
    """
    if workload.writer:
        return None
    compiler, limits = ExpressionCompiler(Random(), workload.constant_variables), []
    for script in workload.scripts:
        if not is_single_statement_script(script):
            return None
        assignments = {
            step.name: compiler.find_uniform_bounds(step.value)
            for step in script.steps
            if isinstance(step, SetVariable)
        }
        ranges = {name: bounds for name, bounds in assignments.items() if bounds is not None}
        (statement,) = script.statements
        if len(ranges) + 1 < len(script.steps) or not ranges.keys() >= {*statement.variables}:
            return None
        extremes = ([b"%d" % ranges[name][end] for name in statement.variables] for end in (0, 1))
        if statement.types and any(
            choose_types_for_values(statement.types, values) != statement.types for values in extremes
        ):
            return None
        limits.append(ranges)
    return PresampledLookups(workload, limits)
