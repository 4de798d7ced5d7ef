"""Scripts that set their variables first and then only run statements, such as pgbench's `tpcb-like`.

What such a script sends does not depend on the server's responses. Its runs are therefore evaluated and encoded in
batches, each as a chain of `EncodedRequest`, which `LoadEngine` follows by itself as long as it knows the responses.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from labkit.loadgen.generator.connections import RequestFailure
from labkit.loadgen.generator.script_connection import ScriptConnection, describe_script_error
from labkit.loadgen.generator.script_steps import AssignmentStep, CompiledScript, Result, StatementStep, Values
from labkit.loadgen.generator.wire_protocol import EncodedRequest, encode_in_batches
from labkit.loadgen.workloads.script.evaluation import Variables
from labkit.loadgen.workloads.script.expressions import Call, Expression, Variable
from labkit.loadgen.workloads.script.steps import Script, SetVariable, Statement, ValuesFromQuery
from labkit.loadgen.workloads.script.values import ScriptError
from labkit.loadgen.workloads.script.workload import ScriptWorkload

_BATCH_SIZE = 32  # The event loop waits while a batch is encoded, for tpcb-like about 0.2 ms.


def can_presample(workload: ScriptWorkload) -> bool:
    """Return whether the runs of all scripts are independent of responses, of earlier runs and of their connection."""
    constants = workload.constant_variables.keys() - {"client_id"}
    return not workload.writer and all(_is_independent(script, set(constants)) for script in workload.scripts)


def _is_independent(script: Script, defined: set[str]) -> bool:
    steps = list(script.steps)
    while steps and isinstance(steps[0], SetVariable | ValuesFromQuery):
        if isinstance(step := steps.pop(0), SetVariable):
            if not defined.issuperset(_list_variables(step.value)):
                return False
            defined.add(step.name)
        elif isinstance(step, ValuesFromQuery):
            defined.update(step.names)
    return bool(steps) and all(
        isinstance(step, Statement) and step.variable_prefix is None and defined.issuperset(step.variables)
        for step in steps
    )


def _list_variables(expression: Expression) -> Iterator[str]:
    if isinstance(expression, Variable):
        yield expression.name
    for argument in expression.arguments if isinstance(expression, Call) else ():
        yield from _list_variables(argument)


def generate_requests(
    workload: ScriptWorkload, scripts: Sequence[CompiledScript], rng: np.random.Generator
) -> Iterator[EncodedRequest]:
    """Return an endless iterator of the first statements of script runs. The workload must pass `can_presample`."""
    samplers = [_ScriptSampler(script, dict(workload.variables)) for script in scripts]

    def encode_batch(indexes: list[int]) -> list[EncodedRequest]:
        # Sample in the order of the runs, so that a seed gives the same values as it does without presampling.
        failures = [samplers[index].sample_run_or_fail() for index in indexes]
        chains = [sampler.encode_sampled_runs() for sampler in samplers]
        return [failure or next(chains[index]) for index, failure in zip(indexes, failures, strict=True)]

    return encode_in_batches(workload.sample_script_indexes(rng, ""), encode_batch, _BATCH_SIZE)


class _ScriptSampler:
    """Evaluates the variables of one script run by run, and then encodes its statements for all runs at once."""

    def __init__(self, script: CompiledScript, variables: Variables) -> None:
        self._script, self._variables = script, variables
        self._assignments = [step.assign for step in script.steps if isinstance(step, AssignmentStep)]
        self._statements = [step for step in script.steps if isinstance(step, StatementStep)]
        self._used_names = {name for step in self._statements for name in step.variable_names}
        self._sampled: list[Variables] = []

    def sample_run_or_fail(self) -> EncodedRequest | None:
        """Evaluate the variables of one more run. If that fails, return a request whose only content is the failure."""
        variables = self._variables.copy()
        try:
            for assign in self._assignments:
                assign(variables)
        except ScriptError as error:
            location = self._script.format_location(self._assignments.index(assign))
            failure = describe_script_error(error).with_location(location)
            return failure, None, self._script.number + 1, self._statements[0].prepared, b"", b"", None
        self._sampled.append(variables)
        return None

    def encode_sampled_runs(self) -> Iterator[EncodedRequest]:
        """Encode the runs that were sampled since the last call, and return their first statements."""
        runs, self._sampled = self._sampled, []
        if not runs:
            return iter(())
        columns = {name: [run[name] for run in runs] for name in self._used_names}
        integer_names = {name for name, column in columns.items() if set(map(type, column)) == {int}}
        repeat, number = itertools.repeat, self._script.number + 1
        following: Iterator[Any] = repeat(None, len(runs))
        for step in reversed(self._statements):
            values: Iterable[Values | None] = repeat(None)
            messages = None
            if step.integer_format is not None and integer_names.issuperset(step.variable_names):
                messages = step.integer_format.encode([columns[name] for name in step.variable_names], len(runs))
            if messages is None:
                values = texts = list(map(step.encode_values, runs))
                messages = list(map(step.encode_message, texts))
            fields = repeat(step), values, repeat(number), repeat(step.prepared), messages, repeat(b""), following
            following = zip(*fields, strict=False)
        return iter(list(following))


class PresampledScriptConnection(ScriptConnection):
    """A connection that follows chains of encoded statements wherever `LoadEngine` does not.

    The engine moves along a chain, and on to the next one, by changing `parameters` alone.
    """

    __slots__ = ()

    def _start_script(self, request: EncodedRequest) -> int:
        self.script = request[2]
        self._compiled = self.scripts[self.script - 1]
        if isinstance(request[0], RequestFailure):
            self._failure, self.pending = request[0], None
            self._finish_script()
            self.sleep(0)  # No response will wake the event loop.
            return 0
        self._send_encoded(request)
        return self.flush()

    def _consume_results(self) -> None:
        if self.is_bypassing_libpq:
            self.pending, self._compiled = self.parameters[0], self.scripts[self.script - 1]
        super()._consume_results()

    def _on_correct_result(self, result: Result, step: StatementStep) -> None:
        following = self.parameters[6] if self._failure is None else None
        if following is not None or not self._in_transaction:
            step.prepared.remember_response(result)
        if following is None:
            self.end_script()
        else:
            if self.warning:  # Keep the rest of the chain from the engine, which would record a success.
                following[3].libpq_countdown += 1
            self._send_encoded(following)
        if self.flush():
            self.on_partial_send()
