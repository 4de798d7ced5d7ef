"""The paths and ports that a cluster's own files store, and their replacement after the cluster was moved or copied."""

import json
import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from psycopg import ProgrammingError, sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import EmbeddedServer, parse_auto_conf
from labkit.clusters.replication.subscriptions import PG_SUBSCRIPTION_FILE
from labkit.clusters.system import conf_files, server_account_files
from labkit.clusters.system.server_account import ServerAccount

_SHELL_SETTINGS = ("archive_command", "restore_command", "archive_cleanup_command", "recovery_end_command")
_SERVERS_FROM_DATA_DIRECTORY = "../.."
_LOCAL_HOSTS = ("127.", "localhost", "/")
_REMOTE_HOST = r"(\mhost(addr)?\s*=\s*'?|^postgres(ql)?://[^/]*@)(?!127\.|localhost)\w"
"""A PostgreSQL regular expression that matches `host=db.example` and such a URI, but not `host='localhost'`."""
_BEFORE_PORT = r"(port\s*=\s*'?|[:,])"
"""Matches the text before the port in `port=20001`, `port='20001'`, `port=5432,20001` and `127.0.0.1:20001`."""
_RETURNED_NAME = re.compile(r'1: subname = "(.*)"\t')
"""Matches a row that `postgres --single` prints, such as `1: subname = "notes"`, followed by a tab."""


@dataclass(frozen=True)
class LocationChange:
    """A cluster's old and new location.

    Attributes:
        old_servers, new_servers: the parent of the node folders.
        nodes_by_old_port: each node, with its new address, by the port that it had.
    """

    old_servers: Path
    new_servers: Path
    nodes_by_old_port: Mapping[int, Node]

    def replace_path(self, text: str) -> str:
        """Replace the old folder in `text`. A second call changes nothing, even if one path contains the other."""
        folders = sorted((str(self.old_servers), str(self.new_servers)), key=len, reverse=True)
        return re.sub("|".join(map(re.escape, folders)), lambda _: str(self.new_servers), text)

    def update_setting(self, name: str, value: str) -> str:
        """Return the value that a PostgreSQL setting needs in the new location."""
        if name.lower() == "primary_conninfo":
            return self._update_conninfo(value)
        return self._update_command(value) if name.lower() in _SHELL_SETTINGS else self.replace_path(value)

    def update_configuration(self, text: str) -> str:
        """Return the text of a configuration file for the new location. Other lines keep their spelling."""
        lines = text.split("\n")
        for number, line in enumerate(lines):
            for name, value in parse_auto_conf(line).items():
                if (updated := self.update_setting(name, value)) != value:
                    lines[number] = conf_files.render_settings({name: updated}).removesuffix("\n")
        return "\n".join(lines)

    def _update_conninfo(self, conninfo: str) -> str:
        try:
            keywords = {name: str(value) for name, value in conninfo_to_dict(conninfo).items()}
        except ProgrammingError, UnicodeError:  # PostgreSQL cannot connect with this value either
            return conninfo
        updated = {name: self.replace_path(value) for name, value in keywords.items()}
        hosts = (keywords.get("hostaddr") or keywords.get("host", "")).split(",")
        ports = keywords.get("port", "").split(",")
        if len(ports) == 1:  # libpq uses a single port for every host
            ports *= len(hosts)
        old_addresses = list(zip(hosts, ports, strict=False))
        if (addresses := [self._update_address(*address) for address in old_addresses]) != old_addresses:
            updated.pop("hostaddr", None)
            updated["host"] = ",".join(host for host, _ in addresses)
            updated["port"] = ",".join(port for _, port in addresses)
        return conninfo if updated == keywords else make_conninfo("", **updated)

    def _update_address(self, host: str, port: str) -> tuple[str, str]:
        """Return the new replication address if a node had this host and port, and otherwise the same address."""
        is_local = not host or host.startswith(_LOCAL_HOSTS)
        if is_local and port.isdecimal() and (upstream := self.nodes_by_old_port.get(int(port))):
            new_host, new_port = upstream._replication_address
            return new_host, str(new_port)
        return host, port

    def _update_command(self, command: str) -> str:
        """Replace the old folder in a shell command, however the command quotes it.

        A new path with a space would need quotes that the command may lack. PostgreSQL runs the command in the data
        directory, so a relative path, which is valid with and without quotes, is used in that case.
        """
        new = str(self.new_servers)
        needs_quoting = shlex.quote(new) != new or "%" in new
        # Matches `/my hw/servers`, `/my\ hw/servers`, and an apostrophe as `shlex.quote` writes it.
        old = "".join(_match_in_shell(character) for character in str(self.old_servers))
        replacement = _SERVERS_FROM_DATA_DIRECTORY if needs_quoting else new
        return re.sub(f"{re.escape(new)}|{old}", lambda match: new if match[0] == new else replacement, command)


