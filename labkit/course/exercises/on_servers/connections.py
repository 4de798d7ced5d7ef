"""Who is primary after a failover, and connection strings that lead users past a server that hangs or was lost."""

from __future__ import annotations

import os
import secrets
import subprocess
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.remedies import advice
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import SCRAM
from labkit.clusters.system import binaries, local_ports
from labkit.course.exercises.on_servers.exercise import (
    Exercise,
    ExerciseRows,
    count_rows,
    hanging,
    node_and_rows,
    promote_one,
)
from labkit.course.exercises.points import Guide, Point
from labkit.errors import BadInput, ClusterError

_HANGS = "A server that hangs still takes connections: libpq waits for its answer. For how long, and what then?"
PATIENCE_S = 4.0
"""The time in which a new connection has to be answered; up to version 16 libpq gives no server less than 2 s."""
TRIES = 20
"""With this many connections, chance misses one of two servers in two out of a million cases."""


def _promote_and_follow(cluster: Cluster) -> None:
    """Promote either replica, after which the other one follows it. The old primary is lost."""
    primary, rows = cluster.primary(), ExerciseRows(100 + secrets.randbelow(900))
    with primary.session() as connection:
        rows.create(connection)
        rows.write(connection, 0, len(rows.words))
    promoted = promote_one(cluster)
    (other,) = cluster.without(promoted.name).replicas()
    other.repoint(promoted)


def _who_is_primary(cluster: Cluster, answer: Sequence[str]) -> list[Point]:
    named, rows = node_and_rows(cluster, answer)
    primary = cluster.primary()
    return [
        Point(
            f"{named} is the primary",
            named == primary.name,
            "A server knows whether it is in recovery: ask each.",
            f"{named} is not the primary",
        ),
        Point(
            f"it has {rows} rows in the table `exercise`",
            rows == count_rows(primary),
            "Count them on the server that accepts writes.",
            f"the table `exercise` of the primary does not have {rows} rows",
        ),
    ]


def _reads_go_on(cluster: Cluster, answer: Sequence[str]) -> list[Point]:
    """Has either replica hang in turn: it is there, and does not answer."""
    (conninfo,) = answer
    replicas = cluster.replicas()
    ports = {node.port for node in replicas}
    _reached(cluster, conninfo)
    reached = _ports(cluster, conninfo)
    answered = []
    for node in replicas:
        with hanging(node):
            answered.append(_ports(cluster, conninfo) == ports - {node.port})
        if not answered[-1]:
            break
    return [
        Point(
            "with all servers up, new connections lead to both replicas, and to no other server",
            reached == ports,
            "libpq takes the first suitable host, unless it is told to choose, which it can since version 16; it can "
            "be told which kind of server will do.",
            "new connections miss a replica, or reach the primary",
        ),
        Point(
            f"while either replica hangs, a new connection is answered by the other within {PATIENCE_S:g} s",
            all(answered),
            _HANGS,
            f"while a replica hangs, some new connections get no answer within {PATIENCE_S:g} s",
        ),
    ]


def _writes_find_the_primary(cluster: Cluster, answer: Sequence[str]) -> list[Point]:
    (conninfo,) = answer
    primary, replicas = cluster.primary().port, cluster.replicas()
    reached = {_reached(cluster, conninfo)}
    keywords = _keywords(conninfo)
    hosts = str(keywords.pop("hostaddr", None) or keywords.get("host") or "").split(",")
    ports = str(keywords.get("port") or "").split(",")
    servers = list(zip(hosts, ports * len(hosts) if len(ports) == 1 else ports, strict=True))

    def naming(servers: Iterable[tuple[str, str]]) -> str:
        """The same string with these servers, in this order."""
        hosts, ports = map(",".join, zip(*servers, strict=True))
        return make_conninfo("", **keywords | {"host": hosts, "port": ports})

    reached.add(_reached(cluster, naming(reversed(servers))))
    refused = [not _answers(cluster, naming([(node.host, str(node.port))])) for node in replicas]
    primary_last = naming(sorted(servers, key=lambda server: server[1] == str(primary)))
    found = []
    for node in replicas:
        with hanging(node):
            found.append(_answers(cluster, primary_last))
    return [
        Point(
            "it leads to the primary, in whichever order it names the servers",
            reached == {primary} and all(refused),
            "Replicas answer too, and libpq takes the first server that does, unless you say which kind you need.",
            "it can lead writers to a replica",
        ),
        Point(
            "it names every server that may become the primary",
            set(ports) >= {str(node.port) for node in cluster.nodes},
            "Each of the three may be promoted at some time, also the one that is down now.",
            "it leaves out a server that may become the primary",
        ),
        Point(
            f"while another server hangs, it leads to the primary within {PATIENCE_S:g} s",
            all(found),
            _HANGS,
            f"while another server hangs, it does not reach the primary within {PATIENCE_S:g} s",
        ),
    ]


def _keywords(conninfo: str) -> dict[str, str | int | None]:
    try:
        return dict(conninfo_to_dict(conninfo))
    except ProgrammingError as error:
        raise BadInput(f"{conninfo!r} is not a connection string: {error}".rstrip()) from error


def _reached(cluster: Cluster, conninfo: str) -> int:
    """The port of the server that it leads to. Raises BadInput with libpq's words if it leads to none.

    Raises ClusterError if another program has the port of a stopped server: libpq would not go on to the next one.
    """
    for node in cluster.nodes:
        if not node.control.running():
            try:
                local_ports.check_port(node.name, node.port)
            except ClusterError as error:
                error.remedies = (advice("end that process"), advice("begin the exercise again"))
                raise
    asked = _ask(cluster, conninfo)
    if asked is None or asked.returncode:
        said = " ".join(asked.stderr.split()) if asked else f"no answer within {PATIENCE_S:g} s"
        raise BadInput(f"this connection string leads to no server: {said}")
    return int(asked.stdout)


