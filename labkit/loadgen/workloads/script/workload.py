"""The workload that runs a weighted mix of pgbench scripts."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from labkit.loadgen.workloads.base import BATCH_SIZE, ResultCheck
from labkit.loadgen.workloads.script.steps import Script, SetVariable, Statement, ValuesFromQuery
from labkit.loadgen.workloads.script.values import Value


@dataclass(frozen=True)
class ScriptWorkload:
    """A workload in which each request is one run of a script, chosen at random by weight.

    Attributes:
        name: the label in reports.
        variables: the initial (name, value) pairs of every connection's variables.
        script_write_flags: for each script, whether it writes. It may be empty if none does.
        writer: the name of the node that runs the scripts that write. If empty, every script runs on every node.
        readers: the names of the nodes that run all other scripts.
        session_statements: statements that every connection runs when it is opened.
    """

    name: str
    scripts: tuple[Script, ...]
    weights: tuple[int, ...]
    variables: tuple[tuple[str, Value], ...] = ()
    script_write_flags: tuple[bool, ...] = ()
    writer: str = ""
    readers: tuple[str, ...] = ()
    session_statements: tuple[str, ...] = ()
    # The `Workload` protocol requires these two attributes. They are empty, because each script has its own statements.
    statement: ClassVar[str] = ""
    types: ClassVar[tuple[int, ...]] = ()

    @property
    def writes(self) -> bool:
        return any(self.script_write_flags)

    @property
    def write_share(self) -> float:
        """The share of requests that write."""
        pairs = zip(self.weights, self.script_write_flags or [False] * len(self.weights), strict=True)
        return sum(weight for weight, writes in pairs if writes) / sum(self.weights)

    @property
    def read_write_label(self) -> str:
        """The label for a load that picks read and write scripts separately, such as `a.sql@3,b.sql@1,write.sql`.

        The weight is omitted for the only read script or the only write script, where it has no effect.
        """
        kinds = self.script_write_flags or (False,) * len(self.scripts)
        return ",".join(
            f"{script.name}@{weight}" if kinds.count(kind) > 1 else script.name
            for script, weight, kind in zip(self.scripts, self.weights, kinds, strict=True)
        )

    def compute_script_shares(self, target: str) -> np.ndarray[Any, Any]:
        """Return each script's share of the requests that go to the node `target`, or of all requests if it is ""."""
        shares = np.array(self.weights, dtype=float)
        if self.writer and target:
            read_share = 1 / len(self.readers) if target in self.readers else 0.0
            shares *= np.where(self.script_write_flags, float(target == self.writer), read_share)
        shares /= shares.sum()
        return shares

    @property
    def constant_variables(self) -> dict[str, Value]:
        """The variables that no script assigns to."""
        steps = [step for script in self.scripts for step in script.steps]
        changed = {step.name for step in steps if isinstance(step, SetVariable)}
        changed |= {name for step in steps if isinstance(step, ValuesFromQuery) for name in step.names}
        gset_prefixes = tuple(
            step.variable_prefix for step in steps if isinstance(step, Statement) and step.variable_prefix is not None
        )
        return {
            name: value for name, value in self.variables if name not in changed and not name.startswith(gset_prefixes)
        }

    def generate_requests(self, rng: np.random.Generator) -> Iterator[list[Any]]:
        """Yield `[script index]` forever, sampled by weight."""
        return ([number] for number in self.sample_script_indexes(rng, ""))

    def sample_script_indexes(self, rng: np.random.Generator, target: str) -> Iterator[int]:
        """Yield the index of the next script to run on `target`, forever."""
        shares = self.compute_script_shares(target)
        while True:
            yield from rng.choice(len(self.scripts), BATCH_SIZE, p=shares).tolist()

    def make_result_checker(self) -> ResultCheck:
        """Return a check that always passes: a script's statements are checked one by one as their results arrive."""
        return lambda _result, _parameters: True
