"""The options of a load test, checked like the parameters of an experiment."""

from __future__ import annotations

import functools
import os
import re
from typing import Any

from pydantic import Field

from labkit._internal.names import INSERT, LOAD_TEST, Policy
from labkit.experiments.load_parameters import InRounds, OwnQueries, Searching
from labkit.experiments.offered_load import OfferedLoad
from labkit.experiments.parameters import like, param
from labkit.loadgen.routing.arms import Arm
from labkit.loadgen.workloads import READS
from labkit.loadgen.workloads.script.mix import Mix, definitions
from labkit.loadgen.workloads.script.reading import read

SCRIPT = "script"
"""The workload's name if it is given as text. All such runs have one name, so that two versions can be compared."""
_NOT_OPTIONS = ("run_id", "keep_cluster", "locale", "fail_if", "script")
_FROM_ARGUMENTS = ("provider", "cluster", "replicas", "users", "workload", "on")


class LoadTestOptions(OfferedLoad, OwnQueries, Searching):
    """One workload on one or more targets of a running cluster."""

    experiment = LOAD_TEST
    named = (*READS, INSERT)

    workload: str = param("get-user", "a built-in workload, or the name of a script")
    script: str = Field(default="", exclude=True)
    on: str = param("", "the names of the targets")
    vus: int = like(OfferedLoad, "vus", 10)
    duration_s: float = param(10.0, "measured seconds on each target", low=0.5, high=86_400)
    rounds: int = like(OfferedLoad, "rounds", 1)
    policy: Policy = like(InRounds, "policy", "round-robin")
    repeat_disturbed: int = like(InRounds, "repeat_disturbed", 0)
    rows_per_tx: int = param(1, "rows that one transaction of the workload insert writes", low=1, high=10_000)
    payload_bytes: int = param(64, "bytes of text in each inserted row", low=0, high=1_000_000)

    @classmethod
    def names(cls) -> list[str]:
        """Return the options that a caller may give."""
        return [name for name in cls.model_fields if name not in (*_NOT_OPTIONS, *_FROM_ARGUMENTS)]

    @functools.cached_property
    def own(self) -> Mix | None:
        if not self.script:
            return super().own
        return Mix(SCRIPT, (read(self.script, SCRIPT, definitions(self.define)),), (1,), ((SCRIPT, self.script),))

    @property
    def measured(self) -> tuple[Arm, ...]:
        """Empty: the targets are nodes of a running cluster, and are checked against those servers."""
        return ()

    @property
    def interleaves(self) -> bool:
        is_default = self.comparison == "auto" and (self.rounds == 1 or bool(self.turns_s))
        return self.comparison == "turns" or is_default

    def as_dict(self) -> dict[str, Any]:
        unused = (*_NOT_OPTIONS, *(() if self.workload in READS else ("users", "hit_ratio")))
        return {name: value for name, value in super().as_dict().items() if name not in unused}

    def conflicts(self) -> list[str]:
        found = super().conflicts()
        if self.workload == INSERT and self.processes > 1:
            found.append("processes: insert keeps one ledger of its keys, so it runs in one process")
        if self.workload != INSERT:
            given = sorted(self.model_fields_set & {"rows_per_tx", "payload_bytes"})
            found += [f"{name}: it is an option of the workload {INSERT}" for name in given]
        return found


def is_script_text(workload: str) -> bool:
    """Return whether a workload is the text of a script, rather than a name, a path or a list of paths."""
    looks_like_text = re.match(r"\s*(\\|--|/\*|\(|[A-Za-z]+[\s(;])", workload) is not None
    looks_like_path = re.search(r"\.sql(@\d+)?\s*$", workload) is not None or os.path.lexists(workload)
    return "\n" in workload.strip() or (looks_like_text and not looks_like_path)
