"""Pgpool-II, which parses statements and sends read-only ones to a replica. It detects the nodes' roles by SQL."""

import signal
from collections import Counter
from collections.abc import Iterator

from labkit.loadgen.routing.balancers.spec import (
    READ,
    WRITE,
    BackendStatus,
    BalancerConfig,
    BalancerSpec,
    ProcessSpec,
    UpstreamNode,
    quote_config_value,
)

_ADMIN_CONNECTIONS = 3
"""The number of extra child processes for connections that query Pgpool-II's status."""
_CONFIG_FILE, _PASSWORD_FILE, _HBA_FILE, _PCP_FILE = "pgpool.conf", "pool_passwd", "pool_hba.conf", "pcp.conf"
_WRITER_APP_NAME = "labkit-write"
"""Reads and writes share one port, so a client sets this application_name to have everything go to the primary."""


def _build_processes(config: BalancerConfig) -> Iterator[ProcessSpec]:
    """Yield the Pgpool-II process. If a replica lags by over `config.max_lag_bytes`, its reads go to the primary."""
    app, admin = config.nodes[0].app, config.nodes[0].admin
    text = _CONFIG_TEMPLATE.format(
        host=config.host,
        port=config.read_port,
        sockets="socket_dir" if config.version.startswith("4.3.") else "unix_socket_directories",
        connections=2 * config.connections + _ADMIN_CONNECTIONS,  # the read and write endpoints share this one limit
        statement="on" if config.mode == "statement" else "off",
        database=app["dbname"],
        app=app["user"],
        admin=admin["user"],
        writer=_WRITER_APP_NAME,
        delay=config.max_lag_bytes or 0,
        users=_PASSWORD_FILE,
    )
    backends = "".join(_render_backend_settings(number, node) for number, node in enumerate(config.nodes))
    files = {
        _CONFIG_FILE: text + backends,
        _PASSWORD_FILE: "\n".join(f"{login['user']}:TEXT{login.get('password', '')}" for login in (app, admin)),
        _HBA_FILE: f"host all all {config.host}/32 scram-sha-256",
        _PCP_FILE: "",
    }
    yield ProcessSpec(["-n", "-D", "-f", _CONFIG_FILE, "-a", _HBA_FILE, "-F", _PCP_FILE], files)


def _list_backends(config: BalancerConfig) -> Iterator[BackendStatus]:
    """Read the backends with SHOW POOL_NODES. Their roles are reliable once Pgpool-II has found the primary."""
    nodes, pools = config.run_admin_statements("SHOW POOL_NODES", "SHOW POOL_POOLS", application_name=_WRITER_APP_NAME)
    connections = Counter(row["backend_id"] for row in pools if int(row["pool_backendpid"]))
    checked = any(row["role"] == "primary" and row["status"] == "up" for row in nodes)
    for node, row in zip(config.nodes, nodes, strict=True):
        endpoint = WRITE if row["role"] == "primary" else READ
        yield BackendStatus(endpoint, node.name, connections[row["node_id"]], row["status"] == "up", checked)


BALANCER = BalancerSpec(
    name="pgpool",
    title="Pgpool-II",
    position=4,
    package="pgpool2",
    min_version=(4, 3),
    modes=("session", "statement"),  # The mode decides how long a client keeps its replica.
    routes=("session",),
    default_routes=("session",),
    health_checks="sql",
    writer={"application_name": _WRITER_APP_NAME},
    # SIGINT requests a fast shutdown, which releases shared memory and does not wait for clients.
    stop_signal=signal.SIGINT,
    build_processes=_build_processes,
    list_backends=_list_backends,
)


def _render_backend_settings(number: int, node: UpstreamNode) -> str:
    settings = {
        "hostname": quote_config_value(node.private_host),
        "port": str(node.port),
        "weight": "1",
        "flag": "'ALLOW_TO_FAILOVER'",
        "application_name": f"'{node.application_name}'",
    }
    return "".join(f"backend_{name}{number} = {value}\n" for name, value in settings.items())


# failover_on_backend_error is off, or Pgpool-II would detach a server whenever an administrator terminates a session.
# Only a failed health check detaches a server. It is reattached once it streams from the primary again. Pgpool-II never
# promotes a replica.
_CONFIG_TEMPLATE = """\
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
