"""PgBouncer: keeps connections to servers open and lends them to clients. It knows neither roles nor lag.

Its own way to spread connections, a list of hosts, has one port for all of them (pgbouncer(5), `host` and `port`), and
labkit's servers have one address and a port each. So there is one PgBouncer for each replica, as people run one beside
each server, and all listen on one port: the kernel gives every new connection to one of them (`so_reuseport`).
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator

from labkit._internal.remedies import advice
from labkit.errors import ProviderUnavailable
from labkit.loadgen.routing.balancers.declared import READ, Backend, DeclaredBalancer, Plan, Program, Upstream, quoted

_PREPARES = (1, 21)
_UNPREPARED = "transaction-unprepared"
"""The mode for clients that use no prepared statements."""
_STATEMENTS = 200


def _check(version: str, mode: str) -> None:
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


def _programs(plan: Plan) -> Iterator[Program]:
    """Reads go to those that are replicas now, whatever becomes of them."""
    for node in plan.replicas:
        # Each has files of its own: one that reads a file while it is written for the next knows no users.
        file, users = f"{node.name}.ini", f"{node.name}.users"
        text = _TEXT.format(
            database=node.app["dbname"],
            server=quoted(node.private_host),
            server_port=node.port,
            host=plan.host,
            port=plan.port,
            console=_console(node, plan),
            users=users,
            admin=node.admin["user"],
            mode=plan.mode.partition("-")[0],
            connections=plan.connections,
            clients=plan.connections * 10,
            tls=node.app.get("sslmode", "prefer"),
            prepared=f"max_prepared_statements = {_STATEMENTS}" if plan.mode == "transaction" else "",
        )
        passwords = "\n".join(f'"{each["user"]}" "{each.get("password", "")}"' for each in (node.app, node.admin))
        yield Program([file], {file: text, users: passwords}, part=node.name)


def _look(plan: Plan) -> Iterator[Backend]:
    for node in plan.replicas:
        (servers,) = plan.ask("SHOW SERVERS", host=_console(node, plan), dbname="pgbouncer")
        yield Backend(READ, node.name, len(servers))


def _console(node: Upstream, plan: Plan) -> str:
    """Where the console of one of several on a port is reached: a name that is no file (unix(7), abstract)."""
    return f"@labkit-{plan.port}-{node.name}"


BALANCER = DeclaredBalancer(
    name="pgbouncer",
    title="PgBouncer",
    position=3,
    package="pgbouncer",
    oldest=(1, 16),  # abstract sockets
    modes=("session", "transaction", _UNPREPARED),  # for how long a client has a server's connection
    routes=("session",),
    default_routes=("session",),
    health_checks="none",
    # From 1.23 other signals make it wait for its clients; it has nothing to give back. Windows only reads this.
    ended_by=getattr(signal, "SIGKILL", signal.SIGTERM),
    programs=_programs,
    look=_look,
    check=_check,
)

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
