"""What Patroni is told: a file for each node, and what all nodes have in common, which is stored in etcd."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from socket import SOMAXCONN
from typing import Any

import yaml

from labkit._internal.replication import Replication
from labkit.clusters.node import USERS
from labkit.clusters.providers.embedded.state import NodeState
from labkit.clusters.system.local_ports import HOST

REST_USER = "patroni"
PARAMETERS = (
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_replication_slots",
    "max_wal_senders",
    "max_worker_processes",
    "track_commit_timestamp",
    "wal_keep_size",
    "wal_level",
    "wal_log_hints",
)
"""Settings that Patroni puts on every server's command line, from its own defaults where it is not told others."""


def file(folder: Path) -> Path:
    """Where the configuration of a node is."""
    return folder / "patroni.yml"


def of_node(
    scope: str,
    node: NodeState,
    binaries: Path,
    passwords: Mapping[str, str],
    *,
    rest_port: int,
    etcd: Sequence[str],
    etcd_user: str,
    etcd_tls: tuple[str, str] | None = None,
    server: tuple[str, int],
    socket: str | None = None,
    rest: tuple[str, int],
) -> str:
    """The text of a node's patroni.yml. `server` and `rest` are where other nodes reach its server and its API,
    `etcd` the members' addresses, `etcd_tls` their certificate and its key, `socket` the server's socket folder."""

    def role(name: str) -> dict[str, str]:
        # Loopback needs no encryption, and asking for it costs round trips, in each of Patroni's cycles too.
        options = {"sslmode": "disable", "gssencmode": "disable"}
        return {"username": name, "password": passwords[name], **options}

    tls = {"protocol": "https", "cacert": etcd_tls[0], "cert": etcd_tls[0], "key": etcd_tls[1]} if etcd_tls else {}
    content: dict[str, Any] = {
        "scope": scope,
        "name": node.name,
        "restapi": {
            "listen": f"{HOST}:{rest_port}",
            "connect_address": f"{rest[0]}:{rest[1]}",
            "authentication": {"username": REST_USER, "password": passwords[REST_USER]},
            "request_queue_size": SOMAXCONN,  # beyond its own 5, a caller waits a second for TCP to try again
        },
        "etcd3": {"hosts": list(etcd), "username": etcd_user, "password": passwords["etcd"], **tls},
        "postgresql": {
            "listen": f"{HOST}:{node.port}",
            "connect_address": f"{server[0]}:{server[1]}",
            "data_dir": str(node.data),
            "bin_dir": str(binaries),
            "bin_name": {"postgres": str(wrapper(node.folder))},
            # The lab's own settings, an experiment's included; Patroni's are read after them.
            "custom_conf": str(node.folder / "postgresql.conf"),
            "pgpass": str(node.folder / "patroni.pgpass"),
            "parameters": {"hba_file": str(node.folder / "pg_hba.conf"), "unix_socket_directories": socket or ""},
            "authentication": {"superuser": role(USERS["admin"]), "replication": role(USERS["replication"])},
        },
        # A watchdog resets the machine, which here is everybody's.
        "watchdog": {"mode": "off"},
    }
    return yaml.safe_dump(content, sort_keys=False)


def wrapper(folder: Path) -> Path:
    """Where the script is that Patroni starts servers with."""
    return folder / "postgres"


def wrapper_text(node: NodeState, binaries: Path) -> str:
    """PostgreSQL writes its log to where Patroni writes its own; this keeps them apart."""
    return f'#!/bin/sh\nexec {_quoted(binaries / "postgres")} "$@" 2>>{_quoted(node.log)}\n'


def of_all(timings: Mapping[str, int], parameters: Mapping[str, str], replication: Replication) -> dict[str, Any]:
    """What all nodes have in common. `parameters` are the servers' values of PARAMETERS."""
    common = {
        **timings,
        "postgresql": {"use_pg_rewind": True, "use_slots": True, "parameters": dict(parameters)},
    }
    return merged(common, synchronous(replication))


def synchronous(wanted: Replication) -> dict[str, Any]:
    """The settings that make commits wait as `wanted` says; None removes a key.

    Strict: without it Patroni lets commits through that no replica has, as soon as it finds none that is synchronous.
    """
    modes: dict[str, bool | str] = {"off": False, "FIRST": True, "ANY": "quorum"}
    mode = modes[wanted.mode]
    return {
        "synchronous_mode": mode,
        "synchronous_mode_strict": bool(mode),
        "synchronous_node_count": wanted.k if mode else None,
        "postgresql": {"parameters": {"synchronous_commit": wanted.level}},
    }


def merged(before: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """As Patroni merges a change: dictionaries by key, None removes one."""
    result = dict(before)
    for key, value in changes.items():
        if value is None:
            result.pop(key, None)
        elif isinstance(value, Mapping) and isinstance(result.get(key), Mapping):
            result[key] = merged(result[key], value)
        else:
            result[key] = value
    return result


def _quoted(path: Path) -> str:
    return "'" + str(path).replace("'", "'\\''") + "'"
