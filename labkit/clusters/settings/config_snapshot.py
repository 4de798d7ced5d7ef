"""Read-only snapshots of servers' settings and indexes, so that a comparison of two runs can name what changed."""

import re
from collections.abc import Iterable

from labkit._internal.error_text import escape_control_characters
from labkit._internal.notices import print_notice
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.errors import ClusterError
from labkit.results.schema import NonDefaultSetting, ServerConfiguration

MAX_INDEXES = 2000
_SAFE_STRING_SETTINGS = [
    "shared_preload_libraries",
    "session_preload_libraries",
    "synchronous_standby_names",
]
"""With search_path, the only string settings recorded: others, such as primary_conninfo, may contain a password."""
_SETTINGS_QUERY = """
    SELECT name, setting, boot_val, unit FROM pg_catalog.pg_settings
    WHERE source NOT IN ('default', 'override', 'session') AND context <> 'internal' AND name <> 'port'
      AND (vartype <> 'string' OR name = ANY(%s)) AND setting IS DISTINCT FROM boot_val
    UNION ALL  -- This session has pinned search_path.
    SELECT name, reset_val, boot_val, unit FROM pg_catalog.pg_settings
    WHERE name = 'search_path' AND reset_val <> boot_val
"""
# This query describes each index without pg_get_indexdef(), which would wait for a lock on the table and reveal the
# values in a partial index's WHERE clause.
_INDEXES_QUERY = """
    SELECT n.nspname || '.' || c.relname, t.relname || ' (' || (
        SELECT string_agg(coalesce(a.attname, 'expression') || CASE WHEN k.place > i.indnkeyatts THEN ' included'
            WHEN i.indoption[k.place::int - 1] & 1 = 1 THEN ' desc' ELSE '' END, ', ' ORDER BY k.place)
        FROM unnest(i.indkey::int2[]) WITH ORDINALITY k(number, place)
        LEFT JOIN pg_catalog.pg_attribute a ON a.attrelid = t.oid AND a.attnum = k.number
    ) || ')' || CASE WHEN m.amname <> 'btree' THEN ' ' || m.amname ELSE '' END
      || CASE WHEN i.indisunique THEN ' unique' ELSE '' END
      || CASE WHEN i.indpred IS NOT NULL THEN ' partial' ELSE '' END
    FROM pg_catalog.pg_index i
    JOIN pg_catalog.pg_class c ON c.oid = i.indexrelid JOIN pg_catalog.pg_class t ON t.oid = i.indrelid
    JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace JOIN pg_catalog.pg_am m ON m.oid = c.relam
    WHERE i.indisvalid AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
    ORDER BY 1 LIMIT %s
"""
_UNITS = (
    {"TB": 2**40, "GB": 2**30, "MB": 2**20, "kB": 2**10, "B": 1},
    {"d": 86_400_000, "h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1},
)


def read_configurations(nodes: Iterable[Node]) -> dict[str, ServerConfiguration]:
    """Return each server's configuration, by node name. A server that cannot be queried is skipped with a notice."""
    configurations = {}
    for node in nodes:
        try:
            with node._own_session() as connection:
                configurations[node.name] = _read_configuration(connection)
        except ClusterError as error:
            print_notice(f"{node.name}: its settings are not recorded: {error.reason}", in_hand_in=True)
    return configurations


def _read_configuration(connection: sql.Connection) -> ServerConfiguration:
    query = "SELECT current_setting('server_version'), pg_is_in_recovery()"
    ((version, is_replica),) = connection.execute(query).fetchall()
    rows = [] if is_replica else connection.execute(_INDEXES_QUERY, [MAX_INDEXES + 1]).fetchall()
    # Escape control characters in index names, because labkit refuses to open a run.json that contains them.
    indexes = {escape_control_characters(name, ""): definition for name, definition in rows}
    return ServerConfiguration(
        version=version.partition(" ")[0],
        tls=connection.pgconn.ssl_in_use,
        settings={
            name: NonDefaultSetting(value=_format_setting(value, unit), default=_format_setting(default or "", unit))
            for name, value, default, unit in connection.execute(_SETTINGS_QUERY, [_SAFE_STRING_SETTINGS])
        },
        indexes=None if is_replica or len(indexes) > MAX_INDEXES else indexes,
    )


def _format_setting(value: str, unit: str | None) -> str:
    """Format a pg_settings value as SHOW would: 16384 with unit 8kB is 128MB.

    SHOW itself cannot be used, because it does not display a setting's default (boot_val).
    """
    multiplier, base_unit = re.findall(r"(\d*)(.*)", unit or "")[0]
    sizes = next((units for units in _UNITS if base_unit in units), None)
    if sizes is None or not value.isdecimal() or not int(value):
        return value
    amount = int(value) * int(multiplier or 1) * sizes[base_unit]
    return next(f"{amount // size}{suffix}" for suffix, size in sizes.items() if amount % size == 0)
