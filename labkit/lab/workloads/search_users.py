"""Prefix searches on two names."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar
from urllib.parse import quote, unquote_to_bytes

import numpy as np
from psycopg import pq

from labkit import names
from labkit.lab import dataset, queries
from labkit.lab.workloads.base import CHUNK, TEXT_OID, Check, HttpAnswer, HttpRequest, Parameters

_PREFIX = 4


@dataclass(frozen=True)
class SearchUsers:
    """All users whose two names begin with two given prefixes.

    A hit takes the first four characters of both names of a random user; a miss takes four letters with which no
    name begins. Misses are what the original report measured.
    """

    data: dataset.DatasetSpec
    hit_ratio: float = 0.0
    name: ClassVar[str] = names.SEARCH_USERS
    writes: ClassVar[bool] = False
    statement: ClassVar[str] = queries.SEARCH_USERS
    types: ClassVar[tuple[int, ...]] = (TEXT_OID, TEXT_OID)

    def requests(self, rng: np.random.Generator) -> Iterator[Parameters]:
        return self._searches(rng, _pattern)

    def _searches(self, rng: np.random.Generator, written: Callable[[str], bytes]) -> Iterator[list[bytes]]:
        """Endless pairs of prefixes, as they are to be written."""
        names = dataset.names(self.data)
        firsts, seconds = sorted(set(names.first_pool)), sorted(set(names.second_pool))
        letters = sorted({letter for name in seconds for letter in name[1:].lower() if letter.isalpha()})
        known = {name[:_PREFIX] for name in (*firsts, *seconds)}

        def absent(pool: list[str]) -> list[bytes]:
            found: list[bytes] = []
            while len(found) < CHUNK:
                start = pool[rng.integers(len(pool))][:1]
                prefix = start + "".join(letters[i] for i in rng.integers(0, len(letters), _PREFIX - 1))
                if prefix not in known:
                    found.append(written(prefix))
            return found

        no_firsts, no_seconds = absent(firsts), absent(seconds)
        while True:
            hits = (rng.random(CHUNK) < self.hit_ratio).tolist()
            users = rng.integers(0, self.data.users, CHUNK).tolist()
            misses = rng.integers(0, CHUNK, (CHUNK, 2)).tolist()
            for hit, user, (i, j) in zip(hits, users, misses, strict=True):
                if hit:
                    first, second = names.of(user)
                    yield [written(first[:_PREFIX]), written(second[:_PREFIX])]
                else:
                    yield [no_firsts[i], no_seconds[j]]

    def checker(self) -> Check:
        seconds = set(dataset.names(self.data).second_pool)
        known = {_pattern(name[:_PREFIX]): name[:_PREFIX].encode() for name in seconds}
        first_column, second_column = 1, 2

        def right(result: pq.abc.PGresult, parameters: Parameters) -> bool:
            second = known.get(parameters[1])
            if second is None:
                return result.ntuples == 0
            first = _unescaped(parameters[0])
            return result.ntuples > 0 and all(
                (result.get_value(row, first_column) or b"").startswith(first)
                and (result.get_value(row, second_column) or b"").startswith(second)
                for row in range(result.ntuples)
            )

        return right

    def http_requests(self, rng: np.random.Generator) -> Iterator[HttpRequest]:
        """Endless requests, each with the two prefixes as they are written in the path."""
        for first, second in self._searches(rng, _quoted):
            yield b"/user/search?first_name=%b&last_name=%b" % (first, second), first, second

    def http_checker(self) -> Callable[[HttpAnswer, HttpRequest], bool]:
        known = {_quoted(name[:_PREFIX]) for name in dataset.names(self.data).second_pool}

        def right(answer: HttpAnswer, request: HttpRequest) -> bool:
            # Within a text a quotation mark is escaped, so this is found once in each user, and nowhere else.
            answer.ntuples = found = answer.body.count(b'"id":')
            return (found > 0) == (request[2] in known)

        return right

    def http_judge(self) -> Callable[[Any, HttpRequest], bool]:
        columns = set(queries.COLUMNS.split(", "))

        def right(users: Any, request: HttpRequest) -> bool:
            first, second = (unquote_to_bytes(prefix).decode() for prefix in request[1:])
            return isinstance(users, list) and all(
                isinstance(user, dict)
                and user.keys() == columns
                and str(user["first_name"]).startswith(first)
                and str(user["second_name"]).startswith(second)
                for user in users
            )

        return right


def _pattern(prefix: str) -> bytes:
    return queries.starting_with(prefix).encode()


def _quoted(prefix: str) -> bytes:
    """The prefix as part of a query string."""
    return quote(prefix, safe="").encode()


def _unescaped(pattern: bytes) -> bytes:
    return re.sub(rb"\\(.)", rb"\1", pattern[:-1], flags=re.DOTALL)
