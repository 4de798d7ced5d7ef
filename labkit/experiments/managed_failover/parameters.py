"""Parameters of managed-failover."""

import itertools
import random
import re
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field, PlainSerializer

from labkit._internal import names
from labkit._internal.faults import FAULT_TYPES
from labkit._internal.number_formatting import format_quantity
from labkit._internal.sync_replication_setting import SyncCommitLevel, SyncReplicationSetting
from labkit.experiments.experiment_declaration import Experiment
from labkit.experiments.failover.parameters import PrimaryLossParameters
from labkit.kit.parameters import sensitive_parameters
from labkit.kit.parameters.base import param, param_with_new_default
from labkit.kit.parameters.parameter_types import OneOrMore, TextConversion, build_choice_conversion, join_list
from labkit.kit.parameters.server_parameters import ServerParameters, SyncMode, find_sync_mode_problems
from labkit.managers.fault_types import ManagedFault
from labkit.managers.manager_metadata import FASTEST_PRESET, FENCED_SUFFIX, MANAGER_DECLARATIONS
from labkit.results.schema import ManagedFailoverBlock, SkippedCase

EXTERNAL_MANAGER: names.Manager = "external"
COMMAND_FAULT_NAME = "your-command"
"""The name under which a run records the fault that `fault_command` causes."""
_PRESETS = tuple(
    dict.fromkeys(preset for declaration in MANAGER_DECLARATIONS.values() for preset in declaration.presets)
)
_DEFAULT_WATCH_S, _EXTERNAL_WATCH_S = 45.0, 180.0


AnyFault = Annotated[
    ManagedFault,
    TextConversion(ManagedFault.parse, choices=tuple(str(ManagedFault.parse(name)) for name in FAULT_TYPES)),
]
Preset = Annotated[str, build_choice_conversion(*_PRESETS)]
_NOT_FROM_FILE_HINT = "never read from a file or notebook cell"
_URI = re.compile(r"postgres(ql)?://([^@/]*@)?[^@/?=\s]*(/[^@?=]*)?(\?[^@]*)?")
"""The URI forms whose secrets `_strip_secrets` can remove. This is only a rough check; libpq parses the URI later."""


def _strip_secrets(uri: str) -> str:
    """Remove the password and the query parameters, several of which hold secrets, from a URI."""
    return re.sub(r"(://[^:@/]*):[^@/]*@", r"\1@", uri).partition("?")[0]


UnrecordedCommand = Annotated[
    str, Field(repr=False), PlainSerializer(lambda text: text and sensitive_parameters.NOT_RECORDED)
]
ProxyUri = Annotated[str, Field(repr=False), PlainSerializer(_strip_secrets)]


@dataclass(frozen=True)
class TrialCombination:
    """One combination of manager, preset, fault and replication setting."""

    manager: names.Manager
    preset: str
    fault: ManagedFault
    replication: SyncReplicationSetting

    @property
    def arm(self) -> tuple[names.Manager, str]:
        return self.manager, self.preset

    def __str__(self) -> str:
        """Return the combination's name, as it is stored with each trial."""
        return f"{self.manager} {self.preset} {self.fault} {self.replication}/{self.replication.level}"


