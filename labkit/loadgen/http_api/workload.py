"""The workload that sends a weighted mix of request templates to an HTTP API."""

import itertools
import secrets
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from labkit._internal.secret_masking import mask_known_secrets
from labkit.loadgen.http_api.origin import Origin
from labkit.loadgen.http_api.templates import RequestTemplate, Template
from labkit.loadgen.workloads.base import BATCH_SIZE, ResultCheck

MAX_REQUEST_NAMES = 255
"""A request's record has one byte for the number of its name."""


def choose_first_unique_number() -> int:
    """Return a random start from which to count `{n}`: 16 digits, and exact in a bigint and in JavaScript.

    Generators on other machines and in other programs share no counter. Two that each send ten million requests
    overlap with a probability of 2.5e-9.
    """
    return 10**15 + secrets.randbelow(8 * 10**15)


@dataclass(frozen=True, repr=False, eq=False)
class NamedRequest:
    """One request of a mix. `sent_key` renders the JSON value of the field that identifies the written row."""

    name: str
    template: RequestTemplate
    writes: bool
    weight: float
    expected_statuses: frozenset[int]
    key: str | None = None
    sent_key: Template | None = None
    expected_text: Template | None = None

    @property
    def logs_keys(self) -> bool:
        """Whether the keys of this request are recorded for `labkit.audit`."""
        return self.key is not None or self.sent_key is not None


def mask_secrets_of_requests(text: str, requests: Sequence[NamedRequest]) -> str:
    """Replace the passwords and tokens of these requests and their rows in `text` with ***."""
    known = (request.template.list_secrets(range(request.template.row_count)) for request in requests)
    return mask_known_secrets(text, itertools.chain.from_iterable(known)) if requests else text


@dataclass(frozen=True, repr=False, eq=False)
class ApiWorkload:
    """A workload in which each request is one of `requests`, chosen at random by weight, with a random row."""

    name: str
    origin: Origin
    requests: tuple[NamedRequest, ...]
    records_names: bool = False
    """Whether the table `scripts` names even a single request, because another arm of the run has several."""
    arm_number: int = 0
    """The arm's position among several, from 1. Each samples its own rows, so that none fills a cache for another."""
    arm_name: str = ""
    """The arm's name, if there are several."""
    # The `Workload` protocol requires these two attributes, which apply only to SQL.
    statement: ClassVar[str] = ""
    types: ClassVar[tuple[int, ...]] = ()

    @property
    def writes(self) -> bool:
        return any(request.writes for request in self.requests)

    @property
    def script_write_flags(self) -> tuple[bool, ...]:
        return tuple(request.writes for request in self.requests)

    @property
    def logs_keys(self) -> bool:
        """Whether any request has a `key` or a `sent_key`."""
        return any(request.logs_keys for request in self.requests)

    def mask_secrets(self, text: str) -> str:
        """Replace the passwords and tokens of all requests and rows in `text` with ***."""
        return mask_secrets_of_requests(text, self.requests)

    def generate_requests(self, rng: np.random.Generator) -> Iterator[Any]:
        """Yield (the bytes to send, the request's position in `requests` from 1, the row index, `{n}`) forever."""
        own_rng = rng.spawn(self.arm_number)[-1] if self.arm_number else rng
        return itertools.chain.from_iterable(self._generate_batches(own_rng))

    def _generate_batches(self, rng: np.random.Generator) -> Iterator[Iterator[tuple[bytes, int, int, bytes]]]:
        weights = np.array([request.weight for request in self.requests], dtype=float)
        unique_numbers = map(b"%d".__mod__, itertools.count(choose_first_unique_number()))
        while True:
            choices = rng.choice(len(weights), BATCH_SIZE, p=weights / weights.sum())
            rendered = []
            for index, count in enumerate(np.bincount(choices).tolist()):
                template = self.requests[index].template
                rows = rng.integers(template.row_count, size=count).tolist()
                numbers = list(itertools.islice(unique_numbers, count)) if template.is_numbered else [b""] * count
                rendered.append(zip(template.render(rows, numbers), itertools.repeat(index + 1), rows, numbers))
            yield map(next, map(rendered.__getitem__, choices.tolist()))

    def make_result_checker(self) -> ResultCheck:
        """Return a check that always passes: the connection checks the status and `expect_body`."""
        return lambda _result, _parameters: True
