"""Exercises on finding the primary after a failover, and on libpq connection strings with several hosts."""

import os
import secrets
import subprocess
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.remedies import make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import SCRAM
from labkit.clusters.system import binaries, local_ports
from labkit.course.exercises.live_cluster.exercise import (
    ExerciseRows,
    LiveClusterExercise,
    count_rows,
    freeze_temporarily,
    kill_primary_and_promote,
    parse_node_and_rows,
)
from labkit.course.exercises.rubric import CriterionResult, TeachingNotes
from labkit.errors import BadInput, ClusterError

_HANGING_SERVER_HINT = (
    "A hung server still accepts TCP connections, so libpq waits for a response. Which keyword limits that wait?"
)
CONNECT_LIMIT_S = 4.0
"""The time limit for a new connection. Up to version 16, libpq's connect_timeout is at least 2 s per server."""
CONNECTION_ATTEMPTS = 20
"""The number of connections that are opened to test load balancing.

With random balancing over two replicas, the chance that they all reach the same replica is 2 in a million.
"""


def _fail_over(cluster: Cluster) -> None:
    """Kill the primary, promote a random replica, and point the other replica at the new primary."""
    primary, rows = cluster.primary(), ExerciseRows(100 + secrets.randbelow(900))
    with primary.session() as connection:
        rows.recreate_empty_table(connection)
        rows.insert_rows(connection, 0, len(rows.words))
    promoted = kill_primary_and_promote(cluster)
    (other,) = cluster._without(promoted.name).replicas()
    other.repoint(promoted)


def _check_primary_answer(cluster: Cluster, answer: Sequence[str]) -> list[CriterionResult]:
    node_name, rows = parse_node_and_rows(cluster, answer)
    primary = cluster.primary()
    return [
        CriterionResult(
            f"{node_name} is the primary",
            node_name == primary.name,
            "Check on each server whether it is in recovery.",
            f"{node_name} is not the primary",
        ),
        CriterionResult(
            f"the primary has {rows} rows in the table `exercise`",
            rows == count_rows(primary),
            "Count the rows on the server that accepts writes.",
            f"the table `exercise` of the primary does not have {rows} rows",
        ),
    ]


def _check_reader_conninfo(cluster: Cluster, answer: Sequence[str]) -> list[CriterionResult]:
    """Check that the connection string balances over the replicas, and still works while either one is frozen."""
    (conninfo,) = answer
    replicas = cluster.replicas()
    ports = {node.port for node in replicas}
    _reached_port(cluster, conninfo)
    reached_ports = _sample_reached_ports(cluster, conninfo)
    reaches_other = []
    for node in replicas:
        with freeze_temporarily(node):
            reaches_other.append(_sample_reached_ports(cluster, conninfo) == ports - {node.port})
        if not reaches_other[-1]:
            break
    return [
        CriterionResult(
            "with all servers up, new connections lead to both replicas, and to no other server",
            reached_ports == ports,
            "libpq uses the first suitable host unless load balancing is on (version 16 or later). You can also "
            "specify which kind of server is acceptable.",
            "new connections miss a replica, or reach the primary",
        ),
        CriterionResult(
            f"while either replica hangs, a new connection reaches the other within {CONNECT_LIMIT_S:g} s",
            all(reaches_other),
            _HANGING_SERVER_HINT,
            f"while a replica hangs, some new connections get no response within {CONNECT_LIMIT_S:g} s",
        ),
    ]


