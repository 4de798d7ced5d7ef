"""The protocols and base classes of workloads, for direct SQL and for the HTTP service."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from datetime import date
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, runtime_checkable
from uuid import UUID

if TYPE_CHECKING:  # the HTTP service's image has no numpy, and the parameter classes must import without psycopg
    import numpy as np
    from psycopg import pq

    from labkit.loadgen.dataset import DatasetSpec

UUID_OID, TEXT_OID, INT8_OID = 2950, 25, 20
BATCH_SIZE = 1024  # random values are sampled in batches of this size, which takes under a millisecond

type Dataset = DatasetSpec
type Rng = np.random.Generator
type Result = pq.abc.PGresult
Parameters = list[bytes]
ResultCheck = Callable[[Result, Parameters], bool]
ExpectedKeysFunction = Callable[[list[Parameters]], list[bytes]]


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
USER_COLUMNS = ", ".join(USER_KEYS)


class Workload(Protocol):
    """A source of requests: one SQL statement, a stream of parameters for it, and a check of its results."""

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

    def generate_requests(self, rng: Rng) -> Iterator[Parameters]:
        """Yield one list of parameters per request, forever."""
        ...

    def make_result_checker(self) -> ResultCheck:
        """Return a function that checks whether a result (in binary format) is correct for its parameters."""
        ...


def get_expected_keys_function(workload: Workload) -> ExpectedKeysFunction | None:
    """Return the workload's optional `list_expected_keys` method, which speeds up result checks, or None.

    `list_expected_keys` takes a batch of requests. For each, it returns the expected value of the result's first
    column, such as a user's id, or b"" if the statement returns no rows. Such a workload's requests bypass libpq. A
    workload may define `list_expected_keys` only if:

    - all these values have the same length;
    - a result is correct if it has the expected first column, and the command tag of an earlier correct result;
    - its checker uses only `ntuples`, `command_tuples` and `get_value`.

    An inherited `list_expected_keys` is ignored, because the subclass may have a stricter checker.
    """
    return getattr(workload, "list_expected_keys", None) if "list_expected_keys" in vars(type(workload)) else None


class HttpResponse:
    """A successful HTTP response, as the load generator passes it to a workload's checks."""

    __slots__ = ("body", "code", "ntuples", "status")

    def __init__(self) -> None:
        self.body = b""
        self.ntuples = 0
        """The number of rows in the body; the workload's checker sets it."""
        self.code = 0
        """The HTTP status."""
        self.status = 0
        """The status as a libpq ExecStatus, so that `LoadEngine` can treat HTTP and SQL results alike."""


HttpRequest = Sequence[Any]
"""The URL path as bytes, followed by any values needed to check the response, as in `(b"/user/get/…", 42)`."""
HttpCheck = Callable[[HttpResponse, HttpRequest], bool]
JsonCheck = Callable[[Any, HttpRequest], bool]


@runtime_checkable
class HttpWorkload(Protocol):
    """A workload that can also be sent to the HTTP service, with the same requests in the same order."""

    def generate_http_requests(self, rng: Rng) -> Iterator[HttpRequest]:
        """Yield HTTP requests forever."""
        ...

    def make_http_checker(self) -> HttpCheck:
        """Return a function that checks a response's raw body. It runs on every response, so it must not parse JSON."""
        ...

    def make_json_checker(self) -> JsonCheck:
        """Return a function that checks a response's parsed JSON thoroughly. It runs only on a sample of responses."""
        ...


@dataclass(frozen=True)
class HttpEndpoint:
    """A workload's HTTP endpoint, from which the service builds its routes, validation and OpenAPI document.

    Attributes:
        description: a one-sentence description of the response.
        paths: the URL paths. `{name}` is a path parameter; all other parameters are in the query string.
        parameters: the parameters' names and pydantic types. A `str` must have 1 to 100 characters.
        arguments: converts the parameters to the statement's $1, $2, …; by default they are passed on in order.
        single_row: if true, the response is one row, or status 404. Otherwise it is a list of up to `limit` rows.
        row: a dataclass with the statement's columns.
    """

    description: str
    paths: tuple[str, ...]
    parameters: Mapping[str, Any]
    arguments: Callable[..., Sequence[object]] = lambda *values: values
    single_row: bool = False
    row: type = User


@dataclass(frozen=True)
class ReadWorkload:
    """The base class of workloads that read the users table.

    A subclass implements `Workload`, and also `HttpWorkload` if it has an endpoint. `hit_ratio` is the share of
    requests that find a row, for workloads that can also search for missing rows.
    """

    data: Dataset
    hit_ratio: float = 1.0
    writes: ClassVar[bool] = False
    name: ClassVar[str]
    statement: ClassVar[str]
    types: ClassVar[tuple[int, ...]]
    endpoint: ClassVar[HttpEndpoint | None] = None
    k6_script: ClassVar[str] = "paths.js"
    """The k6 script, in configs/k6. The default one picks random URLs from the workload's first 10,000 requests."""

    def generate_requests(self, rng: Rng) -> Iterator[Parameters]:
        raise NotImplementedError

    def make_result_checker(self) -> ResultCheck:
        raise NotImplementedError
