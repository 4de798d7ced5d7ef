"""The etcd cluster that serves as Patroni's DCS: one or three members on loopback, with a certificate and a password.

Anyone who can write to etcd can make Patroni run commands as the servers' user (through archive_command), so other
users of the machine must be kept out. A password alone would leave the peer ports and the maintenance API open.
"""

import contextlib
import shutil
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from labkit.clusters.providers.embedded import creation
from labkit.clusters.system import program_versions, server_account_files
from labkit.clusters.system.background_agents import BackgroundAgent
from labkit.clusters.system.local_ports import HOST
from labkit.clusters.system.server_account import ServerAccount
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.managers.patroni.http import HttpStatusError, NoHttpResponse, request_json

MIN_VERSION = (3, 4)
USER = "root"
"""The name of etcd's superuser. Authentication cannot be enabled without this user."""
_READY_TIMEOUT_S = 60.0
_CERTIFICATE, _KEY = "etcd.crt", "etcd.key"
# One certificate serves as CA, server and client certificate. It has no common name, because etcd's HTTP gateway
# rejects a client certificate that has one.
_OPENSSL_CONFIG = """\
[req]
prompt = no
distinguished_name = name
x509_extensions = uses
[name]
O = labkit
[uses]
basicConstraints = critical, CA:true
keyUsage = critical, digitalSignature, keyCertSign
extendedKeyUsage = serverAuth, clientAuth
subjectKeyIdentifier = hash
subjectAltName = {addresses}"""


def find_etcd() -> tuple[str, str]:
    """Return etcd's path and version. Raises ProviderUnavailable if etcd or openssl is missing or too old."""
    program = shutil.which("etcd")
    version = program_versions.check_version(program, "etcd, which Patroni needs,", MIN_VERSION, "etcd-server")
    program_versions.check_version(
        shutil.which("openssl"), "openssl, which generates etcd's key,", (1, 1), "openssl", "version"
    )
    assert program is not None
    return program, version


