"""The server of an HTTP API: its scheme, host and port, and how its certificate is verified."""

from __future__ import annotations

import socket
import ssl
from dataclasses import dataclass, field

from labkit._internal.remedies import make_text_remedy
from labkit.errors import BadInput

_CONNECT_TIMEOUT_S = 5.0


@dataclass(frozen=True)
class Origin:
    """The address of an API's server. `url` has no credentials and no path, so it is safe to show and to store."""

    url: str
    host: str
    port: int
    verify: bool | str = field(default=True, repr=False)
    """True to trust the system's certificates, False to trust any, or the PEM text of the certificates to trust."""

    def create_tls_context(self) -> ssl.SSLContext | None:
        """Return the TLS settings for an https:// URL, or None. Raises SSLError if `verify` holds no certificate."""
        if not self.url.startswith("https://"):
            return None
        context = ssl.create_default_context(cadata=self.verify if isinstance(self.verify, str) else None)
        # Python 3.13 sets this flag, which rejects most certificates that `openssl req` makes with its defaults.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if self.verify is False:
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return context

    def connect(self) -> socket.socket:
        """Open a blocking connection, trying each address of the host. Raises BadInput if none can be reached."""
        try:
            connection = socket.create_connection((self.host, self.port), _CONNECT_TIMEOUT_S)
            context = self.create_tls_context()
            return context.wrap_socket(connection, server_hostname=self.host) if context else connection
        except ssl.SSLCertVerificationError as error:
            reason = f"its certificate is not trusted: {error.verify_message}"
            remedy = 'to trust your own certificate, pass its file: labkit.http(url, verify="cert.pem")'
        except ssl.SSLError as error:
            reason, remedy = f"the TLS handshake failed: {error.reason}", "if the server has no TLS, use http://"
        except OSError as error:
            reason, remedy = error.strerror or str(error), "check that the backend runs, and that its port is published"
        raise BadInput(f"{self.url} cannot be reached: {reason}", remedy=make_text_remedy(remedy))
