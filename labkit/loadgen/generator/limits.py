"""What a server allows the role of a load. Where it is stricter than labkit would be, it wins."""

from __future__ import annotations

from collections.abc import Iterable

from labkit.clusters import sql
from labkit.clusters.node import Node

_MS = "SELECT setting::int FROM pg_settings WHERE name = %s"
# The limits of roles and databases do not bind a superuser. Version 16 added reserved_connections.
_FREE = """
WITH others AS (SELECT * FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid())
SELECT current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
       - coalesce(current_setting('reserved_connections', true)::int, 0) - (SELECT count(*) FROM others),
       'max_connections'
UNION ALL
SELECT rolconnlimit - (SELECT count(*) FROM others WHERE usename = rolname), 'the CONNECTION LIMIT of role ' || rolname
FROM pg_roles WHERE rolname = session_user AND rolconnlimit >= 0 AND NOT rolsuper
UNION ALL
SELECT datconnlimit - (SELECT count(*) FROM others WHERE datid = pg_database.oid),
       'the CONNECTION LIMIT of database ' || datname
FROM pg_database, pg_roles
WHERE datname = current_database() AND datconnlimit >= 0 AND rolname = session_user AND NOT rolsuper
ORDER BY 1 LIMIT 1"""


def free_connections(node: Node) -> tuple[int, str]:
    """How many more the role may open there, and the limit that says so. Raises ClusterError."""
    with node.session(user="app") as connection:
        ((free, limit),) = connection.execute(_FREE)
    return max(0, int(free)), str(limit)


def statement_timeout_ms(nodes: Iterable[Node], timeout_s: float) -> int:
    """The shortest of `timeout_s` and what the role has on any of the nodes. Raises ClusterError."""
    found = [int(1000 * timeout_s)]
    for node in nodes:
        with node.session(user="app") as connection:
            found.append(_ms(connection, "statement_timeout"))
    return min(filter(None, found))


def stricter(nodes: Iterable[Node], timeout_s: float) -> list[str]:
    """The timeouts of the role that a load may run into, one sentence each. Raises ClusterError."""
    found: dict[tuple[str, str], list[str]] = {}
    for node in nodes:
        with node.session(user="app") as connection:
            statement_s, idle_s = (_ms(connection, f"{name}_timeout") / 1000 for name in ("statement", "idle_session"))
        if 0 < statement_s < timeout_s:
            does = f"it is shorter than timeout_s, {timeout_s:g} s, so a statement that takes longer fails"
            found.setdefault((f"statement_timeout is {statement_s:g} s", does), []).append(node.name)
        if idle_s:
            does = "a connection that is idle for longer is opened again, and a request may wait for that"
            found.setdefault((f"idle_session_timeout is {idle_s:g} s", does), []).append(node.name)
    return [f"{limit} on {', '.join(names)}: {does}" for (limit, does), names in found.items()]


def _ms(connection: sql.Connection, name: str) -> int:
    """A timeout of this session; 0: there is none."""
    ((setting,),) = connection.execute(_MS, [name])
    return int(setting)
