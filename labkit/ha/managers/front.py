"""What stands in front of somebody else's servers: the one address that their application knows."""

from __future__ import annotations

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit.clusters.node import Node
from labkit.clusters.providers.attach.connection_strings import VARIABLE, misread
from labkit.errors import BadInput
from labkit.loadgen.generator.through import STARTED

_WHERE = f"""
SELECT {STARTED}, current_database(), current_setting('synchronous_commit'),
       to_regclass(%s)::oid, has_table_privilege(to_regclass(%s), 'INSERT')"""


def problems(through: str) -> list[str]:
    """Why libpq would not take this URI for one address; never with a password."""
    if problem := misread(through):
        return [problem]
    keywords = conninfo_to_dict(through)
    if "," in str(keywords.get("host", "")):
        return ["it names several hosts; name one, or leave it out, and the writers try all servers"]
    return ["its port is not a number"] * (not str(keywords.get("port") or 5432).isdecimal())


def conninfo(through: str) -> str:
    """How the writers connect. By their name the next run finds commits that a killed one has left waiting."""
    return make_conninfo(through, application_name="labkit")


def check_leads_to(through: str, primary: Node, table: str) -> None:
    """Raises BadInput unless it leads to that server, and there to that table. Raises ClusterError."""
    with primary.session() as connection:
        ((started, database, level, oid, _),) = connection.execute(_WHERE, [table, table])
    try:
        with psycopg.connect(conninfo(through), autocommit=True, connect_timeout=10) as connection:
            (found,) = connection.execute(_WHERE, [table, table], prepare=False)
    except psycopg.Error as error:
        raise BadInput(f"through: {' '.join(str(error).split())}") from None
    if found[0] != started:
        raise BadInput(f"through: it leads to another server than {primary.name}, the primary of {VARIABLE}")
    if found[1] != database:
        raise BadInput(f"through: it leads to the database {found[1]}, and {VARIABLE} to {database}")
    if found[2] != level:  # the run would name a level that its writers do not have
        raise BadInput(f"through: it commits with synchronous_commit = {found[2]}, and {VARIABLE} with {level}")
    if found[3] != oid or not found[4]:
        raise BadInput(f"through: its user cannot write to {table}; use the user and the search_path of {VARIABLE}")
