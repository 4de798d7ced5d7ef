"""What every workload is: a statement, its parameters, and what a right answer is."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from datetime import date
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeAlias, runtime_checkable
from uuid import UUID

if TYPE_CHECKING:  # the service's image has no numpy, and parameters do not wait for psycopg
    import numpy as np
    from psycopg import pq

    from labkit.loadgen.dataset import DatasetSpec

UUID_OID, TEXT_OID, INT8_OID = 2950, 25, 20
CHUNK = 1024  # random choices are drawn this many at a time, a fraction of a millisecond

Dataset: TypeAlias = "DatasetSpec"
Rng: TypeAlias = "np.random.Generator"
Result: TypeAlias = "pq.abc.PGresult"
Parameters = list[bytes]
Check = Callable[[Result, Parameters], bool]
Keys = Callable[[list[Parameters]], list[bytes]]


@dataclass
class User:
    """A row of the users table."""

    id: UUID
    first_name: str
    second_name: str
    birthdate: date
    biography: str
    city: str


USER_KEYS = dict.fromkeys(field.name for field in fields(User)).keys()
COLUMNS = ", ".join(USER_KEYS)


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

    def requests(self, rng: Rng) -> Iterator[Parameters]:
        """Endless parameters, one list per request."""
        ...

    def checker(self) -> Check:
        """A function that says whether an answer (binary format) to these parameters is right."""
        ...


def keys_of(workload: Workload) -> Keys | None:
    """Its method `keys`, which a read has if a right answer is any one row that begins with a known value: it gives
    these values, all of one length, for some requests. Its checker may then use `ntuples` and `get_value` only.

    It is not inherited, since a subclass may check more.
    """
    return getattr(workload, "keys", None) if "keys" in vars(type(workload)) else None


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
HttpCheck = Callable[[HttpAnswer, HttpRequest], bool]
HttpJudge = Callable[[Any, HttpRequest], bool]


@runtime_checkable
class OverHttp(Protocol):
    """A workload that a service can be asked for too, the same requests in the same order."""

    def http_requests(self, rng: Rng) -> Iterator[HttpRequest]:
        """Endless requests."""
        ...

    def http_checker(self) -> HttpCheck:
        """A function that judges an answer by its shape: it sees every answer, so it parses nothing."""
        ...

    def http_judge(self) -> HttpJudge:
        """A function that says whether an answer's parsed JSON is right in all that is known of it."""
        ...


@dataclass(frozen=True)
class Endpoint:
    """How the service answers a workload's statement; its routes, their checks and its OpenAPI document follow.

    Attributes:
        about: what it answers, in a sentence.
        paths: where; `{name}` stands for a parameter, and the other parameters are in the query string.
        parameters: their names and types, as pydantic takes them. A `str` has 1 to 100 characters.
        arguments: makes the statement's $1, $2, … of the parameters; by default they are these, in order.
        one: the answer is one row, or status 404. Otherwise it is a list, of at most `limit` rows.
        row: a dataclass with the statement's columns.
    """

    about: str
    paths: tuple[str, ...]
    parameters: Mapping[str, Any]
    arguments: Callable[..., Sequence[object]] = lambda *values: values
    one: bool = False
    row: type = User


@dataclass(frozen=True)
class Read:
    """A workload that reads the users table: a subclass adds what a `Workload` has, and for a service `OverHttp`.

    `hit_ratio` is the share of requests that find something, where a workload can ask for what is not there.
    """

    data: Dataset
    hit_ratio: float = 0.0
    writes: ClassVar[bool] = False
    name: ClassVar[str]
    statement: ClassVar[str]
    types: ClassVar[tuple[int, ...]]
    endpoint: ClassVar[Endpoint | None] = None
    k6_script: ClassVar[str] = "paths.js"
    """Of configs/k6. This one chooses among the first 10,000 of `http_requests`."""

    def requests(self, rng: Rng) -> Iterator[Parameters]:
        raise NotImplementedError

    def checker(self) -> Check:
        raise NotImplementedError
