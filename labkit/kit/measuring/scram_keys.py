"""Precomputed SCRAM keys for the connections of a comparison in turns, which logs in several hundred times.

At each login, libpq derives two keys from the password in 4,096 iterations, which takes up to 20 ms of CPU. From
version 18 it also accepts the finished keys, an option meant for middleware. The server authenticates as usual.
"""

import contextlib
import hashlib
import hmac
import re
from base64 import b64decode, b64encode

from psycopg import pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit.clusters.node import Node
from labkit.errors import ClusterError

# The format of pg_authid.rolpassword: SCRAM-SHA-256$4096:salt$StoredKey:ServerKey
_VERIFIER = re.compile(r"SCRAM-SHA-256\$(?P<iterations>\d+):(?P<salt>[^$]+)\$[^:]+:(?P<server_key>.+)")


def add_scram_keys(conninfo: str, node: Node) -> str:
    """Add the keys of RFC 5802 to a connection string for one of labkit's own servers.

    Return it unchanged if libpq is too old, the node is down, or the password does not match the role's verifier.
    """
    if all(option.keyword != b"scram_client_key" for option in pq.Conninfo.parse(b"")):
        return conninfo
    keywords = conninfo_to_dict(conninfo)
    verifier = _VERIFIER.fullmatch(_read_verifier(node, str(keywords["user"])))
    if verifier is None:
        return conninfo
    password = str(keywords.get("password", "")).encode()
    salted = hashlib.pbkdf2_hmac("sha256", password, b64decode(verifier["salt"]), int(verifier["iterations"]))
    client_key, server_key = (
        b64encode(hmac.digest(salted, name, "sha256")).decode() for name in (b"Client Key", b"Server Key")
    )
    if server_key != verifier["server_key"]:
        return conninfo
    return make_conninfo(conninfo, scram_client_key=client_key, scram_server_key=server_key)


def _read_verifier(node: Node, role: str) -> str:
    """Return a role's pg_authid.rolpassword; empty if it has none, or if the node is down."""
    with contextlib.suppress(ClusterError), node._own_session() as connection:
        if row := connection.execute("SELECT rolpassword FROM pg_authid WHERE rolname = %s", [role]).fetchone():
            return row[0] or ""
    return ""
