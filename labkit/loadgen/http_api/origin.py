"""The server of an HTTP API: its scheme, host and port, and how its certificate is verified."""

import contextlib
import socket
import ssl
from dataclasses import dataclass, field
from errno import EADDRNOTAVAIL
from typing import Protocol

from labkit._internal.remedies import make_text_remedy
from labkit.errors import BadInput, ClusterError

_CONNECT_TIMEOUT_S = 5.0


@dataclass(frozen=True)
class Route:
    """The address to connect to in place of a URL's host and port.

    Attributes:
        description: the server, for messages.
        advice: the remedy if the server cannot be reached.
        may_move: whether the server is a container, which may get another address when it starts again.
    """

    host: str
    port: int
    description: str
    advice: str
    may_move: bool = False


class Router(Protocol):
    """The translation of a URL's host and port. The Host header and the name in the certificate stay the URL's."""

    def find_route(self, *, may_join: bool) -> Route | None:
        """Return the current route, or None to use the URL. `may_join` allows joining a Docker network for it."""

    def announce(self, route: Route) -> None:
        """Print which server has accepted a connection, if that is news."""


@dataclass(frozen=True)
class Origin:
    """The address of an API's server. `url` has no credentials and no path, so it is safe to show and to store."""

    url: str
    host: str
    port: int
    verify: bool | str = field(default=True, repr=False)
    """True to trust the system's certificates, False to trust any, or the PEM text of the certificates to trust."""
    router: Router | None = field(default=None, repr=False, compare=False)

    def find_route(self, *, may_join: bool = False) -> Route | None:
        """Return the address that replaces the URL's at present, if any. Raises BadInput."""
        try:
            return self.router.find_route(may_join=may_join) if self.router else None
        except ClusterError as error:
            raise BadInput(f"{self.url} cannot be reached: {error.reason}", remedy=error.remedies) from None

    def create_tls_context(self) -> ssl.SSLContext | None:
        """Return the TLS settings for an https:// URL, or None. Raises SSLError if `verify` holds no certificate."""
        if not self.url.startswith("https://"):
            return None
        context = ssl.create_default_context(cadata=self.verify if isinstance(self.verify, str) else None)
        # Python sets this flag, which rejects most certificates that `openssl req` makes with its defaults.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if self.verify is False:
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return context

    def connect(self) -> socket.socket:
        """Open a blocking connection, trying each address of the host. Raises BadInput if none can be reached."""
        route = self.find_route(may_join=True)
        server = route or self
        try:
            connection = socket.create_connection((server.host, server.port), _CONNECT_TIMEOUT_S)
            if self.router and route:
                self.router.announce(route)
            context = self.create_tls_context()
            return context.wrap_socket(connection, server_hostname=self.host) if context else connection
        except ssl.SSLCertVerificationError as error:
            reason = f"its certificate is not trusted: {error.verify_message}"
            remedy = 'to trust your own certificate, pass its file: labkit.http(url, verify="cert.pem")'
        except ssl.SSLError as error:
            reason, remedy = f"the TLS handshake failed: {error.reason}", "if the server has no TLS, use http://"
        except OSError as error:
            reason, remedy = error.strerror or str(error), "check that the backend runs, and that its port is published"
            if error.errno == EADDRNOTAVAIL and _has_no_free_port(server.host, server.port):
                reason = "labkit's machine ran out of local ports"
                remedy = "wait a minute for closed connections to leave TIME_WAIT, and check the backend's keep-alive"
            elif route:
                reason, remedy = f"{reason} (labkit tried {route.description})", route.advice
        raise BadInput(f"{self.url} cannot be reached: {reason}", remedy=make_text_remedy(remedy))


def _has_no_free_port(host: str, port: int) -> bool:
    """Return whether connecting over IPv4 fails with EADDRNOTAVAIL. For ::1, that may only mean that IPv6 is off."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET) as probe:
        probe.setblocking(False)
        return probe.connect_ex((host, port)) == EADDRNOTAVAIL
    return False
