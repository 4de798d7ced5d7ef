"""Parameters of managed-failover."""

from __future__ import annotations

import itertools
import random
import re
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field, PlainSerializer

from labkit._internal import names
from labkit._internal.replication import Level, Replication
from labkit._internal.units import count
from labkit.experiments import from_caller
from labkit.experiments.declared import Experiment
from labkit.experiments.failover.parameters import LosesPrimary
from labkit.experiments.parameters import like, param
from labkit.experiments.server_parameters import Mode, OnServers, impossible_modes
from labkit.experiments.values import Several, TextForm, joined, one_of
from labkit.ha.managers.declared import DECLARED, FASTEST, FENCED
from labkit.ha.managers.fault import KINDS, ManagedFault
from labkit.results.schema import LeftOut, ManagedBlock

EXTERNAL: names.Manager = "external"
BY_COMMAND = "your-command"
"""What a run calls the fault of `fault_command`."""
_PRESETS = tuple(dict.fromkeys(preset for each in DECLARED.values() for preset in each.presets))
_WATCHED_S, _BY_OTHERS_S = 45.0, 180.0


AnyFault = Annotated[
    ManagedFault, TextForm(ManagedFault.parse, choices=tuple(str(ManagedFault.parse(name)) for name in KINDS))
]
Preset = Annotated[str, one_of(*_PRESETS)]
_NO_CELL = "not from a file or a cell"
_URI = re.compile(r"postgres(ql)?://([^@/]*@)?[^@/?=\s]*(/[^@?=]*)?(\?[^@]*)?")
"""What `_address` can take the secrets out of. libpq's opinion is asked when the run begins."""


def _address(uri: str) -> str:
    """Without the password, and without the keywords, of which several are secrets."""
    return re.sub(r"(://[^:@/]*):[^@/]*@", r"\1@", uri).partition("?")[0]


Unrecorded = Annotated[str, Field(repr=False), PlainSerializer(lambda text: text and from_caller.NOT_RECORDED)]
Through = Annotated[str, Field(repr=False), PlainSerializer(_address)]


@dataclass(frozen=True)
class TrialKind:
    """What is tried a number of times."""

    manager: names.Manager
    preset: str
    fault: ManagedFault
    replication: Replication

    @property
    def arm(self) -> tuple[names.Manager, str]:
        return self.manager, self.preset

    def __str__(self) -> str:
        """As a block names it."""
        return f"{self.manager} {self.preset} {self.fault} {self.replication}/{self.replication.level}"


