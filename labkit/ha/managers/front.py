"""Checks of the `through` URI: the single address, such as a proxy's, at which clients reach attached servers."""

from __future__ import annotations

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit.clusters.node import Node
from labkit.clusters.providers.attach.connection_strings import VARIABLE, misread
from labkit.errors import BadInput
from labkit.loadgen.generator.through import STARTED

_IDENTIFY_SERVER_SQL = f"""
SELECT {STARTED}, current_database(), current_setting('synchronous_commit'),
       to_regclass(%s)::oid, has_table_privilege(to_regclass(%s), 'INSERT')"""


def problems(through: str) -> list[str]:
    """Return the reasons why `through` is not a valid URI for one host. The messages never contain a password."""
    if problem := misread(through):
        return [problem]
    keywords = conninfo_to_dict(through)
    if "," in str(keywords.get("host", "")):
        return ["it names several hosts; name one, or leave it out, and the writers try all servers"]
    return ["its port is not a number"] * (not str(keywords.get("port") or 5432).isdecimal())


def conninfo(through: str) -> str:
    """Return the writers' connection string. Its application_name lets a later run find a killed run's sessions."""
    return make_conninfo(through, application_name="labkit")


def check_leads_to(through: str, primary: Node, table: str) -> None:
    """Raise BadInput unless `through` reaches `primary` and can write to `table` there. Raises ClusterError."""
    with primary.session() as connection:
        ((started, database, level, oid, _),) = connection.execute(_IDENTIFY_SERVER_SQL, [table, table])
    try:
        with psycopg.connect(conninfo(through), autocommit=True, connect_timeout=10) as connection:
            (reached,) = connection.execute(_IDENTIFY_SERVER_SQL, [table, table], prepare=False)
    except psycopg.Error as error:
        raise BadInput(f"through: {' '.join(str(error).split())}") from None
    if reached[0] != started:
        raise BadInput(f"through: it leads to another server than {primary.name}, the primary of {VARIABLE}")
    if reached[1] != database:
        raise BadInput(f"through: it leads to the database {reached[1]}, and {VARIABLE} to {database}")
    if reached[2] != level:  # the run would report a synchronous_commit that its writers do not use
        raise BadInput(f"through: it commits with synchronous_commit = {reached[2]}, and {VARIABLE} with {level}")
    if reached[3] != oid or not reached[4]:
        raise BadInput(f"through: its user cannot write to {table}; use the user and the search_path of {VARIABLE}")
