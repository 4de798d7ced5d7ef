"""A fast path for lookups: scripts that only choose values and run one statement, as most read scripts do.

The engine reads a lookup's response directly, so it costs little more than a built-in workload's request. If every
value is a random integer from a fixed range, the values are sampled in batches.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from random import Random

import numpy as np
from psycopg import pq

from labkit.loadgen.generator import records
from labkit.loadgen.generator.connections import Refusal
from labkit.loadgen.generator.postgres import PostgresSlot
from labkit.loadgen.generator.script_slot import RIGHT, ScriptSlot
from labkit.loadgen.generator.script_steps import Ask, statement_name
from labkit.loadgen.generator.wire import Ready
from labkit.loadgen.workloads.base import CHUNK
from labkit.loadgen.workloads.script.commands import ExpectedRows, Script, Set, Statement, ValuesFrom
from labkit.loadgen.workloads.script.constants import types_for
from labkit.loadgen.workloads.script.evaluation import Evaluator
from labkit.loadgen.workloads.script.values import ScriptError
from labkit.loadgen.workloads.script.workload import Scripted


def is_lookup(script: Script) -> bool:
    """Return whether a script only sets variables and then runs a single statement."""
    *before, last = script.steps
    return (
        all(isinstance(step, Set | ValuesFrom) for step in before)
        and isinstance(last, Statement)
        and last.into is None
        and not last.changes_transaction
    )


class LookupSlot(ScriptSlot):
    """A connection that runs lookup scripts with its own variables."""

    __slots__ = ()

    def _bind_request_calls(self, pgconn: pq.abc.PGconn) -> None:
        del pgconn
        self.send = self._send_lookup

    def _send_lookup(self, _request: tuple[()]) -> int:
        self._compiled = compiled = self.next_script()
        self.script = compiled.number + 1
        steps, at = compiled.steps, 0
        try:
            while (after := steps[at].execute(self)) >= 0:
                at = after
            self.parameters = (self.pending,)
        except ScriptError as error:
            self._failure = Refusal(records.SCRIPT, f"{compiled.location(at)}: {error}")
            self.sleep(0)
        return self.flush()

    def diagnose(self, result: pq.abc.PGresult | None, now: int) -> Refusal | None:
        del now
        if self._failure is not None:
            failure, self._failure = self._failure, None
            return failure
        step: Ask = self.parameters[0]
        if result is None or result.status > RIGHT:
            return self._describe_error(result, step)
        return Refusal(records.WRONG_ANSWER, f"{step.where}: {step.check_result(result, {})}")


Request = tuple[Ask, Sequence[bytes] | None, int]
"""A statement, its parameter values, and the 1-based number of its script."""


class DrawnSlot(LookupSlot):
    """A connection for lookups whose values are sampled in advance, so that it needs no variables."""

    __slots__ = ()

    def _bind_request_calls(self, pgconn: pq.abc.PGconn) -> None:
        PostgresSlot._bind_request_calls(self, pgconn)

    def _connect(self, conninfo: str) -> None:
        self._pre_encoded = True
        super()._connect(conninfo)


def made_ready(batch: list[Request]) -> list[Ready]:
    """Encode a batch of lookup requests as wire protocol messages."""
    by_script: dict[Ask, list[Sequence[bytes] | None]] = {}
    for step, values, _ in batch:
        by_script.setdefault(step, []).append(values)
    message = {step: iter(step.prepared.messages(values)) for step, values in by_script.items()}
    return [(step, values, script, step.prepared, next(message[step]), b"") for step, values, script in batch]


@dataclass(frozen=True)
class Drawn:
    """A workload of lookups whose values can be sampled in advance. `limits` has each variable's inclusive range."""

    workload: Scripted
    limits: Sequence[Mapping[str, tuple[int, int]]]

    def requests(self, rng: np.random.Generator) -> Iterator[Request]:
        """Yield requests forever, choosing among the scripts by their weights."""
        streams = [self._script_requests(i, rng) for i in range(len(self.limits))]
        return streams[0] if len(streams) == 1 else (next(streams[i]) for i in self.workload.chosen(rng, ""))

    def _script_requests(self, number: int, rng: np.random.Generator) -> Iterator[Request]:
        script = self.workload.scripts[number]
        at, (statement,) = len(script.steps) - 1, script.statements
        step = Ask(statement, statement_name(number, at), 0, in_pipeline=False, script=script.name)
        # Leave writes to libpq. It is also faster at checking a column in every row.
        if self.workload.writes or not all(isinstance(expectation, ExpectedRows) for expectation in statement.expects):
            step.prepared.libpq_countdown = sys.maxsize
        while not statement.variables:
            yield step, None, number + 1
        while True:
            sampled = {
                name: [b"%d" % value for value in rng.integers(low, high, CHUNK, endpoint=True).tolist()]
                for name, (low, high) in self.limits[number].items()
            }
            for values in zip(*(sampled[name] for name in statement.variables), strict=True):
                yield step, values, number + 1


def drawn(workload: Scripted) -> Drawn | None:
    """Return the workload as presampled lookups, or None if it needs per-connection values or a separate writer."""
    if workload.writer:
        return None
    evaluator, limits = Evaluator(Random(), workload.unchanged), []
    for script in workload.scripts:
        if not is_lookup(script):
            return None
        sets = {step.name: evaluator.limits(step.value) for step in script.steps if isinstance(step, Set)}
        ranges = {name: bounds for name, bounds in sets.items() if bounds is not None}
        (statement,) = script.statements
        if len(ranges) + 1 < len(script.steps) or not ranges.keys() >= {*statement.variables}:
            return None
        extremes = ([b"%d" % ranges[name][end] for name in statement.variables] for end in (0, 1))
        if statement.types and any(types_for(statement.types, values) != statement.types for values in extremes):
            return None
        limits.append(ranges)
    return Drawn(workload, limits)