def _ports(cluster: Cluster, conninfo: str) -> set[int]:
    """The ports of the servers that answered `TRIES` new connections; and 0 if one was refused, or not answered in
    time.
    """
    with ThreadPoolExecutor(TRIES) as pool:
        asked = list(pool.map(lambda _: _ask(cluster, conninfo), range(TRIES)))
    return {0 if each is None or each.returncode else int(each.stdout) for each in asked}


def _answers(cluster: Cluster, conninfo: str) -> bool:
    asked = _ask(cluster, conninfo)
    return asked is not None and asked.returncode == 0


def _ask(cluster: Cluster, conninfo: str) -> subprocess.CompletedProcess[str] | None:
    """Have psql, whose libpq is that of most clients, ask a server for its port; None if that took too long.

    Since version 16 libpq can choose among hosts, also where the servers are older.
    """
    _keywords(conninfo)
    known = conninfo_to_dict(cluster.nodes[0].conninfo("app"))
    added = {"PGUSER": known["user"], "PGPASSWORD": known["password"], "PGDATABASE": known["dbname"]}
    added["PGREQUIREAUTH"] = SCRAM  # whoever has the port of a dead server may ask for the password in clear text
    try:
        return subprocess.run(
            [binaries.newer_psql(16), "--dbname", conninfo, "-XAtwc", "SELECT inet_server_port()"],
            env=os.environ | {name: str(value) for name, value in added.items()},
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
    except subprocess.TimeoutExpired:
        return None


FIND_PRIMARY = Exercise(
    name="find-the-primary",
    lesson="00_start_here.ipynb",
    task="In the night the primary was lost, and somebody promoted a replica. Which server accepts writes now, and how "
    "many rows has its table `exercise`?",
    prepare=_promote_and_follow,
    check=_who_is_primary,
    answer=("NODE", "ROWS"),
    first_sql="SELECT count(*) FROM exercise;",
    guide=Guide(
        difficulty="easy",
        minutes=2,
        hint="Ask each server `SELECT pg_is_in_recovery();`. A replica is always in recovery.",
        explanation="A replica is a server that is still in recovery: it replays the WAL of another one and refuses "
        "writes. A promotion ends recovery, so `pg_is_in_recovery()` turns false and the server accepts writes. Roles "
        "change with every failover and names do not, so ask the servers who is primary.",
        solution="-- On each server that runs; the primary answers f:\n"
        "SELECT pg_is_in_recovery();\n"
        "-- On the primary:\n"
        "SELECT count(*) FROM exercise;",
    ),
)
PAUSE = Exercise(
    name="survive-a-pause",
    lesson="09_who_chooses_the_replica.ipynb",
    task="Readers find the replicas with one connection string of libpq. Write it: both replicas get work, the primary "
    f"gets none, and while either replica hangs a new connection is answered within {PATIENCE_S:g} s. User, password "
    "and database are known. This takes libpq 16 or later.",
    prepare=lambda cluster: cluster.wait_for_catchup(20),
    check=_reads_go_on,
    caution="connect_timeout helps new connections only: one that is open hangs with its server.",
    answer=("CONNECTION_STRING",),
    first_sql="SELECT inet_server_port(), pg_is_in_recovery();",
    guide=Guide(
        difficulty="medium",
        minutes=6,
        hint="Begin with `host=127.0.0.1,127.0.0.1 port=…,…`. libpq has one keyword that shuffles the hosts, "
        "`load_balance_hosts`, and one that limits the wait for each.",
        explanation="libpq tries the hosts in the order given, so the first gets all the work unless "
        "`load_balance_hosts=random` shuffles them for each connection. The kernel accepts connections for a server "
        "that hangs, so nothing fails and libpq would wait without end. `connect_timeout` counts for each host "
        "separately: after that time libpq goes on to the next one.",
        solution="host=127.0.0.1,127.0.0.1 port=PORT_OF_PG2,PORT_OF_PG3 load_balance_hosts=random connect_timeout=2",
    ),
)
FAILOVER = Exercise(
    name="follow-the-primary",
    lesson="14_who_should_promote.ipynb",
    task="Whoever promotes, writers have to notice. One server was lost and another one was promoted. Write a "
    "connection string of libpq that leads writers to the primary now, and after the next failovers too, also past a "
    "server that hangs. User, password and database are known.",
    prepare=_promote_and_follow,
    check=_writes_find_the_primary,
    caution="An open connection still hangs with its server, and an old primary that nobody fenced is read-write too.",
    answer=("CONNECTION_STRING",),
    first_sql="SELECT inet_server_port(), pg_is_in_recovery();",
    guide=Guide(
        difficulty="medium",
        minutes=6,
        hint="Begin with `host=127.0.0.1,127.0.0.1,127.0.0.1 port=…,…,…`. `target_session_attrs` says which "
        "kind of server will do; another keyword limits the wait for each.",
        explanation="With `target_session_attrs=read-write`, libpq tries one host after another and keeps the first "
        "session that may write. The string names all three servers, because any of them may be the primary after the "
        "next failover. A dead server refuses at once, but one that hangs says nothing, and only `connect_timeout` "
        "makes libpq go on past it.",
        solution="host=127.0.0.1,127.0.0.1,127.0.0.1 port=PORT_OF_PG1,PORT_OF_PG2,PORT_OF_PG3 "
        "target_session_attrs=read-write connect_timeout=2",
    ),
)
