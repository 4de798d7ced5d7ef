"""Scripts for the load generator: what the engine asks for before a load of them."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import numpy as np

from labkit.loadgen.generator import lookups
from labkit.loadgen.generator.polling import Poller, poller
from labkit.loadgen.generator.postgres import Hosts
from labkit.loadgen.generator.script_slot import Alarms, First, ScriptSlot
from labkit.loadgen.generator.script_steps import ScriptSteps, statement_name
from labkit.loadgen.generator.targets import Target
from labkit.loadgen.generator.wire import ahead
from labkit.loadgen.workloads.script.commands import Statement
from labkit.loadgen.workloads.script.workload import Scripted


def statements(workload: Scripted) -> list[First]:
    """What every connection runs before its first script, then the statements that it prepares, with their names."""
    first: list[First] = [(None, sql.encode()) for sql in workload.first]
    return first + [
        (statement_name(number, i), step.sql.encode(), *step.types)
        for number, script in enumerate(workload.scripts)
        for i, step in enumerate(script.steps)
        if isinstance(step, Statement)
    ]


def courses(workload: Scripted, chance: Random) -> list[ScriptSteps]:
    """The scripts as connections run them."""
    unchanged = workload.unchanged
    return [ScriptSteps(script, number, chance, unchanged) for number, script in enumerate(workload.scripts)]


class Scripts:
    """A load of scripts."""

    def __init__(self, workload: Scripted) -> None:
        self._workload = workload
        self._alarms = Alarms(poller())
        self._client_ids = itertools.count()
        self._slots: dict[str, list[ScriptSlot]] = {}
        self._drawn = lookups.drawn(workload)
        lookups_only = all(map(lookups.is_lookup, workload.scripts))
        self._kind = lookups.DrawnSlot if self._drawn else lookups.LookupSlot if lookups_only else ScriptSlot
        self._statements = statements(workload)

    def poller(self) -> Poller:
        return self._alarms

    def slots(self, target: Target, hosts: Hosts | None = None) -> list[ScriptSlot]:
        first, made, there = dict(self._workload.variables), [], hosts or Hosts(target.conninfo)
        for _ in range(target.connections):
            variables = {**first, "client_id": next(self._client_ids)}
            made.append(self._kind(there, self._workload, self._statements, variables))
            made[-1].alarms = self._alarms
        self._slots[target.name] = made
        return made

    def requests(self, rng: np.random.Generator) -> Iterator[tuple[Any, ...]]:
        """Endless requests. Which script it is depends on the connection, as replicas are not asked to write; but for
        lookups whose values are drawn, which all connections are sent alike."""
        if self._drawn:
            return ahead(self._drawn.requests(rng), lookups.made_ready)
        made = courses(self._workload, Random(int(rng.integers(2**62))))
        for name, slots in self._slots.items():
            next_course = map(made.__getitem__, self._workload.chosen(rng, name)).__next__
            for slot in slots:
                slot.next_course = next_course
        return itertools.repeat(())

    def checker(self) -> Callable[[Any, Any], bool]:
        """All but lookups look at their answers themselves."""
        if self._kind is ScriptSlot:
            return lambda _answer, _request: True
        return lambda answer, request: request[0].is_plain or not request[0].problem(answer, {})

    def close(self) -> None:
        """Nothing to close."""
