"""The options of a load test, with their defaults and limits."""

import functools
from dataclasses import replace
from typing import Any

from pydantic import Field

from labkit._internal import names
from labkit._internal.names import INLINE_SCRIPT_NAME, INSERT, LOAD_TEST, Policy
from labkit.kit import http_arguments
from labkit.kit.parameters.base import param, param_with_new_default
from labkit.kit.parameters.load_parameters import (
    LOAD_TEST_POLICY,
    WorkloadOrScriptParameters,
    find_process_count_problems,
)
from labkit.kit.parameters.offered_load import OfferedLoadParameters
from labkit.loadgen.routing.arms import Arm
from labkit.loadgen.workloads import READ_WORKLOADS
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.script_files import ScriptMix, parse_variable_definitions
from labkit.loadgen.workloads.script.steps import SleepCommand

_NOT_OPTIONS = ("run_id", "keep_cluster", "locale", "fail_if", "script")
_FROM_ARGUMENTS = ("provider", "cluster", "replicas", "users", "workload", "on")
_MAX_SCRIPT_NAME_LENGTH = 60


class LoadTestOptions(OfferedLoadParameters, WorkloadOrScriptParameters):
    """The options of a load test, which are validated like the parameters of an experiment."""

    experiment = LOAD_TEST
    builtin_workloads = (*READ_WORKLOADS, INSERT)

    workload: str = param("get-user", "a built-in workload, or the name of a script", shapes_load=False)
    script: str = Field(default="", exclude=True)
    name: str = param(
        "", "the name of a script in the results; get-user, search-users and insert keep their own", shapes_load=False
    )
    on: str = param("", "the names of the targets", shapes_load=False)
    seed: int = param(
        20230604,
        "seed of the values that the load sends; None: a random seed",
        low=0,
        high=2**31 - 1,
        shapes_load=False,
    )
    seed_is_random: bool = param(
        False, "whether labkit chose the seed, because the caller gave none", shapes_load=False
    )
    setup: str = param(
        "", 'SQL file or pgbench scale that creates tables for a script; "none" lets it write on attached servers'
    )
    warmup_s: float = param(
        0.5, "seconds of unmeasured load before the measurement", low=0, high=600, shapes_load=False
    )
    vus: int = param_with_new_default(OfferedLoadParameters, "vus", 10)
    duration_s: float = param(10.0, "measured seconds on each target", low=0.5, high=86_400, shapes_load=False)
    rounds: int = param_with_new_default(OfferedLoadParameters, "rounds", 1)
    policy: Policy = LOAD_TEST_POLICY
    repeat_disturbed: int = param_with_new_default(OfferedLoadParameters, "repeat_disturbed", 0)
    rows_per_tx: int = param(1, "rows that one transaction of the workload insert writes", low=1, high=10_000)
    payload_bytes: int = param(64, "bytes of text in each inserted row", low=0, high=1_000_000)

    @classmethod
    def list_option_names(cls) -> list[str]:
        """Return the names of the keyword options that `labkit.load_test` accepts."""
        return [name for name in cls.model_fields if name not in (*_NOT_OPTIONS, *_FROM_ARGUMENTS)]

    @functools.cached_property
    def script_mix(self) -> ScriptMix | None:
        mix = self._parse_script_text() if self.script else super().script_mix
        return replace(mix, name=self.name) if mix and self.name else mix

    def _parse_script_text(self) -> ScriptMix:
        script = parse_script(self.script, INLINE_SCRIPT_NAME, parse_variable_definitions(self.define))
        return ScriptMix(INLINE_SCRIPT_NAME, (script,), (1,), ((INLINE_SCRIPT_NAME, self.script),))

    @property
    def measured_arms(self) -> tuple[Arm, ...]:
        """Always empty: a load test names running nodes instead of arms, and `validate_load_test` checks the nodes."""
        return ()

    @property
    def interleaves_arms(self) -> bool:
        is_default = self.comparison == "auto" and (self.rounds == 1 or bool(self.turns_s))
        return self.comparison == "turns" or is_default

    def as_dict(self) -> dict[str, Any]:
        unused = (*_NOT_OPTIONS, *(() if self.workload in READ_WORKLOADS else ("users", "hit_ratio")))
        if not self.seed_is_random:
            unused += ("seed_is_random",)
        values = {name: value for name, value in super().as_dict().items() if name not in (*unused, "name")}
        return values | {"workload": self.workload_names[0]} if self.name else values

    def list_generator_limits(self) -> list[int]:
        return [1] if self.workload == INSERT else super().list_generator_limits()

    @property
    def has_users_without_pauses(self) -> bool:
        """Whether the load is a closed loop without think time, and without `\\sleep` in a script."""
        steps = [step for script in self.script_mix.scripts for step in script.steps] if self.script_mix else []
        return not (self.rate or self.think_s or any(isinstance(step, SleepCommand) for step in steps))

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.workload == INSERT and self.processes > 1:
            problems.append("processes: the workload insert logs all its keys in one process; set processes to 1")
        if self.workload != INSERT:
            given = sorted(self.model_fields_set & {"rows_per_tx", "payload_bytes"})
            problems += [f"{name}: applies only to the workload {INSERT}" for name in given]
        return problems + self._find_name_problems()

    def _find_name_problems(self) -> list[str]:
        if len(self.name) > _MAX_SCRIPT_NAME_LENGTH or not self.name.isprintable():
            return [f"name: {self.name!r:.60} is not one line of at most {_MAX_SCRIPT_NAME_LENGTH} characters"]
        if self.name == INSERT and self.workload != INSERT:
            return [f"name: {INSERT} is the name of a built-in workload; choose another"]
        return []


class HttpLoadTestOptions(LoadTestOptions):
    """The options of a load test on an HTTP API. Its connections go to the backend, not to PostgreSQL."""

    url: str = param("", "the scheme, host and port of the API, or of each arm's API")
    connections: int = param(1, "HTTP connections", low=1, high=100_000)

    @functools.cached_property
    def script_mix(self) -> None:
        return None

    def as_dict(self) -> dict[str, Any]:
        unused = ["users", *http_arguments.SQL_ONLY_OPTIONS]
        if self.on == names.API:
            unused += http_arguments.COMPARISON_OPTIONS
        return {name: value for name, value in super().as_dict().items() if name not in unused}

    def list_generator_limits(self) -> list[int]:
        return super().list_generator_limits() + ([self.connections] if "connections" in self.model_fields_set else [])

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if "connections" in self.model_fields_set:
            problems += find_process_count_problems(self.processes, connections=self.connections)
        return problems
