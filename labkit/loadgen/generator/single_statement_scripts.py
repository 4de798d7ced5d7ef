"""Lookups: scripts that set variables to uniformly random integers and then run one statement, as most read scripts do.

numpy samples their values in batches, and `LoadEngine` reads their results itself, also on an encrypted connection. A
lookup therefore costs little more than a request of a built-in workload.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

import numpy as np
from psycopg import pq

from labkit.loadgen.generator import records
from labkit.loadgen.generator.connections import RequestFailure
from labkit.loadgen.generator.postgres import PostgresConnection
from labkit.loadgen.generator.script_connection import TUPLES_OK, ScriptConnection
from labkit.loadgen.generator.script_steps import Result, StatementStep, make_statement_name
from labkit.loadgen.generator.wire_protocol import EncodedRequest
from labkit.loadgen.workloads.base import BATCH_SIZE
from labkit.loadgen.workloads.script.evaluation import ExpressionCompiler
from labkit.loadgen.workloads.script.parameter_types import choose_types_for_values
from labkit.loadgen.workloads.script.steps import Script, SetVariable, Statement, ValuesFromQuery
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


LookupRequest = tuple[StatementStep, Sequence[bytes] | None, int]
"""A statement, its parameter values, and the 1-based number of its script."""


class PresampledLookupConnection(ScriptConnection):
    """A connection for lookups. It prepares the scripts' statements, and then works like a `PostgresConnection`."""

    __slots__ = ()

    def _bind_request_calls(self, pgconn: pq.abc.PGconn) -> None:
        self._ready_pgconn = pgconn
        PostgresConnection._bind_request_calls(self, pgconn)

    def _on_notice(self, notice: pq.abc.PGresult) -> None:
        super()._on_notice(notice)
        if self.warning:
            self._finish_script()  # `LoadEngine` keeps this failed result in place of the statement's own.

    def classify_failure(self, result: Any, now: int) -> RequestFailure | None:
        del now
        if (failure := self._script_result.failure) and result is self._script_result:
            return failure._replace(connection_lost=not self._is_usable)
        step: StatementStep = self.parameters[0]
        if result is None or result.status > TUPLES_OK:
            return self._describe_error(result, step)
        return RequestFailure(records.SQLSTATE_WRONG_RESPONSE, f"{step.where}: {step.check_result(result, {})}")


def check_lookup_result(result: Result, request: EncodedRequest) -> bool:
    """Return whether a lookup's result meets its script's expectations."""
    step: StatementStep = request[0]
    if not step.needs_no_check and step.check_result(result, {}):
        return False
    step.prepared.remember_response(result)
    return True


def encode_requests(batch: list[LookupRequest]) -> list[EncodedRequest]:
    """Encode a batch of lookup requests as wire protocol messages."""
    by_script: dict[StatementStep, list[Sequence[bytes] | None]] = {}
    for step, values, _ in batch:
        by_script.setdefault(step, []).append(values)
    messages = {step: iter(step.prepared.encode_messages(values)) for step, values in by_script.items()}
    return [(step, values, script, step.prepared, next(messages[step]), b"", None) for step, values, script in batch]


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
