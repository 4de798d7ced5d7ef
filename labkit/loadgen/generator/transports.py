"""The interface between the engine and a protocol, and the choice of its implementation for a load."""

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
    """A way to send a load's requests: as a prepared statement, as scripts or over HTTP."""

    def slots(self, target: Target, hosts: Hosts | None = None) -> Sequence[Slot]:
        """Create the unopened connections to one target, or to the nodes that `hosts` selects. Raises BadInput."""
        ...

    def poller(self) -> Poller:
        """Return the poller for this transport's sockets."""
        ...

    @property
    def requests(self) -> Callable[[np.random.Generator], Iterator[Sequence[Any]]]:
        """A function that returns an endless iterator of requests, in the form that a connection's `send` takes."""
        ...

    @property
    def checker(self) -> Callable[[], Callable[[Any, Any], bool]]:
        """A factory for the function that checks whether a response to a request is correct."""
        ...

    def close(self) -> None:
        """Flush anything that the transport has recorded."""
        ...


def protocol(spec: LoadSpec) -> Protocol:
    """Create the transport that fits a load's targets and workload. Raises BadInput."""
    if not over_http(spec.targets):
        return Scripts(spec.workload) if isinstance(spec.workload, Scripted) else Postgres(spec.workload)
    if not isinstance(spec.workload, OverHttp):
        raise BadInput(f"workload {spec.workload.name} is not available over HTTP")
    return Http(spec, spec.workload)