@dataclass(frozen=True)
class Etcd:
    """An etcd cluster: its folder, the members' client and peer ports, and the root password.

    `relay_addresses` lists the members' addresses (host:port) for Patroni, if it must reach them through relays.
    """

    folder: Path
    ports: Sequence[int]
    peers: Sequence[int]
    password: str
    relay_addresses: Sequence[str] = ()

    @property
    def member_processes(self) -> list[BackgroundAgent]:
        return [BackgroundAgent(f"etcd{n}", self.folder / f"etcd{n}") for n in range(1, len(self.ports) + 1)]

    @property
    def addresses(self) -> list[str]:
        return list(self.relay_addresses) or [f"{HOST}:{port}" for port in self.ports]

    @property
    def tls_files(self) -> tuple[str, str] | None:
        """The paths of the certificate and its key; None if this etcd cluster was created without TLS.

        Such a cluster cannot switch to TLS, because etcd has stored its members' `http` URLs.
        """
        folder = self.member_processes[0].folder
        return (str(folder / _CERTIFICATE), str(folder / _KEY)) if (folder / _CERTIFICATE).exists() else None

    def start(self, program: str, user: ServerAccount) -> None:
        """Start the members that are not running, and wait until all are healthy. Raises ClusterError, WaitTimeout."""
        if not self.member_processes[0].launch_record_file.exists():
            self._create_certificate(user)
        scheme, tls = "http", {}
        if self.tls_files:
            scheme, (certificate, key) = "https", self.tls_files
            tls = {"cert-file": certificate, "key-file": key, "trusted-ca-file": certificate, "client-cert-auth": "1"}
        members = ",".join(f"etcd{n}={scheme}://{HOST}:{port}" for n, port in enumerate(self.peers, 1))
        for agent, port, peer, address in zip(
            self.member_processes, self.ports, self.peers, self.addresses, strict=True
        ):
            if not agent.folder.exists():
                server_account_files.create_private_node_folder(agent.folder, user)
            options = {
                "name": agent.name,
                "data-dir": str(agent.folder / "data"),
                "listen-client-urls": f"{scheme}://{HOST}:{port}",
                "advertise-client-urls": f"{scheme}://{address}",
                "listen-peer-urls": f"{scheme}://{HOST}:{peer}",
                "initial-advertise-peer-urls": f"{scheme}://{HOST}:{peer}",
                "initial-cluster": members,
                # Use the lowest bcrypt cost. The password is long and random, so a higher cost would only slow down
                # logins.
                "bcrypt-cost": "4",
                **{f"{prefix}{name}": value for prefix in ("", "peer-") for name, value in tls.items()},
            }
            agent.start([program, *(f"--{name}={value}" for name, value in options.items())], user)
        for agent, port in zip(self.member_processes, self.ports, strict=True):
            self._wait_until_member_healthy(agent, port)
        self._enable_auth()

    def get(self, key: str) -> str | None:
        """Return the value of a key; None if it is not set. Raises ClusterError if no member responds."""
        entries = self._request_as_root("/v3/kv/range", {"key": _encode_base64(key)}).get("kvs")
        return b64decode(entries[0].get("value", "")).decode() if entries else None

    def get_with_ttl(self, key: str) -> tuple[str | None, int]:
        """Return the value of a key and the whole seconds until its lease expires. Raises ClusterError."""
        token = {"Authorization": self._authenticate()}
        entries = self._request("/v3/kv/range", {"key": _encode_base64(key)}, token).get("kvs")
        if not entries:
            return None, 0
        lease = self._request("/v3/lease/timetolive", {"ID": entries[0].get("lease", "0")}, token)
        # etcd reports a TTL of -1 for an expired lease.
        return b64decode(entries[0].get("value", "")).decode(), max(0, int(lease.get("TTL", 0)))

    def put(self, key: str, value: str, ttl_s: int = 0) -> None:
        """Set a key, with a lease of `ttl_s` seconds or permanently. Raises ClusterError if no member responds."""
        lease = {"lease": self._request_as_root("/v3/lease/grant", {"TTL": str(ttl_s)})["ID"]} if ttl_s else {}
        self._request_as_root("/v3/kv/put", {"key": _encode_base64(key), "value": _encode_base64(value), **lease})

    def _create_certificate(self, user: ServerAccount) -> None:
        folder = self.member_processes[0].folder
        server_account_files.create_private_node_folder(folder, user)
        hosts = sorted({HOST, *(address.partition(":")[0] for address in self.addresses)})
        request = _OPENSSL_CONFIG.format(addresses=", ".join(f"IP:{host}" for host in hosts))
        server_account_files.write_secret(folder / "request.conf", request, user)
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-pkeyopt", "ec_param_enc:named_curve"]
        command = ["openssl", "req", "-x509", "-config", "request.conf", "-days", "7300", "-out", _CERTIFICATE]
        creation.run_programs([(folder.name, [*command, *key, "-nodes", "-keyout", _KEY], folder)], user)

    def _wait_until_member_healthy(self, agent: BackgroundAgent, port: int) -> None:
        def is_member_healthy() -> bool:
            if not agent.running():
                raise ClusterError("etcd has exited", node=agent.name, log_tail=agent.log_tail())
            try:
                return str(request_json(port, "/health", tls_files=self.tls_files).get("health")) == "true"
            except HttpStatusError, NoHttpResponse:
                return False

        wait_until(is_member_healthy, _READY_TIMEOUT_S, f"{agent.name} to be healthy", interval_s=0.02)

    def _enable_auth(self) -> None:
        """Enable password authentication unless it is already enabled. Raises ClusterError."""
        with contextlib.suppress(ClusterError):
            self._authenticate()
            return
        credentials = {"name": USER, "password": self.password}
        try:
            self._request("/v3/auth/user/add", credentials)
        except ClusterError:  # an earlier, interrupted attempt has already added the user
            self._request("/v3/auth/user/changepw", credentials)
        self._request("/v3/auth/user/grant", {"user": USER, "role": USER})
        self._request("/v3/auth/enable", {})

    def _request_as_root(self, path: str, content: Mapping[str, str]) -> Any:
        return self._request(path, content, {"Authorization": self._authenticate()})

    def _authenticate(self) -> str:
        return str(self._request("/v3/auth/authenticate", {"name": USER, "password": self.password})["token"])

    def _request(self, path: str, content: Mapping[str, str], headers: Mapping[str, str] | None = None) -> Any:
        """Try each member in order, and return the first successful response. Raises ClusterError with all failures."""
        failures = []
        for agent, port in zip(self.member_processes, self.ports, strict=True):
            try:
                return request_json(port, path, content, headers=headers, timeout_s=5.0, tls_files=self.tls_files)
            except (HttpStatusError, NoHttpResponse) as error:
                failures.append(f"{agent.name}: {error}")
        raise ClusterError(f"etcd request {path} failed ({'; '.join(failures)})")


def _encode_base64(text: str) -> str:
    return b64encode(text.encode()).decode()
