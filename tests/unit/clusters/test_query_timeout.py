"""Queries to a server that may die partway through its response."""

import socket
from types import SimpleNamespace

import pytest
from psycopg import pq

from labkit.clusters import sql
from labkit.errors import ClusterError


class StalledConnection:
    """A fake connection that delivers one row and never completes the response."""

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


def test_query_times_out_on_an_incomplete_response() -> None:
    here, there = socket.socketpair()
    with here, there, pytest.raises(ClusterError, match=r"timed out after 0\.05 s"):
        sql.query_with_timeout(SimpleNamespace(pgconn=StalledConnection(here)), b"SELECT 1", 0.05)  # type: ignore[arg-type]
