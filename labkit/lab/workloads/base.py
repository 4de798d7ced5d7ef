"""What every workload is: a statement, its parameters, and what a right answer is."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

import numpy as np
from psycopg import pq

UUID_OID, TEXT_OID, INT8_OID = 2950, 25, 20


CHUNK = 1024  # random choices are drawn this many at a time, a fraction of a millisecond


Parameters = list[bytes]


Check = Callable[[pq.abc.PGresult, Parameters], bool]


class Workload(Protocol):
    """One kind of request."""

    @property
    def name(self) -> str: ...

    @property
    def writes(self) -> bool: ...

    @property
    def statement(self) -> str:
        """SQL with $1, $2, …; prepared once on each connection."""
        ...

    @property
    def types(self) -> tuple[int, ...]:
        """The parameters' type OIDs; all are sent in binary format."""
        ...

    def requests(self, rng: np.random.Generator) -> Iterator[Parameters]:
        """Endless parameters, one list per request."""
        ...

    def checker(self) -> Check:
        """A function that says whether an answer (binary format) to these parameters is right."""
        ...


class HttpAnswer:
    """What a service answered with a status of success, as the load generator hands it to a workload's judges."""

    __slots__ = ("body", "code", "ntuples", "status")

    def __init__(self) -> None:
        self.body = b""
        self.ntuples = 0
        """How many rows it holds: the judge notes it."""
        self.code = 0
        """The HTTP status."""
        self.status = 0
        """What libpq would call it."""


HttpRequest = Sequence[Any]
"""The path that is asked for, as bytes, and what the judges need to know of the request."""


@runtime_checkable
class OverHttp(Protocol):
    """A workload that a service can be asked for too, the same requests in the same order."""

    def http_requests(self, rng: np.random.Generator) -> Iterator[HttpRequest]:
        """Endless requests."""
        ...

    def http_checker(self) -> Callable[[HttpAnswer, HttpRequest], bool]:
        """A function that judges an answer by its shape: it sees every answer, so it parses nothing."""
        ...

    def http_judge(self) -> Callable[[Any, HttpRequest], bool]:
        """A function that says whether an answer's parsed JSON is right in all that is known of it."""
        ...
