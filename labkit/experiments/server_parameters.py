"""Parameters that say which servers an experiment drives, and which modes and faults these allow."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, ClassVar, Self

from labkit._internal.replication import ASYNC, Replication
from labkit.clusters.providers import names
from labkit.clusters.providers.declared import ATTACH, Owned, ProviderName, lacking
from labkit.errors import BadInput
from labkit.experiments.parameters import Parameters, param
from labkit.experiments.values import one_of
from labkit.ha.failover.fault import FAULTS, NEEDS, PrimaryFault

AnyFault = Annotated[PrimaryFault, one_of(*FAULTS)]
Mode = Annotated[Replication, one_of(*map(Replication.parse, (ASYNC, "FIRST 1", "ANY 1", "ANY 2")))]
"""Which replicas commits wait for; the level is a parameter of its own."""


class OnServers(Parameters):
    """Which run to read, or which servers to drive."""

    experiment: ClassVar[str]
    """The name of the experiment that these are parameters of."""

    run_id: str = param("", "a recorded run to read; empty: drive a new one")
    provider: ProviderName = param("embedded", "where the servers come from")
    cluster: str = param("lab", "name of the cluster; it is found again if it exists")

    def needs(self) -> Mapping[type, str]:
        """The powers that are asked of the provider, each with a parameter and its value that ask for it."""
        return {}

    def conflicts(self) -> list[str]:
        named = [f"cluster: {problem}" for problem in names.problems(self.cluster)]
        return named + lacking(self.provider, self.needs())


class OnACluster(OnServers):
    """On a cluster that may be there already, and may stay."""

    replicas: int = param(2, "streaming replicas beside the primary", low=0, high=8)
    keep_cluster: bool = param(False, "leave a cluster that this run started running afterwards")

    @classmethod
    def build(cls, values: Mapping[str, Any]) -> Self:
        """Of attached servers there are as many replicas as are named, unless a number is given."""
        if values.get("provider") == ATTACH.name and values.get("replicas") is None:
            from labkit.clusters.providers.attach.connection_strings import replicas_named  # brings psycopg along

            values = {**values, **replicas_named(os.environ)}
        return super().build(values)

    @property
    def makes_tables(self) -> bool:
        """Whether the run writes to the servers: on attached servers, the rights for that are then checked."""
        return True

    @property
    def seeds(self) -> bool:
        """Whether the users table is among what it writes."""
        return False


def impossible_modes(name: str, modes: Iterable[Replication], replicas: int) -> list[str]:
    """Modes that wait for more replicas than there are; `name` is the parameter."""
    found = []
    for mode in modes:
        try:
            mode.check(replicas)
        except BadInput as error:
            found += [f"{name}: {problem}" for problem in error.problems]
    return found


def powers_for(name: str, faults: Sequence[PrimaryFault]) -> dict[type, str]:
    """What faults need of the provider; `name` is the parameter. The first fault speaks for others like it."""
    return {NEEDS.get(fault.does, Owned): f"{name}: {fault}" for fault in reversed(faults)}
