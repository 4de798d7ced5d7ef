"""Scripts as a workload: which of them a request runs, and what their variables begin with."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from labkit.loadgen.workloads.base import CHUNK, Check
from labkit.loadgen.workloads.script.commands import Script, Set, Statement, ValuesFrom
from labkit.loadgen.workloads.script.values import Value


@dataclass(frozen=True)
class Scripted:
    """One request is one run of a script; of several, each is run as often as its weight says.

    Attributes:
        name: what reports call it.
        variables: what every connection's variables begin with, by name.
        writing: of each script whether it writes; empty: none does.
        writer: the target that scripts which write go to, and `readers` those that all others go to. Without a writer
            every target is asked for every script.
        first: statements that every connection runs when it is opened.
    """

    name: str
    scripts: tuple[Script, ...]
    weights: tuple[int, ...]
    variables: tuple[tuple[str, Value], ...] = ()
    writing: tuple[bool, ...] = ()
    writer: str = ""
    readers: tuple[str, ...] = ()
    first: tuple[str, ...] = ()
    # A script prepares its own statements.
    statement: ClassVar[str] = ""
    types: ClassVar[tuple[int, ...]] = ()

    @property
    def writes(self) -> bool:
        return any(self.writing)

    @property
    def written(self) -> float:
        """The share of requests that write."""
        each = zip(self.weights, self.writing or [False] * len(self.weights), strict=True)
        return sum(weight for weight, writes in each if writes) / sum(self.weights)

    @property
    def named_apart(self) -> str:
        """The scripts' names where reads and writes are chosen apart: with a weight only among several of a kind."""
        kinds = self.writing or (False,) * len(self.scripts)
        return ",".join(
            f"{script.name}@{weight}" if kinds.count(kind) > 1 else script.name
            for script, weight, kind in zip(self.scripts, self.weights, kinds, strict=True)
        )

    def shares(self, target: str) -> np.ndarray[Any, Any]:
        """How often each script runs on a target, of all that runs there; without a target, in all."""
        shares = np.array(self.weights, dtype=float)
        if self.writer and target:
            of_reads = 1 / len(self.readers) if target in self.readers else 0.0
            shares *= np.where(self.writing, float(target == self.writer), of_reads)
        shares /= shares.sum()
        return shares

    @property
    def unchanged(self) -> dict[str, Value]:
        """The variables that no script gives another value."""
        steps = [step for script in self.scripts for step in script.steps]
        changed = {step.name for step in steps if isinstance(step, Set)}
        changed |= {name for step in steps if isinstance(step, ValuesFrom) for name in step.names}
        kept = tuple(step.into for step in steps if isinstance(step, Statement) and step.into is not None)
        return {name: value for name, value in self.variables if name not in changed and not name.startswith(kept)}

    def requests(self, rng: np.random.Generator) -> Iterator[list[Any]]:
        """Endless numbers of scripts, by their weights."""
        return ([number] for number in self.chosen(rng, ""))

    def chosen(self, rng: np.random.Generator, target: str) -> Iterator[int]:
        """Endless numbers of the scripts that run on a target."""
        shares = self.shares(target)
        while True:
            yield from rng.choice(len(self.scripts), CHUNK, p=shares).tolist()

    def checker(self) -> Check:
        """Each statement is checked when it is answered."""
        return lambda _result, _parameters: True
