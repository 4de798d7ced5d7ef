"""Patroni's configuration: a patroni.yml for each node, and the cluster-wide dynamic configuration stored in etcd."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from socket import SOMAXCONN
from typing import Any

import yaml

from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters.node import ROLE_NAMES
from labkit.clusters.providers.embedded.state import NodeState
from labkit.clusters.system.local_ports import HOST

REST_USER = "patroni"
COMMAND_LINE_SETTINGS = (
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
"""The PostgreSQL settings that Patroni puts on the postgres command line, where they override postgresql.conf.

Patroni uses its own defaults for those that its dynamic configuration does not set.
"""


def get_config_path(folder: Path) -> Path:
    return folder / "patroni.yml"


def render_node_config(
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
    """Return the text of a node's patroni.yml.

    `server` and `rest` are the addresses at which other nodes reach its server and its REST API. `etcd` lists the etcd
    members' addresses, `etcd_tls` is their certificate and key, and `socket` is the server's socket directory.
    """

    def build_login_settings(name: str) -> dict[str, str]:
        # Loopback needs no encryption, and negotiating it would add round trips to each of Patroni's HA loops.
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
            "request_queue_size": SOMAXCONN,  # with the default of 5, further clients wait 1 s for a TCP retry
        },
        "etcd3": {"hosts": list(etcd), "username": etcd_user, "password": passwords["etcd"], **tls},
        "postgresql": {
            "listen": f"{HOST}:{node.port}",
            "connect_address": f"{server[0]}:{server[1]}",
            "data_dir": str(node.data_directory),
            "bin_dir": str(binaries),
            "bin_name": {"postgres": str(get_wrapper_script_path(node.folder))},
            # This file holds labkit's PostgreSQL settings, including an experiment's. Patroni's own settings override
            # them.
            "custom_conf": str(node.folder / "postgresql.conf"),
            "pgpass": str(node.folder / "patroni.pgpass"),
            "parameters": {"hba_file": str(node.folder / "pg_hba.conf"), "unix_socket_directories": socket or ""},
            "authentication": {
                "superuser": build_login_settings(ROLE_NAMES["admin"]),
                "replication": build_login_settings(ROLE_NAMES["replication"]),
            },
        },
        # A kernel watchdog would reboot the whole machine, not just this node.
        "watchdog": {"mode": "off"},
    }
    return yaml.safe_dump(content, sort_keys=False)


def get_wrapper_script_path(folder: Path) -> Path:
    """Return the path of the wrapper script through which Patroni starts postgres."""
    return folder / "postgres"


def render_wrapper_script(node: NodeState, binaries: Path) -> str:
    """Return a shell script that runs postgres with its own log file, so that its log does not mix with Patroni's."""
    return f'#!/bin/sh\nexec {_shell_quote(binaries / "postgres")} "$@" 2>>{_shell_quote(node.log_file)}\n'


def build_dynamic_config(
    timings: Mapping[str, int], parameters: Mapping[str, str], replication: SyncReplicationSetting
) -> dict[str, Any]:
    """Return the cluster-wide dynamic configuration. `parameters` are the servers' values of COMMAND_LINE_SETTINGS."""
    common = {
        **timings,
        "postgresql": {"use_pg_rewind": True, "use_slots": True, "parameters": dict(parameters)},
    }
    return merge_config(common, build_sync_config(replication))


def build_sync_config(wanted: SyncReplicationSetting) -> dict[str, Any]:
    """Return the Patroni settings for a synchronous replication setting. A value of None removes its key.

    Without synchronous_mode_strict, Patroni would acknowledge unreplicated commits whenever no replica is synchronous.
    """
    modes: dict[str, bool | str] = {"off": False, "FIRST": True, "ANY": "quorum"}
    mode = modes[wanted.mode]
    return {
        "synchronous_mode": mode,
        "synchronous_mode_strict": bool(mode),
        "synchronous_node_count": wanted.k if mode else None,
        "postgresql": {"parameters": {"synchronous_commit": wanted.level}},
    }


def merge_config(before: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Merge `changes` as Patroni's PATCH /config does: dictionaries recursively, and None removes a key."""
    result = dict(before)
    for key, value in changes.items():
        if value is None:
            result.pop(key, None)
        elif isinstance(value, Mapping) and isinstance(result.get(key), Mapping):
            result[key] = merge_config(result[key], value)
        else:
            result[key] = value
    return result


def _shell_quote(path: Path) -> str:
    return "'" + str(path).replace("'", "'\\''") + "'"
