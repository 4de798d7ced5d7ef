"""Point reads: one user by id."""

from collections.abc import Iterator
from typing import Any
from uuid import UUID

from labkit._internal import names
from labkit.loadgen.workloads import base

_PATH = b"/user/get/"
_UUID_TEMPLATE = b"........-....-....-....-............"


class GetUserWorkload(base.ReadWorkload):
    """A workload that reads one random existing user by id."""

    name = names.GET_USER
    statement = f"SELECT {base.USER_COLUMNS} FROM users WHERE id = $1"
    types = (base.UUID_OID,)
    endpoint = base.HttpEndpoint("One user.", ("/user/get/{id}", "/v1/user/{id}"), {"id": UUID}, single_row=True)
    # get_user.js picks from all users. The default k6 script's fixed URL list would read a few rows that stay cached.
    k6_script = "get_user.js"

    def generate_requests(self, rng: base.Rng) -> Iterator[base.Parameters]:
        while True:
            yield from [[user] for user in self.data.ids_of(rng.integers(0, self.data.users, base.BATCH_SIZE))]

    def make_result_checker(self) -> base.ResultCheck:
        def is_correct(result: base.Result, parameters: base.Parameters) -> bool:
            return result.ntuples == 1 and result.get_value(0, 0) == parameters[0]

        return is_correct

    def list_expected_keys(self, requests: list[base.Parameters]) -> list[bytes]:
        return [user for (user,) in requests]

    def generate_http_requests(self, rng: base.Rng) -> Iterator[base.HttpRequest]:
        """Yield (path, user number) forever."""
        width = len(_PATH + _UUID_TEMPLATE)
        paths = bytearray((_PATH + _UUID_TEMPLATE) * base.BATCH_SIZE)
        digit_offsets = [len(_PATH) + at for at, character in enumerate(_UUID_TEMPLATE) if character == ord(".")]
        while True:
            numbers = rng.integers(0, self.data.users, base.BATCH_SIZE).tolist()
            digits = b"".join(self.data.ids_of(numbers)).hex().encode()
            for digit, offset in enumerate(digit_offsets):  # fill in this hex digit in all paths at once
                paths[offset::width] = digits[digit :: len(digit_offsets)]
            text = bytes(paths)
            for at, user in zip(range(0, len(text), width), numbers, strict=True):
                yield text[at : at + width], user

    def make_http_checker(self) -> base.HttpCheck:
        id_offset = len(_PATH)

        def is_correct(response: base.HttpResponse, request: base.HttpRequest) -> bool:
            response.ntuples = 1
            return response.body.partition(request[0][id_offset:])[1] != b""  # several times faster than `in`

        return is_correct

    def make_json_checker(self) -> base.JsonCheck:
        user_names = self.data.names

        def is_correct(user: Any, request: base.HttpRequest) -> bool:
            return (
                isinstance(user, dict)
                and user.keys() == base.USER_KEYS
                and user["id"] == request[0][len(_PATH) :].decode()
                and (user["first_name"], user["second_name"]) == user_names.get_full_name(request[1])
            )

        return is_correct


class GetUserByNumberWorkload(base.ReadWorkload):
    """A workload that reads one random existing user, whose id the server computes from the user's number.

    The benchmarks use it to compare with pgbench, which can send a random number but not a random uuid.
    """

    name = names.GET_USER_BY_NUMBER
    types = (base.TEXT_OID,)

    @property
    def statement(self) -> str:  # type: ignore[override]
        return f"SELECT {base.USER_COLUMNS} FROM users WHERE id = md5('{self.data.seed}:' || $1)::uuid"

    def generate_requests(self, rng: base.Rng) -> Iterator[base.Parameters]:
        while True:
            yield from [[b"%d" % i] for i in rng.integers(0, self.data.users, base.BATCH_SIZE).tolist()]

    def make_result_checker(self) -> base.ResultCheck:
        ids = self.data.ids

        def is_correct(result: base.Result, parameters: base.Parameters) -> bool:
            i = 16 * int(parameters[0])
            return result.ntuples == 1 and result.get_value(0, 0) == ids[i : i + 16]

        return is_correct

    def list_expected_keys(self, requests: list[base.Parameters]) -> list[bytes]:
        return self.data.ids_of([int(number) for (number,) in requests])


OFFERED = GetUserWorkload
