"""Prefix searches on two names."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import quote, unquote_to_bytes

from labkit._internal import names
from labkit.loadgen.workloads import base

_PREFIX = 4


class SearchUsers(base.Read):
    """All users whose two names begin with two given prefixes.

    A hit takes the first four characters of both names of a random user; a miss takes four letters with which no
    name begins. Misses are what the original report measured.
    """

    name = names.SEARCH_USERS
    statement = f"SELECT {base.COLUMNS} FROM users WHERE first_name LIKE $1 AND second_name LIKE $2"
    types = (base.TEXT_OID, base.TEXT_OID)
    endpoint = base.Endpoint(
        "Users whose two names begin with these prefixes.",
        ("/user/search", "/v1/user/search"),
        {"first_name": str, "last_name": str},
        arguments=lambda first, last: (_starting_with(first), _starting_with(last)),
    )

    def requests(self, rng: base.Rng) -> Iterator[base.Parameters]:
        return self._searches(rng, _pattern)

    def _searches(self, rng: base.Rng, written: Callable[[str], bytes]) -> Iterator[list[bytes]]:
        """Endless pairs of prefixes, as they are to be written."""
        names = self.data.names
        firsts, seconds = sorted(set(names.first_pool)), sorted(set(names.second_pool))
        letters = sorted({letter for name in seconds for letter in name[1:].lower() if letter.isalpha()})
        known = {name[:_PREFIX] for name in (*firsts, *seconds)}

        def absent(pool: list[str]) -> list[bytes]:
            found: list[bytes] = []
            while len(found) < base.CHUNK:
                start = pool[rng.integers(len(pool))][:1]
                prefix = start + "".join(letters[i] for i in rng.integers(0, len(letters), _PREFIX - 1))
                if prefix not in known:
                    found.append(written(prefix))
            return found

        no_firsts, no_seconds = absent(firsts), absent(seconds)
        while True:
            hits = (rng.random(base.CHUNK) < self.hit_ratio).tolist()
            users = rng.integers(0, self.data.users, base.CHUNK).tolist()
            misses = rng.integers(0, base.CHUNK, (base.CHUNK, 2)).tolist()
            for hit, user, (i, j) in zip(hits, users, misses, strict=True):
                if hit:
                    first, second = names.of(user)
                    yield [written(first[:_PREFIX]), written(second[:_PREFIX])]
                else:
                    yield [no_firsts[i], no_seconds[j]]

    def checker(self) -> base.Check:
        seconds = set(self.data.names.second_pool)
        known = {_pattern(name[:_PREFIX]): name[:_PREFIX].encode() for name in seconds}
        first_column, second_column = 1, 2

        def right(result: base.Result, parameters: base.Parameters) -> bool:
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

    def http_requests(self, rng: base.Rng) -> Iterator[base.HttpRequest]:
        """Endless requests, each with the two prefixes as they are written in the path."""
        for first, second in self._searches(rng, _quoted):
            yield b"/user/search?first_name=%b&last_name=%b" % (first, second), first, second

    def http_checker(self) -> base.HttpCheck:
        known = {_quoted(name[:_PREFIX]) for name in self.data.names.second_pool}

        def right(answer: base.HttpAnswer, request: base.HttpRequest) -> bool:
            # Within a text a quotation mark is escaped, so this is found once in each user, and nowhere else.
            answer.ntuples = found = answer.body.count(b'"id":')
            return (found > 0) == (request[2] in known)

        return right

    def http_judge(self) -> base.HttpJudge:
        def right(users: Any, request: base.HttpRequest) -> bool:
            first, second = (unquote_to_bytes(prefix).decode() for prefix in request[1:])
            return isinstance(users, list) and all(
                isinstance(user, dict)
                and user.keys() == base.USER_KEYS
                and str(user["first_name"]).startswith(first)
                and str(user["second_name"]).startswith(second)
                for user in users
            )

        return right


def _starting_with(prefix: str) -> str:
    """The LIKE pattern for names that begin with `prefix`, whatever characters that holds."""
    return prefix.replace("\\", r"\\").replace("%", r"\%").replace("_", r"\_") + "%"


def _pattern(prefix: str) -> bytes:
    return _starting_with(prefix).encode()


def _quoted(prefix: str) -> bytes:
    """The prefix as part of a query string."""
    return quote(prefix, safe="").encode()


def _unescaped(pattern: bytes) -> bytes:
    return re.sub(rb"\\(.)", rb"\1", pattern[:-1], flags=re.DOTALL)


OFFERED = SearchUsers
