"""PgBouncer: keeps connections to servers open and lends them to clients. It knows neither roles nor lag.

Its own way to spread connections, a list of hosts, has one port for all of them (pgbouncer(5), `host` and `port`), and
labkit's servers have one address and a port each. So there is one PgBouncer for each replica, as people run one beside
each server, and all listen on one port: the kernel gives every new connection to one of them (`so_reuseport`).
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack

from psycopg import pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit import names
from labkit.errors import ClusterError, ProviderUnavailable
from labkit.lab.cluster.node import SCRAM, Node, User
from labkit.lab.managers import requirements
from labkit.lab.routing.balancers import workplace
from labkit.lab.routing.balancers.running_balancer import Balancer, BalancerSpec, Running, chosen
from labkit.lab.routing.balancers.workplace import Workplace
from labkit.lab.system.local_ports import HOST
from labkit.remedies import advice
from labkit.units import count

_LEAST = (1, 16)  # abstract sockets
_PREPARES = (1, 21)
_UNPREPARED = "transaction-unprepared"


class PgBouncer(Balancer):
    """Pools per session, or per transaction: then a server connection serves another client after each."""

    name: names.Balancer = "pgbouncer"
    title = "PgBouncer"
    modes = ("session", "transaction", _UNPREPARED)

    def check(self, mode: str = "") -> str:
        """See `Balancer.check`. Mode `transaction-unprepared` is for clients that use no prepared statements."""
        mode = chosen(self, mode)
        version = requirements.version(workplace.program(self.name), self.title, _LEAST, "pgbouncer")
        if sys.platform != "linux":
            raise ProviderUnavailable("only Linux shares the connections to one port out among several PgBouncers")
        if mode == "transaction" and tuple(map(int, version.split(".")[:2])) < _PREPARES:
            raise ProviderUnavailable(
                f"PgBouncer {version} has no prepared statements in transaction pooling; "
                f"{'.'.join(map(str, _PREPARES))} and later have",
                remedy=[
                    advice("install a newer one, such as that of apt.postgresql.org"),
                    advice(f"use mode {_UNPREPARED}, and clients that prepare nothing"),
                ],
            )
        return version

    def run(self, asked: BalancerSpec, place: Workplace, opened: ExitStack) -> Running:
        """Reads go to those that are replicas now, whatever becomes of them. `max_lag_bytes` raises ClusterError."""
        if asked.max_lag_bytes is not None:
            raise ClusterError("PgBouncer does not know how far a replica is behind", remedy=advice("take HAProxy"))
        program = workplace.program(self.name)
        assert program is not None
        (port,) = workplace.ports(1, asked.base_port, self.title)
        opened.enter_context(workplace.attended(place, {}))
        for node in asked.replicas:
            # Each has files of its own: one that reads a file while it is written for the next knows no users.
            files = {
                f"{node.name}.ini": _configuration(node, port, asked.mode, asked.connections),
                _passwords(node): _users(node),
            }
            place.start([program, f"{node.name}.ini"], files, part=node.name)
        running = RunningPgBouncer(place, asked.version, opened.pop_all().close, port, asked.replicas)
        return running.wait(running.answers, f"{count(len(asked.replicas), self.title)} to answer")


class RunningPgBouncer(Running):
    """One for each replica, on one port."""

    def __init__(
        self, place: Workplace, version: str, end: Callable[[], None], port: int, replicas: Sequence[Node]
    ) -> None:
        super().__init__(place, version, end)
        self.prepares = self.mode != _UNPREPARED
        self._port, self._replicas = port, replicas

    def read(self, user: User = "app") -> str:
        return self._endpoint(self._port, user)

    def write(self, user: User = "app") -> str:
        del user
        raise ClusterError(
            "PgBouncer does not know which node is primary: after a failover it would still lead to the old one",
            remedy=advice("connect to the primary itself, or through HAProxy"),
        )

    def connections(self) -> Mapping[str, int]:
        return {node.name: self._rows(node, "SHOW SERVERS") for node in self._replicas}

    def answers(self) -> bool:
        """Whether all of them do."""
        return all(self._rows(node, "SHOW VERSION") for node in self._replicas)

    def _rows(self, node: Node, question: str) -> int:
        """How many rows its console answers with. psycopg itself takes no socket that is not a file."""
        conninfo = self._endpoint(self._port, "admin", host=_console(node, self._port), dbname="pgbouncer")
        console = pq.PGconn.connect(make_conninfo(conninfo, require_auth=SCRAM).encode())
        try:
            result = console.exec_(question.encode()) if console.status == pq.ConnStatus.OK else None
            if result is None or result.status != pq.ExecStatus.TUPLES_OK:
                said = console.error_message.decode(errors="replace").strip()
                raise ClusterError(f"PgBouncer does not answer: {said}", node=node.name)
            return result.ntuples
        finally:
            console.finish()


def _console(node: Node, port: int) -> str:
    """Where the console of one of several on a port is reached: a name that is no file (unix(7), abstract)."""
    return f"@labkit-{port}-{node.name}"


def _passwords(node: Node) -> str:
    return f"{node.name}.users"


def _users(node: Node) -> str:
    """The passwords that clients have, with which it logs in to its server too."""
    known = (conninfo_to_dict(node.conninfo(user)) for user in _CLIENTS)
    return "\n".join(f'"{each["user"]}" "{each.get("password", "")}"' for each in known)


def _configuration(node: Node, port: int, mode: str, connections: int) -> str:
    server, admin = conninfo_to_dict(node.conninfo("app")), conninfo_to_dict(node.conninfo("admin"))
    return _TEXT.format(
        database=server["dbname"],
        server=workplace.quoted(workplace.host(node)),
        server_port=node.port,
        host=HOST,
        port=port,
        console=_console(node, port),
        users=_passwords(node),
        admin=admin["user"],
        mode=mode.partition("-")[0],
        connections=connections,
        clients=connections * 10,
        tls=server.get("sslmode", "prefer"),
        prepared=f"max_prepared_statements = {_STATEMENTS}" if mode == "transaction" else "",
    )


_CLIENTS: tuple[User, ...] = ("app", "admin")
_STATEMENTS = 200
# Passwords in plain text, in a file of its user's alone: with a SCRAM verifier it could not log in to its server. One
# that is gone is tried again after 1 s, not 15; until then clients get an error at once, and those that wait already
# after 5 s, not 120.
_TEXT = """\
[databases]
{database} = host={server} port={server_port} dbname={database}

[pgbouncer]
listen_addr = {host}
listen_port = {port}
so_reuseport = 1
unix_socket_dir = {console}
auth_type = scram-sha-256
auth_file = {users}
admin_users = {admin}
pool_mode = {mode}
default_pool_size = {connections}
max_client_conn = {clients}
server_connect_timeout = 2
server_login_retry = 1
query_wait_timeout = 5
server_tls_sslmode = {tls}
ignore_startup_parameters = extra_float_digits
log_connections = 0
log_disconnections = 0
{prepared}
"""
