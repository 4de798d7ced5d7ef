"""PgBouncer, a connection pooler. It detects neither roles nor lag.

PgBouncer can balance over a list of hosts, but only if they share a port (pgbouncer(5), `host` and `port`), whereas
labkit's servers share an address and differ in port. So labkit runs one PgBouncer per replica, as is common in
production. All listen on the same port, and the kernel assigns each new connection to one of them (`so_reuseport`).
"""

import signal
import sys
from collections.abc import Iterator

from labkit._internal.remedies import make_text_remedy
from labkit.errors import ProviderUnavailable
from labkit.loadgen.routing.balancers.spec import (
    READ,
    BackendStatus,
    BalancerConfig,
    BalancerSpec,
    ProcessSpec,
    UpstreamNode,
    quote_config_value,
)

_PREPARED_STATEMENTS_SINCE = (1, 21)
_UNPREPARED_MODE = "transaction-unprepared"
"""The mode for clients that use no prepared statements."""
_MAX_PREPARED_STATEMENTS = 200


def _check_platform_and_version(version: str, mode: str) -> None:
    if sys.platform != "linux":
        raise ProviderUnavailable("balancing with PgBouncer needs Linux, whose SO_REUSEPORT spreads connections")
    if mode == "transaction" and tuple(map(int, version.split(".")[:2])) < _PREPARED_STATEMENTS_SINCE:
        raise ProviderUnavailable(
            f"PgBouncer {version} has no prepared statements in transaction pooling; "
            f"{'.'.join(map(str, _PREPARED_STATEMENTS_SINCE))} or later is needed",
            remedy=[
                make_text_remedy("install a newer version, for example from apt.postgresql.org"),
                make_text_remedy(f"use mode {_UNPREPARED_MODE}, and clients without prepared statements"),
            ],
        )


def _build_processes(config: BalancerConfig) -> Iterator[ProcessSpec]:
    """Yield one PgBouncer per current replica. The set does not change when roles change later."""
    for node in config.replicas:
        # Give each process its own files. A shared auth_file could appear empty while it is being rewritten.
        file, users = f"{node.name}.ini", f"{node.name}.users"
        text = _CONFIG_TEMPLATE.format(
            database=node.app["dbname"],
            server=quote_config_value(node.private_host),
            server_port=node.port,
            host=config.host,
            port=config.read_port,
            console=_get_admin_console_socket(node, config),
            users=users,
            admin=node.admin["user"],
            mode=config.mode.partition("-")[0],
            connections=config.connections,
            clients=config.connections * 10,
            tls=node.app.get("sslmode", "prefer"),
            prepared=f"max_prepared_statements = {_MAX_PREPARED_STATEMENTS}" if config.mode == "transaction" else "",
        )
        passwords = "\n".join(f'"{login["user"]}" "{login.get("password", "")}"' for login in (node.app, node.admin))
        yield ProcessSpec([file], {file: text, users: passwords}, part=node.name)


def _list_backends(config: BalancerConfig) -> Iterator[BackendStatus]:
    for node in config.replicas:
        (servers,) = config.run_admin_statements(
            "SHOW SERVERS", host=_get_admin_console_socket(node, config), dbname="pgbouncer"
        )
        yield BackendStatus(READ, node.name, len(servers))


def _get_admin_console_socket(node: UpstreamNode, config: BalancerConfig) -> str:
    """Return the abstract Unix socket (see unix(7)) that reaches the admin console of this node's PgBouncer."""
    return f"@labkit-{config.read_port}-{node.name}"


BALANCER = BalancerSpec(
    name="pgbouncer",
    title="PgBouncer",
    position=3,
    package="pgbouncer",
    min_version=(1, 16),  # PgBouncer 1.16 added abstract Unix sockets.
    modes=("session", "transaction", _UNPREPARED_MODE),  # The mode decides how long a client keeps a server connection.
    routes=("session",),
    default_routes=("session",),
    health_checks="none",
    # Use SIGKILL: PgBouncer has nothing to clean up, and since 1.23 it waits for clients after other signals.
    # The fallback is for Windows, which has no SIGKILL but must be able to import this module.
    stop_signal=getattr(signal, "SIGKILL", signal.SIGTERM),
    build_processes=_build_processes,
    list_backends=_list_backends,
    check=_check_platform_and_version,
)

# auth_file holds plaintext passwords, because PgBouncer could not log in to its server with a SCRAM verifier. Only
# PgBouncer's user can read the file. A server that is down is retried after 1 s (default: 15 s). While it is down, new
# clients get an error at once, and waiting clients get one after 5 s (default: 120 s).
_CONFIG_TEMPLATE = """\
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
