"""A question to a server that may die at any moment of its answer."""

from __future__ import annotations

import socket
from types import SimpleNamespace

import pytest
from psycopg import pq

from labkit.clusters import sql
from labkit.errors import ClusterError


class HalfAnAnswer:
    """A connection over which the row came, and then nothing, not even its end."""

    def __init__(self, quiet: socket.socket) -> None:
        self.socket, self._given = quiet.fileno(), False

    def send_query(self, question: bytes) -> None:
        assert question

    def is_busy(self) -> bool:
        return self._given

    def get_result(self) -> object:
        assert not self._given, "libpq would wait here for ever"
        self._given = True
        return SimpleNamespace(status=pq.ExecStatus.TUPLES_OK, get_value=lambda *_: b"1")


def test_an_answer_without_an_end_is_waited_for_no_longer_than_asked() -> None:
    here, there = socket.socketpair()
    with here, there, pytest.raises(ClusterError, match=r"timed out after 0\.05 s"):
        sql.query_with_timeout(SimpleNamespace(pgconn=HalfAnAnswer(here)), b"SELECT 1", 0.05)  # type: ignore[arg-type]
