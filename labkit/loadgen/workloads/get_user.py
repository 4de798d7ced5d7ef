"""Point reads: one user by id."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from uuid import UUID

from labkit._internal import names
from labkit.loadgen.workloads import base

_PATH = b"/user/get/"
_UUID = b"........-....-....-....-............"


class GetUser(base.Read):
    """One random existing user by id."""

    name = names.GET_USER
    statement = f"SELECT {base.COLUMNS} FROM users WHERE id = $1"
    types = (base.UUID_OID,)
    endpoint = base.Endpoint("One user.", ("/user/get/{id}", "/v1/user/{id}"), {"id": UUID}, one=True)
    k6_script = "get_user.js"  # it asks for every user, where a list of paths would stay in the servers' buffers

    def requests(self, rng: base.Rng) -> Iterator[base.Parameters]:
        while True:
            yield from [[user] for user in self.data.ids_of(rng.integers(0, self.data.users, base.CHUNK))]

    def checker(self) -> base.Check:
        def right(result: base.Result, parameters: base.Parameters) -> bool:
            return result.ntuples == 1 and result.get_value(0, 0) == parameters[0]

        return right

    def keys(self, requests: list[base.Parameters]) -> list[bytes]:
        return [user for (user,) in requests]

    def http_requests(self, rng: base.Rng) -> Iterator[base.HttpRequest]:
        """Endless requests, each with the user's number."""
        width = len(_PATH + _UUID)
        paths = bytearray((_PATH + _UUID) * base.CHUNK)
        places = [len(_PATH) + at for at, character in enumerate(_UUID) if character == ord(".")]
        while True:
            chosen = rng.integers(0, self.data.users, base.CHUNK).tolist()
            digits = b"".join(self.data.ids_of(chosen)).hex().encode()
            for digit, place in enumerate(places):  # of all paths at once
                paths[place::width] = digits[digit :: len(places)]
            text = bytes(paths)
            for at, user in zip(range(0, len(text), width), chosen, strict=True):
                yield text[at : at + width], user

    def http_checker(self) -> base.HttpCheck:
        begins = len(_PATH)

        def right(answer: base.HttpAnswer, request: base.HttpRequest) -> bool:
            answer.ntuples = 1
            return request[0][begins:] in answer.body

        return right

    def http_judge(self) -> base.HttpJudge:
        known = self.data.names

        def right(user: Any, request: base.HttpRequest) -> bool:
            return (
                isinstance(user, dict)
                and user.keys() == base.USER_KEYS
                and user["id"] == request[0][len(_PATH) :].decode()
                and (user["first_name"], user["second_name"]) == known.of(request[1])
            )

        return right


class GetUserByNumber(base.Read):
    """One random existing user, whose id the server computes from the user's number.

    The benchmark's query: pgbench can send a random number but no random uuid.
    """

    name = names.GET_USER_BY_NUMBER
    types = (base.TEXT_OID,)

    @property
    def statement(self) -> str:  # type: ignore[override]
        return f"SELECT {base.COLUMNS} FROM users WHERE id = md5('{self.data.seed}:' || $1)::uuid"

    def requests(self, rng: base.Rng) -> Iterator[base.Parameters]:
        while True:
            yield from [[b"%d" % i] for i in rng.integers(0, self.data.users, base.CHUNK).tolist()]

    def checker(self) -> base.Check:
        ids = self.data.ids

        def right(result: base.Result, parameters: base.Parameters) -> bool:
            i = 16 * int(parameters[0])
            return result.ntuples == 1 and result.get_value(0, 0) == ids[i : i + 16]

        return right

    def keys(self, requests: list[base.Parameters]) -> list[bytes]:
        return self.data.ids_of([int(number) for (number,) in requests])


OFFERED = GetUser