class ManagedFailover(ServerParameters):
    """Test cluster managers under write load and faults, for outages, lost rows and split brain.

    With manager=external and provider=attach, run labkit's writers and audit against existing servers.
    """

    experiment = "managed-failover"

    resume: str = param("", "an interrupted run to continue; its recorded parameters are used", shapes_load=False)
    cluster: str = param(
        "managed", "name of the cluster that is created for the run and removed afterwards", shapes_load=False
    )
    manager: OneOrMore[names.Manager] = param(
        "labkit,patroni,pg_auto_failover,repmgr",
        "HA managers to test; external tests the manager of your own servers (LABKIT_ATTACH)",
        shapes_load=False,
    )
    presets: OneOrMore[Preset] = param(
        FASTEST_PRESET, "timing presets to test; a manager skips any preset that it does not have", shapes_load=False
    )
    faults: OneOrMore[AnyFault] = param(
        "postgres-killed,node-killed",
        "faults to inject; a number in a fault's name can be changed, as in slow-link-500ms",
        shapes_load=False,
    )
    modes: OneOrMore[SyncMode] = param("async,ANY 1", "which replicas commits wait for", shapes_load=False)
    level: SyncCommitLevel = param("on", "synchronous_commit: what a commit waits for", shapes_load=False)
    trials: int = param(
        1, "number of trials per manager, preset, fault and mode", low=1, high=10_000, shapes_load=False
    )
    at_once: int = param(1, "number of clusters to test in parallel; a trial uses little CPU", low=1, high=32)
    replicas: int = param_with_new_default(PrimaryLossParameters, "replicas", 2)
    stores: int = param(1, "number of etcd members for Patroni: 1 or 3", low=1, high=3)
    writers: int = param(10, "number of concurrent writers; each has one write in flight", low=1, high=200)
    think_s: float = param(0.01, "seconds that a writer waits after each response; 0: none", low=0, high=60)
    lifetime_s: float = param(5.0, "seconds until a writer's connection is replaced, as pools do", low=0.1, high=3600)
    timeout_s: float = param_with_new_default(PrimaryLossParameters, "timeout_s", 5.0)
    before_s: float = param(
        2.0, "seconds of writing before the fault, plus a random delay", low=0.1, high=600, shapes_load=False
    )
    watch_s: float = param(
        0.0,
        "seconds that a fault lasts if the primary survives it; "
        f"0: {_DEFAULT_WATCH_S:g}, and {_EXTERNAL_WATCH_S:g} with external",
        low=0,
        high=3600,
    )
    outage_s: float = param(120.0, "seconds to wait for writes to resume after a fatal fault", low=1, high=3600)
    after_s: float = param(2.0, "seconds of writing after writes resume", low=0.1, high=600, shapes_load=False)
    return_s: float = param(60.0, "seconds within which the old primary may rejoin automatically", low=1, high=3600)
    fault_command: UnrecordedCommand = param(
        "", f"with external: your shell command that causes the fault; {_NOT_FROM_FILE_HINT}"
    )
    repair_command: UnrecordedCommand = param(
        "", f"with external: your shell command that undoes the fault; {_NOT_FROM_FILE_HINT}"
    )
    command_s: float = param(
        60.0, "seconds within which your command must finish, and its fault take effect", low=0.1, high=3600
    )
    through: ProxyUri = param("", f"with external: URI of the pooler or proxy that writers use; {_NOT_FROM_FILE_HINT}")
    seed: int = param(20230604, "seed of every random choice", low=0, high=2**31 - 1, shapes_load=False)

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if EXTERNAL_MANAGER in self.manager:
            if len(self.manager) > 1:
                problems.append("manager: external is tested alone, on existing servers; omit the other managers")
            if self.at_once > 1:
                problems.append("at_once: attached servers are a single cluster; set at_once to 1")
            if self.provider != "attach":
                problems.append(f"manager: external needs provider attach, not {self.provider}")
            return problems + self._find_external_manager_conflicts()
        problems += [
            f"{name}: requires manager=external"
            for name in sensitive_parameters.CALLER_ONLY_PARAMETERS
            if getattr(self, name)
        ]
        if self.provider != "embedded":
            problems.append(
                f"provider: {join_list(self.manager)} can only manage embedded servers; provider is {self.provider}"
            )
        if self.stores == 2:
            problems.append("stores: etcd tolerates no more failures with 2 members than with 1; use 1 or 3")
        available = self._list_available_presets()
        problems += [
            f"presets: {preset!r} is not a preset of {join_list(self.manager)}; the presets are: {join_list(available)}"
            for preset in self.presets
            if preset not in available
        ]
        problems += find_sync_mode_problems("modes", self.modes, self.replicas)
        if not problems and not self.combinations:
            problems += [f"{skipped.what}: {skipped.reason}" for skipped in self.skipped_cases]
        return problems

    def _find_external_manager_conflicts(self) -> list[str]:
        texts = {name: getattr(self, name) for name in sensitive_parameters.COMMAND_PARAMETERS}
        problems = [f"{name}: contains only whitespace" for name, text in texts.items() if text.isspace()]
        problems += [
            f"{name}: runs do not record commands; pass this parameter again"
            for name, text in texts.items()
            if text == sensitive_parameters.NOT_RECORDED and not self.run_id
        ]
        if self.repair_command and not self.fault_command:
            problems.append("repair_command: requires a fault_command")
        if self.through and not _URI.fullmatch(self.through):
            problems.append(
                "through: not a URI such as postgresql://user@host:6432/database; in a password, write @ as %40 "
                "and / as %2F"
            )
        return problems

    def describe_expected_duration(self) -> str:
        if EXTERNAL_MANAGER not in self.manager:
            return ""
        if self.fault_command:
            trials = format_quantity(self.trials, "trial")
            return f"Next: {trials} with your commands, each as long as your cluster needs."
        return (
            f"Next: write to your servers, prompt you to cause the fault, and watch for {self.effective_watch_s:g} s."
        )

    def _list_available_presets(self) -> list[str]:
        return list(dict.fromkeys(preset for name in self.manager for preset in MANAGER_DECLARATIONS[name].presets))

    @property
    def effective_watch_s(self) -> float:
        """The duration of a fault in seconds: the parameter `watch_s`, or a default if `watch_s` is 0.

        It applies to faults that leave PostgreSQL running and specify no duration of their own. With
        `manager=external`, it is how long labkit keeps writing after it has prompted the user to cause the fault.
        """
        return self.watch_s or (_EXTERNAL_WATCH_S if EXTERNAL_MANAGER in self.manager else _DEFAULT_WATCH_S)

    def sample_delay_and_seed(self, number: int, cell: TrialCombination) -> tuple[float, int]:
        """Return (seconds to write before injecting the fault, random seed) for trial `number`."""
        rng = random.Random(f"{self.seed}:{number}")
        # Randomize the delay, or the fault would always occur at the same point of the manager's health check cycle.
        spread_s = max(self.before_s / 2, MANAGER_DECLARATIONS[cell.manager].presets[cell.preset].check_interval_s)
        return self.before_s + spread_s * rng.random(), rng.randrange(2**31)

    @property
    def combinations(self) -> list[TrialCombination]:
        """All supported combinations of manager, preset, mode and fault, ordered by manager and preset."""
        return [
            TrialCombination(manager, preset, fault, mode.with_level(self.level))
            for manager, preset in itertools.product(self.manager, self.presets)
            if preset in MANAGER_DECLARATIONS[manager].presets
            for mode in self.modes
            if not MANAGER_DECLARATIONS[manager].why_sync_unsupported(mode, self.replicas)
            for fault in self.faults
            if not fault.why_unsupported(manager)
        ]

    @property
    def skipped_cases(self) -> list[SkippedCase]:
        """The requested presets, modes and faults that a manager does not support, each with the reason."""
        skipped = []
        for manager in self.manager:
            declaration = MANAGER_DECLARATIONS[manager]
            skipped += [
                SkippedCase(what=f"{declaration.title} {preset}", reason="the manager has no preset of that name")
                for preset in self.presets
                # A manager that always fences has no separate preset such as `fastest-fenced`. If its `fastest` preset
                # is tested, that covers both, so do not report `fastest-fenced` as skipped.
                if preset not in declaration.presets
                and preset.removesuffix(FENCED_SUFFIX) not in declaration.presets.keys() & set(self.presets)
            ]
            skipped += [
                SkippedCase(what=f"{declaration.title} {mode}", reason=reason)
                for mode in self.modes
                if (reason := declaration.why_sync_unsupported(mode, self.replicas))
            ]
            skipped += [
                SkippedCase(what=f"{fault} of {declaration.title}", reason=fault_reason)
                for fault in self.faults
                if (fault_reason := fault.why_unsupported(manager))
            ]
        return skipped


EXPERIMENT = Experiment(
    ManagedFailover,
    question="Who should promote when the primary dies?",
    notebook="14_who_should_promote.ipynb",
    duration="ten minutes",
    key_parameters=("manager", "presets", "faults", "modes", "trials"),
    blocks=ManagedFailoverBlock,
)
