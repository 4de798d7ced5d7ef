"""The interface between `LoadEngine` and a protocol (PostgreSQL or HTTP), and the choice of a load's transport."""

import typing
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np

from labkit.errors import BadInput
from labkit.loadgen.generator.api_transport import ApiTransport
from labkit.loadgen.generator.connections import ConnectionSlot
from labkit.loadgen.generator.http import HttpTransport
from labkit.loadgen.generator.postgres import HostSelector, PostgresTransport
from labkit.loadgen.generator.script_transport import ScriptTransport
from labkit.loadgen.generator.socket_polling import Poller
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.generator.targets import Target, uses_http
from labkit.loadgen.http_api.workload import ApiWorkload
from labkit.loadgen.workloads.base import HttpWorkload
from labkit.loadgen.workloads.script.workload import ScriptWorkload


class Transport(typing.Protocol):
    """A way to send a load's requests: as a prepared statement, as scripts or over HTTP."""

    def create_connections(self, target: Target, hosts: HostSelector | None = None) -> Sequence[ConnectionSlot]:
        """Create the connection objects for a target, without connecting. Raises BadInput.

        If `hosts` is given, it chooses the server each time that a connection is opened.
        """
        ...

    def provide_poller(self) -> Poller:
        """Return the poller for this transport's sockets."""
        ...

    @property
    def generate_requests(self) -> Callable[[np.random.Generator], Iterator[Sequence[Any]]]:
        """A function that returns an endless iterator of requests, in the form that a connection's `send` takes."""
        ...

    @property
    def make_result_checker(self) -> Callable[[], Callable[[Any, Any], bool]]:
        """A factory for the function that checks whether a response to a request is correct."""
        ...

    def close(self) -> None:
        """Write out any records that the transport still buffers, such as HTTP timings."""
        ...


def create_transport(spec: LoadSpec) -> Transport:
    """Create the transport that fits a load's targets and workload. Raises BadInput."""
    if isinstance(spec.workload, ApiWorkload):
        return ApiTransport(spec, spec.workload)
    if not uses_http(spec.targets):
        if isinstance(spec.workload, ScriptWorkload):
            return ScriptTransport(spec.workload, spec.first_client_id)
        return PostgresTransport(spec.workload)
    if not isinstance(spec.workload, HttpWorkload):
        raise BadInput(f"workload {spec.workload.name} is not available over HTTP")
    return HttpTransport(spec, spec.workload)
