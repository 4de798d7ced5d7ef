"""Reads the connection limits and timeouts that servers impose on the load's role. A load must stay within them."""

from collections.abc import Iterable

from labkit.clusters import sql
from labkit.clusters.node import Node

_SETTING_SQL = "SELECT setting::int FROM pg_settings WHERE name = %s"
# Role and database limits do not apply to superusers. PostgreSQL 16 added reserved_connections.
_FREE_CONNECTIONS_SQL = """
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


def count_free_connections(node: Node) -> tuple[int, str]:
    """Return how many more connections the role may open, and the name of the tightest limit. Raises ClusterError."""
    with node.session(user="app") as connection:
        ((free, limit),) = connection.execute(_FREE_CONNECTIONS_SQL)
    return max(0, int(free)), str(limit)


def choose_statement_timeout_ms(nodes: Iterable[Node], timeout_s: float) -> int:
    """Return the minimum of `timeout_s` and the role's statement_timeout on the nodes, in ms. Raises ClusterError."""
    timeouts_ms = [int(1000 * timeout_s)]
    for node in nodes:
        with node.session(user="app") as connection:
            timeouts_ms.append(_read_timeout_ms(connection, "statement_timeout"))
    return min(filter(None, timeouts_ms))


def list_timeout_warnings(nodes: Iterable[Node], timeout_s: float) -> list[str]:
    """Return a warning for each statement_timeout or idle_session_timeout that a load may hit. Raises ClusterError."""
    nodes_by_warning: dict[tuple[str, str], list[str]] = {}
    for node in nodes:
        with node.session(user="app") as connection:
            statement_s, idle_s = (
                _read_timeout_ms(connection, f"{name}_timeout") / 1000 for name in ("statement", "idle_session")
            )
        if 0 < statement_s < timeout_s:
            effect = f"this limit is shorter than timeout_s, {timeout_s:g} s, so a statement that takes longer fails"
            nodes_by_warning.setdefault((f"statement_timeout is {statement_s:g} s", effect), []).append(node.name)
        if idle_s:
            effect = "a connection that is idle for longer must reconnect, which may delay a request"
            nodes_by_warning.setdefault((f"idle_session_timeout is {idle_s:g} s", effect), []).append(node.name)
    return [f"{limit} on {', '.join(names)}: {effect}" for (limit, effect), names in nodes_by_warning.items()]


def _read_timeout_ms(connection: sql.Connection, name: str) -> int:
    """Return a timeout setting of this session in ms; 0 means that it is disabled."""
    ((setting,),) = connection.execute(_SETTING_SQL, [name])
    return int(setting)
