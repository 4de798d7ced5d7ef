"""The transport for script workloads: it compiles the scripts and creates the connections that run them."""

import itertools
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import numpy as np

from labkit.loadgen.generator import presampled_scripts, single_statement_scripts
from labkit.loadgen.generator.postgres import HostSelector
from labkit.loadgen.generator.script_connection import ScriptConnection, SetupStatement, SleepAwarePoller
from labkit.loadgen.generator.script_steps import CompiledScript, make_statement_name
from labkit.loadgen.generator.socket_polling import Poller, create_poller
from labkit.loadgen.generator.targets import Target
from labkit.loadgen.generator.wire_protocol import encode_in_batches
from labkit.loadgen.workloads.script.steps import Statement
from labkit.loadgen.workloads.script.workload import ScriptWorkload


def list_setup_statements(workload: ScriptWorkload) -> list[SetupStatement]:
    """Return the statements that each new connection executes first, followed by the ones that it prepares."""
    initial_statements: list[SetupStatement] = [(None, sql.encode()) for sql in workload.session_statements]
    return initial_statements + [
        (make_statement_name(number, i), step.sql.encode(), *step.types)
        for number, script in enumerate(workload.scripts)
        for i, step in enumerate(script.steps)
        if isinstance(step, Statement)
    ]


def compile_scripts(workload: ScriptWorkload, rng: Random) -> list[CompiledScript]:
    constants = workload.constant_variables
    return [CompiledScript(script, number, rng, constants) for number, script in enumerate(workload.scripts)]


class ScriptTransport:
    """The transport for a workload of pgbench-style scripts."""

    def __init__(self, workload: ScriptWorkload, first_client_id: int = 0) -> None:
        self._workload = workload
        self._sleep_poller = SleepAwarePoller(create_poller())
        self._client_ids = itertools.count(first_client_id)
        self._slots: dict[str, list[ScriptConnection]] = {}
        self._lookups = single_statement_scripts.presample_lookups(workload)
        self._connection_class: type[ScriptConnection] = ScriptConnection
        if self._lookups:
            self._connection_class = single_statement_scripts.PresampledLookupConnection
        elif presampled_scripts.can_presample(workload):
            self._connection_class = presampled_scripts.PresampledScriptConnection
        self._statements = list_setup_statements(workload)

    def provide_poller(self) -> Poller:
        return self._sleep_poller

    def create_connections(self, target: Target, hosts: HostSelector | None = None) -> list[ScriptConnection]:
        initial_variables, slots, selector = dict(self._workload.variables), [], hosts or HostSelector(target.conninfo)
        for _ in range(target.connections):
            variables = {**initial_variables, "client_id": next(self._client_ids)}
            slots.append(self._connection_class(selector, self._workload, self._statements, variables))
            slots[-1].sleep_poller = self._sleep_poller
        self._slots[target.name] = slots
        return slots

    def generate_requests(self, rng: np.random.Generator) -> Iterator[tuple[Any, ...]]:
        """Return an endless iterator of requests.

        If the scripts' values are sampled in advance, each request holds its encoded statements and can go to any
        connection. Otherwise a request is an empty tuple, and the connection that receives it chooses the script. That
        way a connection to a replica never runs a script that writes.
        """
        if self._lookups:
            return encode_in_batches(self._lookups.generate_requests(rng), single_statement_scripts.encode_requests)
        compiled = compile_scripts(self._workload, Random(int(rng.integers(2**62))))
        if self._connection_class is presampled_scripts.PresampledScriptConnection:
            for slot in itertools.chain(*self._slots.values()):
                slot.scripts = compiled
            requests = presampled_scripts.generate_requests(self._workload, compiled, rng)
            return itertools.chain([()], requests)  # `LoadEngine.connect` discards the first request
        for name, slots in self._slots.items():
            next_script = map(compiled.__getitem__, self._workload.sample_script_indexes(rng, name)).__next__
            for slot in slots:
                slot.next_script = next_script
        return itertools.repeat(())

    def make_result_checker(self) -> Callable[[Any, Any], bool]:
        """Return the function with which `LoadEngine` checks a result.

        It checks only lookups. The connections for other scripts check each statement's result themselves.
        """
        return single_statement_scripts.check_lookup_result if self._lookups else lambda _result, _request: True

    def close(self) -> None:
        """Do nothing: this transport holds no resources."""
