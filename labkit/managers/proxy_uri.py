"""Checks of the parameter `through`: the URI of a proxy or other single address in front of attached servers."""

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit.clusters.node import Node
from labkit.clusters.providers.attach.connection_strings import ATTACH_VARIABLE, find_syntax_problem
from labkit.errors import BadInput
from labkit.loadgen.generator.proxied_writers import START_TIME_SQL

_IDENTIFY_SERVER_SQL = f"""
SELECT {START_TIME_SQL}, current_database(), current_setting('synchronous_commit'),
       to_regclass(%s)::oid, has_table_privilege(to_regclass(%s), 'INSERT')"""


def find_uri_problems(through: str) -> list[str]:
    """Return the reasons why `through` is not a valid single-host URI, without quoting the URI's password."""
    if problem := find_syntax_problem(through):
        return [problem]
    keywords = conninfo_to_dict(through)
    if "," in str(keywords.get("host", "")):
        return ["the URI names several hosts; name one, or omit `through` to let the writers try all servers"]
    return ["its port is not a number"] if not str(keywords.get("port") or 5432).isdecimal() else []


def build_writer_conninfo(through: str) -> str:
    """Return the writers' connection string, with an application_name by which leftover sessions can be found."""
    return make_conninfo(through, application_name="labkit")


def check_reaches_primary(through: str, primary: Node, table: str) -> None:
    """Check that the proxy URI `through` reaches `primary`, and that its user may write to `table`.

    The database and synchronous_commit must be the same as on a direct connection. Raises BadInput if a check fails, or
    ClusterError if the direct connection to `primary` fails.
    """
    with primary.session() as connection:
        ((start_time, database, level, oid, _),) = connection.execute(_IDENTIFY_SERVER_SQL, [table, table])
    try:
        with psycopg.connect(build_writer_conninfo(through), autocommit=True, connect_timeout=10) as connection:
            (reached,) = connection.execute(_IDENTIFY_SERVER_SQL, [table, table], prepare=False)
    except psycopg.Error as error:
        raise BadInput(f"through: {' '.join(str(error).split())}") from None
    proxy_start_time, proxy_database, proxy_level, proxy_oid, may_insert = reached
    if proxy_start_time != start_time:
        raise BadInput(
            f"through: the URI leads to another server than {primary.name}, the primary of {ATTACH_VARIABLE}"
        )
    if proxy_database != database:
        raise BadInput(
            f"through: the URI connects to the database {proxy_database}, but {ATTACH_VARIABLE} to {database}"
        )
    # The run reports the primary's synchronous_commit, so connections through the proxy must use the same value.
    if proxy_level != level:
        raise BadInput(
            f"through: commits run with synchronous_commit = {proxy_level}, and {ATTACH_VARIABLE} with {level}"
        )
    if proxy_oid != oid or not may_insert:
        raise BadInput(
            f"through: its user cannot write to {table}; use the user and the search_path of {ATTACH_VARIABLE}"
        )
