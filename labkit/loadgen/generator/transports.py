"""The engine's one seam: how the requests of a load travel."""

from __future__ import annotations

import typing
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np

from labkit.errors import BadInput
from labkit.loadgen.generator.connections import Slot
from labkit.loadgen.generator.http import Http
from labkit.loadgen.generator.polling import Poller
from labkit.loadgen.generator.postgres import Hosts, Postgres
from labkit.loadgen.generator.scripts import Scripts
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.generator.targets import Target, over_http
from labkit.loadgen.workloads.base import OverHttp
from labkit.loadgen.workloads.script.workload import Scripted


class Protocol(typing.Protocol):
    """What the engine asks for, once each before a load."""

    def slots(self, target: Target, hosts: Hosts | None = None) -> Sequence[Slot]:
        """The places for the connections to one target, or to whatever node of some hosts each finds.

        Raises BadInput.
        """
        ...

    def poller(self) -> Poller:
        """The poller that waits for activity on its sockets."""
        ...

    @property
    def requests(self) -> Callable[[np.random.Generator], Iterator[Sequence[Any]]]:
        """Gives endless requests, each as a connection's `send` takes it."""
        ...

    @property
    def checker(self) -> Callable[[], Callable[[Any, Any], bool]]:
        """Gives a function that says whether an answer to a request is right."""
        ...

    def close(self) -> None:
        """Write what it has recorded."""
        ...


def protocol(spec: LoadSpec) -> Protocol:
    """The protocol that a load's targets speak. Raises BadInput."""
    if not over_http(spec.targets):
        return Scripts(spec.workload) if isinstance(spec.workload, Scripted) else Postgres(spec.workload)
    if not isinstance(spec.workload, OverHttp):
        raise BadInput(f"workload {spec.workload.name} cannot be asked for over HTTP")
    return Http(spec, spec.workload)
