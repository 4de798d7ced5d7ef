"""etcd, which holds what Patroni knows: one member or three, on loopback, with a certificate and a password.

Whoever may write there can have Patroni run a command as the servers' user (archive_command is in its configuration),
so other users of the machine must not. The password alone leaves the peers' ports and the maintenance calls open.
"""

from __future__ import annotations

import contextlib
import shutil
import ssl
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from labkit.clusters.providers.embedded import creation
from labkit.clusters.system import owned_files
from labkit.clusters.system.account import Account
from labkit.clusters.system.agents import Agent
from labkit.clusters.system.local_ports import HOST
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.ha.managers import requirements
from labkit.ha.managers.patroni.http import HttpRefusal, Silent, ask

LEAST = (3, 4)
USER = "root"
"""etcd's own name for its superuser; without that user it knows no passwords."""
_READY_S = 60.0
_CERTIFICATE, _KEY = "etcd.crt", "etcd.key"
# One certificate is authority, server and client. It has no common name: etcd's HTTP gateway refuses a client with one.
_REQUEST = """\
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


def installed() -> tuple[str, str]:
    """The program and its version. Raises ProviderUnavailable if it or openssl is missing, or too old."""
    program = shutil.which("etcd")
    version = requirements.version(program, "etcd, which Patroni needs,", LEAST, "etcd-server")
    requirements.version(shutil.which("openssl"), "openssl, which makes etcd's key,", (1, 1), "openssl", "version")
    assert program is not None
    return program, version


@dataclass(frozen=True)
class Etcd:
    """The members' ports for clients and for each other, where they work, and the password.

    `told`: what Patroni is told as the members' addresses, host:port, if those are not their own.
    """

    folder: Path
    ports: Sequence[int]
    peers: Sequence[int]
    password: str
    told: Sequence[str] = ()

    @property
    def agents(self) -> list[Agent]:
        return [Agent(f"etcd{n}", self.folder / f"etcd{n}") for n in range(1, len(self.ports) + 1)]

    @property
    def addresses(self) -> list[str]:
        return list(self.told) or [f"{HOST}:{port}" for port in self.ports]

    @property
    def tls(self) -> tuple[str, str] | None:
        """The files of certificate and key. None for members that were made without: their data say `http`."""
        folder = self.agents[0].folder
        return (str(folder / _CERTIFICATE), str(folder / _KEY)) if (folder / _CERTIFICATE).exists() else None

    def start(self, program: str, user: Account) -> None:
        """Start what does not run, and wait until it answers. Raises ClusterError, WaitTimeout."""
        if not self.agents[0].note.exists():
            self._certify(user)
        scheme, tls = "http", {}
        if self.tls:
            scheme, (certificate, key) = "https", self.tls
            tls = {"cert-file": certificate, "key-file": key, "trusted-ca-file": certificate, "client-cert-auth": "1"}
        members = ",".join(f"etcd{n}={scheme}://{HOST}:{port}" for n, port in enumerate(self.peers, 1))
        for agent, port, peer, told in zip(self.agents, self.ports, self.peers, self.addresses, strict=True):
            if not agent.folder.exists():
                owned_files.make_folder(agent.folder, user)
            options = {
                "name": agent.name,
                "data-dir": str(agent.folder / "data"),
                "listen-client-urls": f"{scheme}://{HOST}:{port}",
                "advertise-client-urls": f"{scheme}://{told}",
                "listen-peer-urls": f"{scheme}://{HOST}:{peer}",
                "initial-advertise-peer-urls": f"{scheme}://{HOST}:{peer}",
                "initial-cluster": members,
                # The password is as long as a key: to make it costly to guess would cost each agent's start only.
                "bcrypt-cost": "4",
                **{f"{whom}{name}": value for whom in ("", "peer-") for name, value in tls.items()},
            }
            agent.start([program, *(f"--{name}={value}" for name, value in options.items())], user)
        for agent, port in zip(self.agents, self.ports, strict=True):
            self._wait_ready(agent, port)
        self._protect()

    def get(self, key: str) -> str | None:
        """The value of a key. Raises ClusterError if no member answers."""
        found = self._ask("/v3/kv/range", {"key": _coded(key)}).get("kvs")
        return b64decode(found[0].get("value", "")).decode() if found else None

    def leased(self, key: str) -> tuple[str | None, int]:
        """The value of a key, and the whole seconds until its lease runs out. Raises ClusterError."""
        token = {"Authorization": self._token()}
        found = self._first("/v3/kv/range", {"key": _coded(key)}, token).get("kvs")
        if not found:
            return None, 0
        lease = self._first("/v3/lease/timetolive", {"ID": found[0].get("lease", "0")}, token)
        return b64decode(found[0].get("value", "")).decode(), max(0, int(lease.get("TTL", 0)))  # -1: it has run out

    def put(self, key: str, value: str, lasts_s: int = 0) -> None:
        """Set a key, for so many seconds or for good. Raises ClusterError if no member answers."""
        lease = {"lease": self._ask("/v3/lease/grant", {"TTL": str(lasts_s)})["ID"]} if lasts_s else {}
        self._ask("/v3/kv/put", {"key": _coded(key), "value": _coded(value), **lease})

    def _certify(self, user: Account) -> None:
        folder = self.agents[0].folder
        owned_files.make_folder(folder, user)
        hosts = sorted({HOST, *(address.partition(":")[0] for address in self.addresses)})
        request = _REQUEST.format(addresses=", ".join(f"IP:{host}" for host in hosts))
        owned_files.write_secret(folder / "request.conf", request, user)
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-pkeyopt", "ec_param_enc:named_curve"]
        command = ["openssl", "req", "-x509", "-config", "request.conf", "-days", "7300", "-out", _CERTIFICATE]
        creation.finish([(folder.name, creation.begin([*command, *key, "-nodes", "-keyout", _KEY], user, folder))])

    def _context(self) -> ssl.SSLContext | None:
        if self.tls is None:
            return None
        context = ssl.create_default_context(cafile=self.tls[0])
        context.load_cert_chain(*self.tls)
        return context

    def _wait_ready(self, agent: Agent, port: int) -> None:
        def healthy() -> bool:
            if not agent.running():
                raise ClusterError("etcd has ended", node=agent.name, log_tail=agent.log_tail())
            try:
                return str(ask(port, "/health", tls=self._context()).get("health")) == "true"
            except (HttpRefusal, Silent):
                return False

        wait_until(healthy, _READY_S, f"{agent.name} to be healthy", interval_s=0.02)

    def _protect(self) -> None:
        """Have it ask everybody for the password, unless it does already. Raises ClusterError."""
        with contextlib.suppress(ClusterError):
            self._token()
            return
        who = {"name": USER, "password": self.password}
        try:
            self._first("/v3/auth/user/add", who)
        except ClusterError:  # cut off here before
            self._first("/v3/auth/user/changepw", who)
        self._first("/v3/auth/user/grant", {"user": USER, "role": USER})
        self._first("/v3/auth/enable", {})

    def _ask(self, path: str, content: Mapping[str, str]) -> Any:
        return self._first(path, content, {"Authorization": self._token()})

    def _token(self) -> str:
        return str(self._first("/v3/auth/authenticate", {"name": USER, "password": self.password})["token"])

    def _first(self, path: str, content: Mapping[str, str], headers: Mapping[str, str] | None = None) -> Any:
        """What the first member that does as it is told answers. Raises ClusterError with the words of all."""
        said = []
        for agent, port in zip(self.agents, self.ports, strict=True):
            try:
                return ask(port, path, content, headers=headers, timeout_s=5.0, tls=self._context())
            except (HttpRefusal, Silent) as error:
                said.append(f"{agent.name}: {error}")
        raise ClusterError(f"etcd does not do {path} ({'; '.join(said)})")


def _coded(text: str) -> str:
    return b64encode(text.encode()).decode()