def _check_writer_conninfo(cluster: Cluster, answer: Sequence[str]) -> list[CriterionResult]:
    (conninfo,) = answer
    primary, replicas = cluster.primary().port, cluster.replicas()
    reached = {_reached_port(cluster, conninfo)}
    keywords = _parse_conninfo(conninfo)
    hosts = str(keywords.pop("hostaddr", None) or keywords.get("host") or "").split(",")
    ports = str(keywords.get("port") or "").split(",")
    servers = list(zip(hosts, ports * len(hosts) if len(ports) == 1 else ports, strict=True))

    def replace_conninfo_hosts(servers: Iterable[tuple[str, str]]) -> str:
        """Return the student's connection string with its hosts and ports replaced by `servers`."""
        hosts, ports = map(",".join, zip(*servers, strict=True))
        return make_conninfo("", **keywords | {"host": hosts, "port": ports})

    reached.add(_reached_port(cluster, replace_conninfo_hosts(reversed(servers))))
    refused = [not _can_connect(cluster, replace_conninfo_hosts([(node.host, str(node.port))])) for node in replicas]
    primary_last = replace_conninfo_hosts(sorted(servers, key=lambda server: server[1] == str(primary)))
    connected = []
    for node in replicas:
        with freeze_temporarily(node):
            connected.append(_can_connect(cluster, primary_last))
    return [
        CriterionResult(
            "the string leads to the primary, in whichever order it names the servers",
            reached == {primary} and all(refused),
            "Replicas accept connections too, and libpq takes the first server that does, unless you say which kind "
            "you need.",
            "the string can lead writers to a replica",
        ),
        CriterionResult(
            "the string names every server that may become the primary",
            set(ports) >= {str(node.port) for node in cluster.nodes},
            "Each of the three may be promoted at some time, including the one that is down now.",
            "the string leaves out a server that may become the primary",
        ),
        CriterionResult(
            f"while another server hangs, the string leads to the primary within {CONNECT_LIMIT_S:g} s",
            all(connected),
            _HANGING_SERVER_HINT,
            f"while another server hangs, the string does not reach the primary within {CONNECT_LIMIT_S:g} s",
        ),
    ]


def _parse_conninfo(conninfo: str) -> dict[str, str | int | None]:
    try:
        return dict(conninfo_to_dict(conninfo))
    except ProgrammingError as error:
        raise BadInput(f"{conninfo!r} is not a connection string: {error}".rstrip()) from error


def _reached_port(cluster: Cluster, conninfo: str) -> int:
    """Connect with `conninfo`, and return the port of the server that was reached.

    Raises BadInput with libpq's message if the connection fails. Raises ClusterError if another program listens on the
    port of a stopped server. In that case even a correct connection string would fail, because libpq would not go on to
    the next host.
    """
    for node in cluster.nodes:
        if not node.control.running():
            try:
                local_ports.check_port_free(node.name, node.port)
            except ClusterError as error:
                error.remedies = (make_text_remedy("end that process"), make_text_remedy("begin the exercise again"))
                raise
    process = _query_port(cluster, conninfo)
    if process is None or process.returncode:
        reason = " ".join(process.stderr.split()) if process else f"no response within {CONNECT_LIMIT_S:g} s"
        raise BadInput(f"this connection string leads to no server: {reason}")
    return int(process.stdout)


def _sample_reached_ports(cluster: Cluster, conninfo: str) -> set[int]:
    """Connect `CONNECTION_ATTEMPTS` times, and return the ports of the servers reached. A failed attempt adds 0."""
    with ThreadPoolExecutor(CONNECTION_ATTEMPTS) as pool:
        processes = list(pool.map(lambda _: _query_port(cluster, conninfo), range(CONNECTION_ATTEMPTS)))
    return {0 if process is None or process.returncode else int(process.stdout) for process in processes}


def _can_connect(cluster: Cluster, conninfo: str) -> bool:
    process = _query_port(cluster, conninfo)
    return process is not None and process.returncode == 0