def _match_in_shell(character: str) -> str:
    """Return a regular expression for one character of a path in archive_command, with or without an escape."""
    spellings = {"'": ["'\"'\"'", "'\\''"], "%": ["%%"]}.get(character, [])
    return "(?:" + "|".join(map(re.escape, [*spellings, f"\\{character}", character])) + ")"


def update_files(change: LocationChange, servers: Sequence[EmbeddedServer], account: ServerAccount) -> None:
    """Update the configuration files and symbolic links of stopped servers, and those in `Cluster.directory`."""
    linked = [server.data_directory for server in servers if server.data_directory.is_symlink()]
    for path in _list_files([change.new_servers]):
        if path.is_symlink():
            _update_link(change, path, account)
    for path in _list_files([change.new_servers, *linked]):
        if path.is_symlink() or not path.is_file():
            continue
        if path.suffix == ".conf":
            _rewrite(path, change.update_configuration(_read(path)), account)
        elif path.name == "postmaster.opts":  # `EmbeddedServer.has_run` and pg_ctl restart read this file
            options = change.replace_path(_read(path))
            for port, node in change.nodes_by_old_port.items():
                options = options.replace(f'"port={port}"', f'"port={node.port}"')
            _rewrite(path, options, account)


def update_saved_configuration(change: LocationChange, file: Path, account: ServerAccount | None) -> None:
    """Update the configuration files that an unfinished rejoin or `configure` has saved in a JSON file."""

    def update(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: update(item) for key, item in value.items()}
        if isinstance(value, list):
            return [update(item) for item in value]
        if isinstance(value, str):
            return change.replace_path(value) if value.startswith("/") else change.update_configuration(value)
        return value

    if file.is_file():
        _rewrite(file, json.dumps(update(json.loads(_read(file)))), account)


def update_subscriptions(change: LocationChange, server: EmbeddedServer, *, is_copy: bool) -> list[str]:
    """Point a stopped server's subscriptions at the new ports of their publishers. Raises ClusterError.

    In a copy, disable the subscriptions to publishers outside the cluster, and return their names: each shares its
    replication slot with the original's subscription, which would never receive the changes that the copy consumes.

    This uses single-user mode. After a normal start, the apply workers would connect to the old ports at once, and
    consume the changes in the slots of the cluster that was copied. A replica receives the update through the WAL.
    """
    ports = {old: node.port for old, node in change.nodes_by_old_port.items() if old != node.port}
    may_subscribe = server.starts_as_primary and server.has_run and server.read_file(PG_SUBSCRIPTION_FILE, 0, 1)
    if not may_subscribe or (server.data_directory / "recovery.signal").exists():
        return []
    old_folder, new_folder = (f"{folder}/" for folder in (change.old_servers, change.new_servers))
    conninfo = sql.SQL("replace(subconninfo, {}, {})").format(old_folder, new_folder)
    for old, new in ports.items():
        conninfo = sql.SQL("regexp_replace({}, {}, {})").format(conninfo, rf"{_BEFORE_PORT}{old}\M", rf"\1{new}")
    repoint = sql.SQL("UPDATE pg_subscription SET subconninfo = {} WHERE subconninfo !~ {}\n")
    statements = repoint.format(conninfo, _REMOTE_HOST)
    if is_copy:
        own_ports = "|".join(str(node.port) for node in change.nodes_by_old_port.values())
        statements += sql.SQL(
            "UPDATE pg_subscription SET subenabled = false "
            "WHERE subenabled AND (subconninfo ~ {} OR subconninfo !~ {}) RETURNING subname\n"
        ).format(_REMOTE_HOST, rf"{_BEFORE_PORT}({own_ports})\M")
    return _RETURNED_NAME.findall(server.run_single_user(statements.as_string()))


def _list_files(folders: Sequence[Path]) -> Iterator[Path]:
    """Yield everything below `folders`, without following symbolic links."""
    for folder in folders:
        for parent, subfolders, files in os.walk(folder):
            yield from (Path(parent, name) for name in (*subfolders, *files))


def _update_link(change: LocationChange, link: Path, account: ServerAccount) -> None:
    """Retarget a link into the old folder, such as a tablespace in `Cluster.directory`."""
    if (target := link.readlink()).is_relative_to(change.old_servers):
        staged = link.with_name(f"{link.name}.new")
        staged.unlink(missing_ok=True)
        staged.symlink_to(change.new_servers / target.relative_to(change.old_servers))
        if account.switch:
            os.lchown(staged, account.uid, account.gid)
        staged.replace(link)


def _read(file: Path) -> str:
    return file.read_bytes().decode(errors="surrogateescape")


def _rewrite(file: Path, text: str, account: ServerAccount | None) -> None:
    """Replace a file's content, and keep its modification time, which a failover compares with the server's log."""
    if text != _read(file):
        before = file.stat()
        server_account_files.replace_file(file, text.encode(errors="surrogateescape"), account)
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns), follow_symlinks=False)
