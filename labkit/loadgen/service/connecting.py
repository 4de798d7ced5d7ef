"""Connecting with asyncpg by a connection string of libpq's."""

from __future__ import annotations

import asyncio
import ssl
import struct
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

import asyncpg
from psycopg.conninfo import conninfo_to_dict

_SCRAM = "scram-sha-256"
_KNOWN = {
    *("host", "port", "dbname", "user", "password", "passfile", "service", "target_session_attrs"),
    *("sslmode", "sslcert", "sslkey", "sslpassword", "sslrootcert", "sslcrl", "sslnegotiation"),
    *("ssl_min_protocol_version", "ssl_max_protocol_version", "krbsrvname", "gsslib"),
    *("application_name", "options"),  # these two are for the server
}
"""The keywords that asyncpg reads. It would send any other to the server, as a setting."""
_HEAD = struct.Struct("!ci")
_STEPS = (10, 11, 12, 0)
"""AuthenticationSASL, AuthenticationSASLContinue, AuthenticationSASLFinal, AuthenticationOk."""
_LONGEST = 30_000  # of a message before the login, as in libpq


def dsn(conninfo: str) -> str:
    """libpq's keywords as a URI for `connect`. Its fragment, which asyncpg does not read, is for `connect` itself."""
    given = conninfo_to_dict(conninfo)
    known = {name: value for name, value in given.items() if name in _KNOWN}
    own = {}
    if given.get("sslrootcert") == "system":
        own["sslrootcert"] = known.pop("sslrootcert")
    if given.get("require_auth") == _SCRAM and given.get("sslmode") == "disable":
        own["require_auth"] = _SCRAM
    # With TLS the certificate is checked against the name.
    if given.get("hostaddr") and not (
        "host" in given and (given.get("sslmode") == "verify-full" or "sslrootcert" in own)
    ):
        known["host"] = given["hostaddr"]
    return f"postgresql://?{urlencode(known)}#{urlencode(own)}"


async def connect(dsn: str, **options: Any) -> Any:
    """asyncpg.connect, with what asyncpg lacks: the system's certificates, and `require_auth` where there is no TLS."""
    own = dict(parse_qsl(urlsplit(dsn).fragment))
    if "sslrootcert" in own:
        options["ssl"] = ssl.create_default_context()
    if "require_auth" in own:
        options["loop"] = _ScramLoop(asyncio.get_running_loop())
    return await asyncpg.connect(dsn, **options)


class _ScramLoop:
    """An event loop whose connections log in by SCRAM only: asyncpg itself gives its password to whoever asks."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._loop, name)
        setattr(self, name, found)  # asyncpg asks for a timer with every query
        return found

    async def create_connection(self, make: Callable[[], Any], host: str, port: int) -> tuple[Any, Any]:
        transport, login = await self._loop.create_connection(lambda: _ScramLogin(make()), host, port)
        return transport, login.client


class _ScramLogin(asyncio.Protocol):
    """Stands before asyncpg's protocol until the server has proved that it knows the password, then steps aside."""

    def __init__(self, client: asyncio.Protocol) -> None:
        self.client, self._steps, self._unread = client, list(_STEPS), b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self.client.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.client.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._unread += data
        while self._steps and len(self._unread) >= _HEAD.size:
            kind, length = _HEAD.unpack_from(self._unread)
            if length < _LONGEST and len(self._unread) <= length:
                return
            message, self._unread = self._unread[: length + 1], self._unread[length + 1 :]
            is_next = kind == b"R" and message[5:9] == self._steps.pop(0).to_bytes(4)
            if not (4 < length < _LONGEST and (is_next or kind == b"E")):
                self._refuse()
                return
            self.client.data_received(message)
        if not self._steps:
            self._transport.set_protocol(self.client)
            if self._unread:
                self.client.data_received(self._unread)

    def _refuse(self) -> None:
        # As the server's own refusal, of the class "connection exception": the real server may come back.
        fields = b"SFATAL\0C08001\0Mwhat listens there does not log in by %s\0\0" % _SCRAM.encode()
        self.client.data_received(_HEAD.pack(b"E", len(fields) + 4) + fields)
        self._transport.close()