def _query_port(cluster: Cluster, conninfo: str) -> subprocess.CompletedProcess[str] | None:
    """Query the server's port with psql, which uses libpq as most clients do. Return None on timeout.

    psql must be version 16 or later for `load_balance_hosts`; the servers may be older.
    """
    _parse_conninfo(conninfo)
    credentials = conninfo_to_dict(cluster.nodes[0].conninfo("app"))
    variables = {
        "PGUSER": credentials["user"],
        "PGPASSWORD": credentials["password"],
        "PGDATABASE": credentials["dbname"],
        # Require SCRAM: another program on a dead server's port could ask for a cleartext password.
        "PGREQUIREAUTH": SCRAM,
    }
    try:
        return subprocess.run(
            [binaries.find_psql_at_least(16), "--dbname", conninfo, "-XAtwc", "SELECT inet_server_port()"],
            stdin=subprocess.DEVNULL,
            env=os.environ | {name: str(value) for name, value in variables.items()},
            capture_output=True,
            text=True,
            timeout=CONNECT_LIMIT_S,
        )
    except subprocess.TimeoutExpired:
        return None


FIND_PRIMARY = LiveClusterExercise(
    name="find-the-primary",
    lesson="00_start_here.ipynb",
    task="In the night the primary was lost, and somebody promoted a replica. Which server accepts writes now, and how "
    "many rows does its table `exercise` have?",
    prepare=_fail_over,
    check=_check_primary_answer,
    answer=("NODE", "ROWS"),
    first_sql="SELECT count(*) FROM exercise;",
    guide=TeachingNotes(
        difficulty="easy",
        minutes=2,
        hint="Run `SELECT pg_is_in_recovery();` on each server. A replica is always in recovery.",
        explanation="A replica is a server that is still in recovery: it replays the WAL of another one and refuses "
        "writes. A promotion ends recovery, so `pg_is_in_recovery()` turns false and the server accepts writes. Roles "
        "change with every failover and names do not, so ask the servers who is primary.",
        solution="-- On each running server; the primary returns f:\n"
        "SELECT pg_is_in_recovery();\n"
        "-- On the primary:\n"
        "SELECT count(*) FROM exercise;",
    ),
)
SURVIVE_A_PAUSE = LiveClusterExercise(
    name="survive-a-pause",
    lesson="09_who_chooses_the_replica.ipynb",
    task="Readers find the replicas with one libpq connection string. Write it: both replicas get work, the primary "
    f"gets none, and while either replica hangs a new connection succeeds within {CONNECT_LIMIT_S:g} s. User, password "
    "and database are added for you. This needs libpq 16 or later.",
    prepare=lambda cluster: cluster.wait_for_catchup(20),
    check=_check_reader_conninfo,
    caution="connect_timeout applies only to new connections: an open connection hangs if its server hangs.",
    answer=("CONNECTION_STRING",),
    first_sql="SELECT inet_server_port(), pg_is_in_recovery();",
    guide=TeachingNotes(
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
FOLLOW_THE_PRIMARY = LiveClusterExercise(
    name="follow-the-primary",
    lesson="14_who_should_promote.ipynb",
    task="Writers must find the new primary. One server was lost and another one was promoted. Write a libpq "
    "connection string that leads writers to the primary now, and after the next failovers too, even if another "
    "server hangs. User, password and database are added for you.",
    prepare=_fail_over,
    check=_check_writer_conninfo,
    caution="An open connection still hangs if its server hangs, and an unfenced old primary is read-write too.",
    answer=("CONNECTION_STRING",),
    first_sql="SELECT inet_server_port(), pg_is_in_recovery();",
    guide=TeachingNotes(
        difficulty="medium",
        minutes=6,
        hint="Begin with `host=127.0.0.1,127.0.0.1,127.0.0.1 port=…,…,…`. `target_session_attrs` says which "
        "kind of server to accept; another keyword limits the wait for each.",
        explanation="With `target_session_attrs=read-write`, libpq tries one host after another and keeps the first "
        "session that may write. The string names all three servers, because any of them may be the primary after the "
        "next failover. A dead server refuses at once, but one that hangs never responds, and only `connect_timeout` "
        "makes libpq try the next host.",
        solution="host=127.0.0.1,127.0.0.1,127.0.0.1 port=PORT_OF_PG1,PORT_OF_PG2,PORT_OF_PG3 "
        "target_session_attrs=read-write connect_timeout=2",
    ),
)
