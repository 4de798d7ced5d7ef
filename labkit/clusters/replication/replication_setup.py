"""`Cluster.replication_setup`: each node's role, upstream, replication settings and pg_hba.conf lines, as a table."""

import contextlib
import ipaddress
import re
from collections.abc import Sequence

import pandas as pd
import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.full_text_frame import FullTextFrame
from labkit._internal.secret_masking import SECRET_CONNECTION_OPTION
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.replication import disconnection
from labkit.errors import ClusterError

_SETTINGS = (
    *("wal_level", "max_wal_senders", "max_replication_slots", "wal_keep_size", "max_slot_wal_keep_size"),
    *("synchronous_commit", "synchronous_standby_names", "hot_standby", "hot_standby_feedback"),
    *("recovery_min_apply_delay", "primary_conninfo", "primary_slot_name"),
)
_UNUSED_FEATURES = {"wal_keep_size": "0", "max_slot_wal_keep_size": "-1", "recovery_min_apply_delay": "0"}
_UNUSED_FEATURES |= {"hot_standby_feedback": "off", "primary_slot_name": "", "replication slots": ""}
# `pg_basebackup -R` writes these. They are those of the server's libpq, whose version and build may differ from ours.
_LIBPQ_DEFAULT = re.compile(
    r"(channel_binding|sslmode|gssencmode)=prefer|(gssencmode|load_balance_hosts)=disable|sslcertmode=allow|sslsni=1"
    r"|(sslnegotiation|krbsrvname)=postgres|(sslcompression|gssdelegation)=0|ssl_min_protocol_version=TLSv1\.2"
    r"|target_session_attrs=any|(channel_binding|sslcertmode)=disable"
)
_HIDDEN = "(permission denied)"
_HBA_QUERY = """
SELECT type, database, user_name, address, netmask, auth_method, options FROM pg_hba_file_rules
WHERE 'replication' = ANY(database) AND error IS NULL"""


def tabulate_replication_setup(nodes: Sequence[Node], *, defaults: bool = True) -> pd.DataFrame:
    """Return a table of strings with a column for each node. An unresponsive node has only a role."""
    columns = {node.name: {"role": "does not respond"} for node in nodes}
    for node in nodes:
        with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
            columns[node.name] = _describe_node(node, connection, defaults)
    rows = dict.fromkeys(["role", "upstream", *_SETTINGS, *(row for column in columns.values() for row in column)])
    for row, unused in _UNUSED_FEATURES.items():
        if not defaults and all(column.get(row, unused) == unused for column in columns.values()):
            rows.pop(row, None)
    return FullTextFrame({name: [column.get(row, "") for row in rows] for name, column in columns.items()}, list(rows))


def _describe_node(node: Node, connection: sql.Connection, defaults: bool) -> dict[str, str]:
    query = "SELECT name, current_setting(name) FROM pg_settings WHERE name = ANY(%s)"  # omits the hidden settings
    cells: dict[str, str] = dict.fromkeys(_SETTINGS, _HIDDEN) | dict(connection.execute(query, [list(_SETTINGS)]))
    cells["role"], upstream = sql.read_role(connection), _HIDDEN
    if cells["primary_conninfo"] != _HIDDEN:
        try:
            keywords = conninfo_to_dict(cells["primary_conninfo"])
        except psycopg.ProgrammingError:  # its password cannot be found
            cells["primary_conninfo"] = upstream = "(not a connection string that labkit can parse)"
        else:
            cells["primary_conninfo"] = mask_conninfo(cells["primary_conninfo"], defaults=defaults)
            named = disconnection.find_named_upstream(node, cells["primary_conninfo"])
            upstream = named.name if named else str(keywords.get("host") or keywords.get("hostaddr", ""))
    if cells["role"] == "replica":
        cells["upstream"] = (
            f"{upstream} (disconnected)" if disconnection.has_disconnect_setting(connection) else upstream
        )
    cells["replication slots"] = ", ".join(sql.list_physical_slots(connection))
    return cells | {f"pg_hba.conf ({number})": line for number, line in enumerate(_read_hba_lines(connection), 1)}


def mask_conninfo(conninfo: str, *, defaults: bool) -> str:
    """Mask the secrets of a connection string. Without `defaults`, omit the options that have libpq's default value."""
    options = {name: _mask_option(name, str(value)) for name, value in conninfo_to_dict(conninfo).items()}
    kept = {name: value for name, value in options.items() if not _LIBPQ_DEFAULT.fullmatch(f"{name}={value}")}
    return make_conninfo("", **(options if defaults else kept))


def _mask_option(name: str, value: str) -> str:
    return "********" if SECRET_CONNECTION_OPTION.search(name) else value


def _read_hba_lines(connection: sql.Connection) -> list[str]:
    """Return the rules of pg_hba_file_rules that apply to physical replication, in the file's syntax."""
    try:
        rules = connection.execute(_HBA_QUERY).fetchall()
    except psycopg.errors.InsufficientPrivilege:
        return [_HIDDEN]
    except psycopg.errors.UndefinedFile:
        return ["(the file is missing)"]
    lines = []
    for kind, databases, users, address, netmask, method, options in rules:
        network = f"{address}/{int(ipaddress.ip_address(netmask)).bit_count()}" if netmask else address
        pairs = (option.split("=", 1) for option in options or ())
        masked = [f"{name}={_mask_option(name, value)}" for name, value in pairs]
        lines.append(" ".join(filter(None, [kind, ",".join(databases), ",".join(users), network, method, *masked])))
    return lines