class ManagedFailover(OnServers):
    """Cluster managers under write load and faults: how long writes stop, what is lost, and whether two are primary.

    With manager=external and provider=attach, labkit's writers and audit on servers that it does not own.
    """

    experiment = "managed-failover"

    resume: str = param("", "an interrupted run to continue; its own parameters apply")
    cluster: str = param("managed", "name of the cluster that is made for it, and removed afterwards")
    manager: Several[names.Manager] = param(
        "labkit,patroni,pg_auto_failover,repmgr",
        "who watches the cluster and promotes; external: whoever does so for the servers that LABKIT_ATTACH names",
    )
    presets: Several[Preset] = param(FASTEST, "timings of the managers; each is tried with those that it has")
    faults: Several[AnyFault] = param(
        "postgres-killed,node-killed",
        "what is done to the cluster; amounts may be others",
    )
    modes: Several[Mode] = param("async,ANY 1", "which replicas commits wait for")
    level: Level = param("on", "synchronous_commit: how far a replica must have come")
    trials: int = param(1, "trials of every manager, preset, fault and mode", low=1, high=10_000)
    at_once: int = param(1, "clusters that are tried side by side: most of a trial is waiting", low=1, high=32)
    replicas: int = like(LosesPrimary, "replicas", 2)
    stores: int = param(1, "members of the etcd that Patroni uses: 1 or 3", low=1, high=3)
    writers: int = param(10, "writers, each waiting for its answer before it writes again", low=1, high=200)
    think_s: float = param(0.01, "seconds that a writer waits after each answer; 0: none", low=0, high=60)
    lifetime_s: float = param(5.0, "seconds until a writer's connection is replaced, as pools do", low=0.1, high=3600)
    timeout_s: float = like(LosesPrimary, "timeout_s", 5.0)
    before_s: float = param(2.0, "seconds of writing before it, and a random part of a cycle", low=0.1, high=600)
    watch_s: float = param(
        0.0,
        f"seconds that a fault lasts which the primary survives; 0: {_WATCHED_S:g}, and {_BY_OTHERS_S:g} with external",
        low=0,
        high=3600,
    )
    outage_s: float = param(120.0, "seconds within which writes must be back after any other fault", low=1, high=3600)
    after_s: float = param(2.0, "seconds of writing after they are back", low=0.1, high=600)
    return_s: float = param(60.0, "seconds within which the old primary may come back by itself", low=1, high=3600)
    fault_command: Unrecorded = param("", f"with external: your shell command that causes the fault; {_NO_CELL}")
    repair_command: Unrecorded = param("", f"with external: your shell command that undoes it; {_NO_CELL}")
    command_s: float = param(
        60.0, "seconds within which such a command must end, and its fault show", low=0.1, high=3600
    )
    through: Through = param("", f"with external: URI of the pooler or proxy that writers use; {_NO_CELL}")
    seed: int = param(20230604, "seed of every random choice", low=0, high=2**31 - 1)

    def conflicts(self) -> list[str]:
        found = super().conflicts()
        if EXTERNAL in self.manager:
            if len(self.manager) > 1:
                found.append("manager: external is tried alone, on servers that are there already")
            if self.at_once > 1:
                found.append("at_once: the servers of others are one cluster")
            if self.provider != "attach":
                found.append(f"manager: external needs provider attach, not {self.provider}")
            return found + self._conflicts_of_own()
        found += [f"{name}: it needs manager=external" for name in from_caller.NAMES if getattr(self, name)]
        if self.provider != "embedded":
            found.append(f"provider: {joined(self.manager)} take over embedded servers; provider is {self.provider}")
        if self.stores == 2:
            found.append("stores: an etcd of 2 members survives no more losses than one of 1; use 1 or 3")
        found += [
            f"presets: {preset!r} is none of {joined(self.manager)}; there are: {joined(self._presets_there_are())}"
            for preset in self.presets
            if preset not in self._presets_there_are()
        ]
        found += impossible_modes("modes", self.modes, self.replicas)
        if not found and not self.cells:
            found += [f"{each.what}: {each.reason}" for each in self.left_out]
        return found

    def _conflicts_of_own(self) -> list[str]:
        texts = {name: getattr(self, name) for name in from_caller.COMMANDS}
        found = [f"{name}: it is only blanks" for name, text in texts.items() if text.isspace()]
        found += [
            f"{name}: runs do not record commands; give yours again"
            for name, text in texts.items()
            if text == from_caller.NOT_RECORDED and not self.run_id
        ]
        if self.repair_command and not self.fault_command:
            found.append("repair_command: it needs a fault_command")
        if self.through and not _URI.fullmatch(self.through):
            found.append(
                "through: it is not a URI such as postgresql://user@host:6432/database; in a password, write @ as %40 "
                "and / as %2F"
            )
        return found

    def outlook(self) -> str:
        if EXTERNAL not in self.manager:
            return ""
        if self.fault_command:
            return f"Next: {count(self.trials, 'trial')} with your commands, each as long as your cluster needs."
        return f"Next: write to your servers, say when to cause the fault, and watch for {self.watched_s:g} s."

    def _presets_there_are(self) -> list[str]:
        return list(dict.fromkeys(preset for name in self.manager for preset in DECLARED[name].presets))

    @property
    def watched_s(self) -> float:
        """How long a fault lasts if the primary survives it; with manager=external, how long servers are watched."""
        return self.watch_s or (_BY_OTHERS_S if EXTERNAL in self.manager else _WATCHED_S)

    def drawn(self, number: int, cell: TrialKind) -> tuple[float, int]:
        """What is random in the trial of that number: the seconds of writing before its fault, and its seed."""
        rng = random.Random(f"{self.seed}:{number}")
        # A trial begins when the manager has just acted: a fixed time later would always be the same part of its cycle.
        spread_s = max(self.before_s / 2, DECLARED[cell.manager].presets[cell.preset].cycle_s)
        return self.before_s + spread_s * rng.random(), rng.randrange(2**31)

    @property
    def cells(self) -> list[TrialKind]:
        """All that can be tried, by manager and preset."""
        return [
            TrialKind(manager, preset, fault, mode.at(self.level))
            for manager, preset in itertools.product(self.manager, self.presets)
            if preset in DECLARED[manager].presets
            for mode in self.modes
            if not DECLARED[manager].waits(mode, self.replicas)
            for fault in self.faults
            if not fault.why_not(manager)
        ]

    @property
    def left_out(self) -> list[LeftOut]:
        """What was asked for and no manager has, or this one cannot take."""
        found = []
        for manager in self.manager:
            declared = DECLARED[manager]
            found += [
                LeftOut(what=f"{declared.title} {preset}", reason="it has no preset of that name")
                for preset in self.presets
                # The others fence by themselves: nothing is missing where they are tried with the same timings.
                if preset not in declared.presets
                and preset.removesuffix(FENCED) not in declared.presets.keys() & set(self.presets)
            ]
            found += [
                LeftOut(what=f"{declared.title} {mode}", reason=reason)
                for mode in self.modes
                if (reason := declared.waits(mode, self.replicas))
            ]
            found += [
                LeftOut(what=f"{fault} of {declared.title}", reason=lacks)
                for fault in self.faults
                if (lacks := fault.why_not(manager))
            ]
        return found


EXPERIMENT = Experiment(
    ManagedFailover,
    question="Who should promote when the primary dies?",
    notebook="14_who_should_promote.ipynb",
    duration="ten minutes",
    key_parameters=("manager", "presets", "faults", "modes", "trials"),
    blocks=ManagedBlock,
)
