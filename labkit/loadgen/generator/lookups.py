"""Scripts that do nothing but choose values for one statement, as most do that read.

The engine reads their answers by itself, so a request costs little more than one of labkit's own workloads. Where each
value is a number picked at random from a range, they are drawn for many requests at a time.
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
    """Whether it does nothing but choose values for its only statement."""
    *before, last = script.steps
    return (
        all(isinstance(step, Set | ValuesFrom) for step in before)
        and isinstance(last, Statement)
        and last.into is None
        and not last.changes_transaction
    )


class LookupSlot(ScriptSlot):
    """A connection for lookups, with variables of its own."""

    __slots__ = ()

    def _take_requests(self, pgconn: pq.abc.PGconn) -> None:
        del pgconn
        self.send = self._send_one

    def _send_one(self, _request: tuple[()]) -> int:
        self._course = course = self.next_course()
        self.script = course.number + 1
        steps, at = course.steps, 0
        try:
            while (after := steps[at].take(self)) >= 0:
                at = after
            self.parameters = (self.asked,)
        except ScriptError as error:
            self._refused = Refusal(records.SCRIPT, f"{course.place(at)}: {error}")
            self.sleep(0)
        return self.flush()

    def refusal(self, result: pq.abc.PGresult | None, now: int) -> Refusal | None:
        del now
        if self._refused is not None:
            refused, self._refused = self._refused, None
            return refused
        asked: Ask = self.parameters[0]
        if result is None or result.status > RIGHT:
            return self._explained(result, asked)
        return Refusal(records.WRONG_ANSWER, f"{asked.where}: {asked.problem(result, {})}")


Request = tuple[Ask, Sequence[bytes] | None, int]
"""A statement, the values that are sent with it, and which script it is, counted from 1."""


class DrawnSlot(LookupSlot):
    """A connection for lookups whose values are drawn in advance: it has no variables."""

    __slots__ = ()

    def _take_requests(self, pgconn: pq.abc.PGconn) -> None:
        PostgresSlot._take_requests(self, pgconn)

    def _connect(self, conninfo: str) -> None:
        self._brief = True
        super()._connect(conninfo)


def made_ready(some: list[Request]) -> list[Ready]:
    """Requests as connections take them."""
    by_script: dict[Ask, list[Sequence[bytes] | None]] = {}
    for asked, values, _ in some:
        by_script.setdefault(asked, []).append(values)
    message = {asked: iter(asked.prepared.messages(values)) for asked, values in by_script.items()}
    return [(asked, values, script, asked.prepared, next(message[asked]), b"") for asked, values, script in some]


@dataclass(frozen=True)
class Drawn:
    """Lookups, each with the first and last number that every variable can have."""

    workload: Scripted
    limits: Sequence[Mapping[str, tuple[int, int]]]

    def requests(self, rng: np.random.Generator) -> Iterator[Request]:
        """Endless requests, each of a script as often as its weight says."""
        streams = [self._stream(i, rng) for i in range(len(self.limits))]
        return streams[0] if len(streams) == 1 else (next(streams[i]) for i in self.workload.chosen(rng, ""))

    def _stream(self, number: int, rng: np.random.Generator) -> Iterator[Request]:
        script = self.workload.scripts[number]
        at, (statement,) = len(script.steps) - 1, script.statements
        asked = Ask(statement, statement_name(number, at), 0, in_pipeline=False, script=script.name)
        # What is written is libpq's business, and it finds a value in every row faster.
        if self.workload.writes or not all(isinstance(each, ExpectedRows) for each in statement.expects):
            asked.prepared.pause = sys.maxsize
        while not statement.variables:
            yield asked, None, number + 1
        while True:
            drawn = {
                name: [b"%d" % value for value in rng.integers(low, high, CHUNK, endpoint=True).tolist()]
                for name, (low, high) in self.limits[number].items()
            }
            for values in zip(*(drawn[name] for name in statement.variables), strict=True):
                yield asked, values, number + 1


def drawn(workload: Scripted) -> Drawn | None:
    """Its lookups, if the values of all of them can be drawn before, and any connection may be sent any of them."""
    if workload.writer:
        return None
    evaluator, limits = Evaluator(Random(), workload.unchanged), []
    for script in workload.scripts:
        if not is_lookup(script):
            return None
        sets = {step.name: evaluator.limits(step.value) for step in script.steps if isinstance(step, Set)}
        known = {name: found for name, found in sets.items() if found is not None}
        (statement,) = script.statements
        if len(known) + 1 < len(script.steps) or not known.keys() >= {*statement.variables}:
            return None
        ends = ([b"%d" % known[name][end] for name in statement.variables] for end in (0, 1))
        if statement.types and any(types_for(statement.types, values) != statement.types for values in ends):
            return None
        limits.append(known)
    return Drawn(workload, limits)
