"""Pgpool-II: reads each statement, and sends what only reads to a replica. It asks the servers for their roles."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Iterator

from labkit.loadgen.routing.balancers.declared import (
    READ,
    WRITE,
    Backend,
    DeclaredBalancer,
    Plan,
    Program,
    Upstream,
    quoted,
)

_SPARE = 3
"""The number of processes for connections that ask about its state."""
_FILE, _USERS, _RULES, _COMMANDS = "pgpool.conf", "pool_passwd", "pool_hba.conf", "pcp.conf"
_WRITER = "labkit-write"
"""One port is for everything: a client with this application name is sent only to the primary, with its reads too."""


def _programs(plan: Plan) -> Iterator[Program]:
    """With `max_lag_bytes` the primary answers reads that a replica is too far behind for."""
    app, admin = plan.nodes[0].app, plan.nodes[0].admin
    text = _TEXT.format(
        host=plan.host,
        port=plan.port,
        sockets="socket_dir" if plan.version.startswith("4.3.") else "unix_socket_directories",
        connections=2 * plan.connections + _SPARE,  # reads and writes come to one port
        statement="on" if plan.mode == "statement" else "off",
        database=app["dbname"],
        app=app["user"],
        admin=admin["user"],
        writer=_WRITER,
        delay=plan.max_lag_bytes or 0,
        users=_USERS,
    )
    files = {
        _FILE: text + "".join(_backend(number, node) for number, node in enumerate(plan.nodes)),
        _USERS: "\n".join(f"{each['user']}:TEXT{each.get('password', '')}" for each in (app, admin)),
        _RULES: f"host all all {plan.host}/32 scram-sha-256",
        _COMMANDS: "",
    }
    yield Program(["-n", "-D", "-f", _FILE, "-a", _RULES, "-F", _COMMANDS], files)


def _look(plan: Plan) -> Iterator[Backend]:
    """It has checked the nodes when it has found the primary."""
    nodes, pools = plan.ask("SHOW POOL_NODES", "SHOW POOL_POOLS", application_name=_WRITER)
    held = Counter(row["backend_id"] for row in pools if int(row["pool_backendpid"]))
    checked = any(row["role"] == "primary" and row["status"] == "up" for row in nodes)
    for node, row in zip(plan.nodes, nodes, strict=True):
        endpoint = WRITE if row["role"] == "primary" else READ
        yield Backend(endpoint, node.name, held[row["node_id"]], row["status"] == "up", checked)


BALANCER = DeclaredBalancer(
    name="pgpool",
    title="Pgpool-II",
    position=4,
    package="pgpool2",
    oldest=(4, 3),
    modes=("session", "statement"),  # for how long a client keeps its replica
    routes=("session",),
    default_routes=("session",),
    health_checks="sql",
    writer={"application_name": _WRITER},
    ended_by=signal.SIGINT,  # it gives back its shared memory then, and does not wait for its clients
    programs=_programs,
    look=_look,
)


def _backend(number: int, node: Upstream) -> str:
    settings = {
        "hostname": quoted(node.private_host),
        "port": str(node.port),
        "weight": "1",
        "flag": "'ALLOW_TO_FAILOVER'",
        "application_name": f"'{node.application_name}'",
    }
    return "".join(f"backend_{name}{number} = {value}\n" for name, value in settings.items())


# A single error detaches no server (failover_on_backend_error), as a session that an administrator ends is one too. Its
# health checks do, and it takes one back as soon as that streams from the primary again. It promotes none.
_TEXT = """\
backend_clustering_mode = 'streaming_replication'
listen_addresses = '{host}'
port = {port}
{sockets} = '.'
pcp_listen_addresses = ''
pcp_socket_dir = '.'
pid_file_name = 'pgpool.pid'
logdir = '.'
enable_pool_hba = on
pool_passwd = '{users}'
num_init_children = {connections}
max_pool = 1
child_life_time = 0
connect_timeout = 1000

load_balance_mode = on
statement_level_load_balance = {statement}
database_redirect_preference_list = '{database}:standby'
app_name_redirect_preference_list = '{writer}:primary'

sr_check_period = 1
sr_check_user = '{admin}'
sr_check_database = '{database}'
delay_threshold = {delay}

health_check_period = 1
health_check_timeout = 2
health_check_user = '{app}'
health_check_database = '{database}'
health_check_max_retries = 1
health_check_retry_delay = 1
failover_on_backend_error = off
failover_on_backend_shutdown = off
detach_false_primary = on
auto_failback = on
auto_failback_interval = 1

"""
