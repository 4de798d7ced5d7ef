"""The workload that searches users by prefixes of their first and second names."""

import re
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import quote, unquote_to_bytes

from labkit._internal import names
from labkit.loadgen.workloads import base

_PREFIX_LENGTH = 4


class SearchUsersWorkload(base.ReadWorkload):
    """A workload that selects all users whose first and second names begin with two given prefixes.

    A search that should find rows uses the first four characters of both names of a random user. A search that should
    miss uses four letters with which no name begins. With `hit_ratio=0` every search misses, as in the original report
    that labkit reproduces (see docs/homework.md).
    """

    name = names.SEARCH_USERS
    statement = f"SELECT {base.USER_COLUMNS} FROM users WHERE first_name LIKE $1 AND second_name LIKE $2"
    types = (base.TEXT_OID, base.TEXT_OID)
    endpoint = base.HttpEndpoint(
        "Users whose first and last names begin with these prefixes.",
        ("/user/search", "/v1/user/search"),
        {"first_name": str, "last_name": str},
        arguments=lambda first, last: (_build_like_pattern(first), _build_like_pattern(last)),
    )

    def generate_requests(self, rng: base.Rng) -> Iterator[base.Parameters]:
        return self._generate_prefix_pairs(rng, _encode_like_pattern)

    def _generate_prefix_pairs(self, rng: base.Rng, encode: Callable[[str], bytes]) -> Iterator[list[bytes]]:
        """Yield pairs of name prefixes forever, each converted with `encode`."""
        names = self.data.names
        firsts, seconds = sorted(set(names.first_pool)), sorted(set(names.second_pool))
        letters = sorted({letter for name in seconds for letter in name[1:].lower() if letter.isalpha()})
        existing = {name[:_PREFIX_LENGTH] for name in (*firsts, *seconds)}

        def sample_missing_prefixes(pool: list[str]) -> list[bytes]:
            prefixes: list[bytes] = []
            while len(prefixes) < base.BATCH_SIZE:
                start = pool[rng.integers(len(pool))][:1]
                prefix = start + "".join(letters[i] for i in rng.integers(0, len(letters), _PREFIX_LENGTH - 1))
                if prefix not in existing:
                    prefixes.append(encode(prefix))
            return prefixes

        missing_firsts, missing_seconds = sample_missing_prefixes(firsts), sample_missing_prefixes(seconds)
        while True:
            hits = (rng.random(base.BATCH_SIZE) < self.hit_ratio).tolist()
            users = rng.integers(0, self.data.users, base.BATCH_SIZE).tolist()
            misses = rng.integers(0, base.BATCH_SIZE, (base.BATCH_SIZE, 2)).tolist()
            for hit, user, (i, j) in zip(hits, users, misses, strict=True):
                if hit:
                    first, second = names.get_full_name(user)
                    yield [encode(first[:_PREFIX_LENGTH]), encode(second[:_PREFIX_LENGTH])]
                else:
                    yield [missing_firsts[i], missing_seconds[j]]

    def make_result_checker(self) -> base.ResultCheck:
        seconds = set(self.data.names.second_pool)
        existing = {_encode_like_pattern(name[:_PREFIX_LENGTH]): name[:_PREFIX_LENGTH].encode() for name in seconds}
        first_column, second_column = 1, 2

        def is_correct(result: base.Result, parameters: base.Parameters) -> bool:
            second = existing.get(parameters[1])
            if second is None:
                return result.ntuples == 0
            first = _extract_prefix_from_pattern(parameters[0])
            return result.ntuples > 0 and all(
                (result.get_value(row, first_column) or b"").startswith(first)
                and (result.get_value(row, second_column) or b"").startswith(second)
                for row in range(result.ntuples)
            )

        return is_correct

    def generate_http_requests(self, rng: base.Rng) -> Iterator[base.HttpRequest]:
        """Yield (path, first prefix, second prefix) forever; the prefixes are URL-encoded."""
        for first, second in self._generate_prefix_pairs(rng, _url_encode):
            yield b"/user/search?first_name=%b&last_name=%b" % (first, second), first, second

    def make_http_checker(self) -> base.HttpCheck:
        existing = {_url_encode(name[:_PREFIX_LENGTH]) for name in self.data.names.second_pool}

        def is_correct(response: base.HttpResponse, request: base.HttpRequest) -> bool:
            # JSON escapes quotation marks inside strings, so this pattern occurs exactly once per user.
            response.ntuples = rows = response.body.count(b'"id":')
            return (rows > 0) == (request[2] in existing)

        return is_correct

    def make_json_checker(self) -> base.JsonCheck:
        def is_correct(users: Any, request: base.HttpRequest) -> bool:
            first, second = (unquote_to_bytes(prefix).decode() for prefix in request[1:])
            return isinstance(users, list) and all(
                isinstance(user, dict)
                and user.keys() == base.USER_KEYS
                and str(user["first_name"]).startswith(first)
                and str(user["second_name"]).startswith(second)
                for user in users
            )

        return is_correct


def _build_like_pattern(prefix: str) -> str:
    """Return the LIKE pattern for names that begin with `prefix`, with any wildcards in the prefix escaped."""
    return prefix.replace("\\", r"\\").replace("%", r"\%").replace("_", r"\_") + "%"


def _encode_like_pattern(prefix: str) -> bytes:
    return _build_like_pattern(prefix).encode()


def _url_encode(prefix: str) -> bytes:
    return quote(prefix, safe="").encode()


def _extract_prefix_from_pattern(pattern: bytes) -> bytes:
    return re.sub(rb"\\(.)", rb"\1", pattern[:-1], flags=re.DOTALL)


OFFERED = SearchUsersWorkload
