"""Opening asyncpg connections from libpq connection strings."""

import asyncio
import ssl
import struct
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

import asyncpg
from psycopg.conninfo import conninfo_to_dict

_SCRAM = "scram-sha-256"
_ASYNCPG_KEYWORDS = {
    *("host", "port", "dbname", "user", "password", "passfile", "service", "target_session_attrs"),
    *("sslmode", "sslcert", "sslkey", "sslpassword", "sslrootcert", "sslcrl", "sslnegotiation"),
    *("ssl_min_protocol_version", "ssl_max_protocol_version", "krbsrvname", "gsslib"),
    *("application_name", "options"),  # asyncpg passes these two on to the server.
}
"""The libpq keywords that asyncpg understands. It would send any other keyword to the server as a setting."""
_MESSAGE_HEADER = struct.Struct("!ci")
_SCRAM_STEPS = (10, 11, 12, 0)
"""The server's message codes in a SCRAM login, in order: AuthenticationSASL, SASLContinue, SASLFinal and Ok."""
_MAX_MESSAGE_BYTES = 30_000  # libpq applies the same size limit to messages before authentication.


def conninfo_to_dsn(conninfo: str) -> str:
    """Convert a libpq connection string to a URI for `connect`.

    Options that `connect` implements itself go into the URI's fragment, which asyncpg ignores.
    """
    keywords = conninfo_to_dict(conninfo)
    supported = {name: value for name, value in keywords.items() if name in _ASYNCPG_KEYWORDS}
    extras = {}
    if keywords.get("sslrootcert") == "system":
        extras["sslrootcert"] = supported.pop("sslrootcert")
    if keywords.get("require_auth") == _SCRAM and keywords.get("sslmode") == "disable":
        extras["require_auth"] = _SCRAM
    # Prefer hostaddr, unless TLS needs the host name to verify the certificate.
    if keywords.get("hostaddr") and not (
        "host" in keywords and (keywords.get("sslmode") == "verify-full" or "sslrootcert" in extras)
    ):
        supported["host"] = keywords["hostaddr"]
    return f"postgresql://?{urlencode(supported)}#{urlencode(extras)}"


async def connect(dsn: str, **options: Any) -> Any:
    """Call asyncpg.connect, adding support for `sslrootcert=system` and, without TLS, for `require_auth`."""
    extras = dict(parse_qsl(urlsplit(dsn).fragment))
    if "sslrootcert" in extras:
        options["ssl"] = ssl.create_default_context()
    if "require_auth" in extras:
        options["loop"] = _ScramEnforcingLoop(asyncio.get_running_loop())
    return await asyncpg.connect(dsn, **options)


class _ScramEnforcingLoop:
    """An event loop proxy that enforces SCRAM. By itself, asyncpg sends its password to any server that requests it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._loop, name)
        # Cache the attribute to bypass __getattr__ next time: asyncpg calls the loop for every query.
        setattr(self, name, attribute)
        return attribute

    async def create_connection(self, protocol_factory: Callable[[], Any], host: str, port: int) -> tuple[Any, Any]:
        transport, login = await self._loop.create_connection(lambda: _ScramLoginFilter(protocol_factory()), host, port)
        return transport, login.client


class _ScramLoginFilter(asyncio.Protocol):
    """A filter in front of asyncpg's protocol that removes itself once the server has completed the SCRAM exchange."""

    def __init__(self, client: asyncio.Protocol) -> None:
        self.client, self._steps, self._unread = client, list(_SCRAM_STEPS), b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self.client.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.client.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._unread += data
        while self._steps and len(self._unread) >= _MESSAGE_HEADER.size:
            kind, length = _MESSAGE_HEADER.unpack_from(self._unread)
            if length < _MAX_MESSAGE_BYTES and len(self._unread) <= length:
                return
            message, self._unread = self._unread[: length + 1], self._unread[length + 1 :]
            is_expected_step = kind == b"R" and message[5:9] == self._steps.pop(0).to_bytes(4)
            if not (4 < length < _MAX_MESSAGE_BYTES and (is_expected_step or kind == b"E")):
                self._reject_server()
                return
            self.client.data_received(message)
        if not self._steps:
            self._transport.set_protocol(self.client)
            if self._unread:
                self.client.data_received(self._unread)

    def _reject_server(self) -> None:
        # Pass asyncpg a fake ErrorResponse with SQLSTATE class 08 (connection exception). The service retries such
        # errors, so it reconnects if the genuine server returns to this address.
        fields = b"SFATAL\0C08001\0Mthe server does not authenticate with %s\0\0" % _SCRAM.encode()
        self.client.data_received(_MESSAGE_HEADER.pack(b"E", len(fields) + 4) + fields)
        self._transport.close()
