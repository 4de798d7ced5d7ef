"""Point reads: one user by id."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from psycopg import pq

from labkit import names
from labkit.lab import dataset, queries
from labkit.lab.workloads.base import CHUNK, TEXT_OID, UUID_OID, Check, HttpAnswer, HttpRequest, Parameters

_PATH = b"/user/get/"
_UUID = b"........-....-....-....-............"


@dataclass(frozen=True)
class GetUser:
    """One random existing user by id."""

    data: dataset.DatasetSpec
    name: ClassVar[str] = names.GET_USER
    writes: ClassVar[bool] = False
    statement: ClassVar[str] = queries.GET_USER
    types: ClassVar[tuple[int, ...]] = (UUID_OID,)

    def requests(self, rng: np.random.Generator) -> Iterator[Parameters]:
        ids = dataset.ids(self.data)
        while True:
            for i in rng.integers(0, self.data.users, CHUNK).tolist():
                yield [ids[16 * i : 16 * i + 16]]

    def checker(self) -> Check:
        def right(result: pq.abc.PGresult, parameters: Parameters) -> bool:
            return result.ntuples == 1 and result.get_value(0, 0) == parameters[0]

        return right

    def http_requests(self, rng: np.random.Generator) -> Iterator[HttpRequest]:
        """Endless requests, each with the user's number."""
        ids = np.frombuffer(dataset.ids(self.data), dtype=np.uint8).reshape(-1, 16)
        width = len(_PATH + _UUID)
        paths = np.tile(np.frombuffer(_PATH + _UUID, dtype=np.uint8), (CHUNK, 1))
        digits = np.flatnonzero(paths[0, len(_PATH) :] == ord(".")) + len(_PATH)
        while True:
            chosen = rng.integers(0, self.data.users, CHUNK)
            paths[:, digits] = np.frombuffer(ids[chosen].tobytes().hex().encode(), dtype=np.uint8).reshape(CHUNK, -1)
            text = paths.tobytes()
            for at, user in zip(range(0, CHUNK * width, width), chosen.tolist(), strict=True):
                yield text[at : at + width], user

    def http_checker(self) -> Callable[[HttpAnswer, HttpRequest], bool]:
        begins = len(_PATH)

        def right(answer: HttpAnswer, request: HttpRequest) -> bool:
            answer.ntuples = 1
            return request[0][begins:] in answer.body

        return right

    def http_judge(self) -> Callable[[Any, HttpRequest], bool]:
        names, columns = dataset.names(self.data), set(queries.COLUMNS.split(", "))

        def right(user: Any, request: HttpRequest) -> bool:
            return (
                isinstance(user, dict)
                and user.keys() == columns
                and user["id"] == request[0][len(_PATH) :].decode()
                and (user["first_name"], user["second_name"]) == names.of(request[1])
            )

        return right


@dataclass(frozen=True)
class GetUserByNumber:
    """One random existing user, whose id the server computes from the user's number.

    The benchmark's query: pgbench can send a random number but no random uuid.
    """

    data: dataset.DatasetSpec
    name: ClassVar[str] = names.GET_USER_BY_NUMBER
    writes: ClassVar[bool] = False
    types: ClassVar[tuple[int, ...]] = (TEXT_OID,)

    @property
    def statement(self) -> str:
        return f"SELECT {queries.COLUMNS} FROM users WHERE id = md5('{self.data.seed}:' || $1)::uuid"

    def requests(self, rng: np.random.Generator) -> Iterator[Parameters]:
        while True:
            for i in rng.integers(0, self.data.users, CHUNK).tolist():
                yield [b"%d" % i]

    def checker(self) -> Check:
        ids = dataset.ids(self.data)

        def right(result: pq.abc.PGresult, parameters: Parameters) -> bool:
            i = 16 * int(parameters[0])
            return result.ntuples == 1 and result.get_value(0, 0) == ids[i : i + 16]

        return right
