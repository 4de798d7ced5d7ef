"""HAProxy as a TCP proxy. It detects each node's role by HTTP health checks, and so follows a failover."""

import csv
from collections.abc import Iterator

from labkit.loadgen.routing.balancers.spec import (
    ADMIN_SOCKET,
    BackendStatus,
    BalancerConfig,
    BalancerSpec,
    FrontendEndpoint,
    ProcessSpec,
)

_CONFIG_FILE = "haproxy.cfg"


def _build_processes(config: BalancerConfig) -> Iterator[ProcessSpec]:
    head = _CONFIG_TEMPLATE.format(
        admin=ADMIN_SOCKET, max_total=2 * config.connections + 10, connections=config.connections
    )
    sections = "".join(_render_listen_section(endpoint, config) for endpoint in config.endpoints)
    yield ProcessSpec(["-db", "-f", _CONFIG_FILE], {_CONFIG_FILE: head + sections})


def _list_backends(config: BalancerConfig) -> Iterator[BackendStatus]:
    """Read the backends with "show stat" on the admin socket (see HAProxy's management.txt)."""
    with config.connect_admin_socket() as connection:
        connection.sendall(b"show stat -1 4 -1\n")  # Request only the server rows, for all proxies.
        with connection.makefile(encoding="utf-8") as response:
            rows = list(csv.DictReader(line for line in response if line.strip()))
    for row in rows:
        checked = row["check_status"].strip("* ") not in ("", "INI")
        yield BackendStatus(row["# pxname"], row["svname"], int(row["scur"]), row["status"].startswith("UP"), checked)


BALANCER = BalancerSpec(
    name="haproxy",
    title="HAProxy",
    position=1,
    package="haproxy",
    min_version=(2, 2),  # HAProxy 2.2 added `http-check send`.
    version_option="-v",
    modes=("roundrobin", "leastconn"),
    routes=("roundrobin", "leastconn"),
    default_routes=("roundrobin", "leastconn"),
    health_checks="http",
    build_processes=_build_processes,
    list_backends=_list_backends,
)


def _render_listen_section(endpoint: FrontendEndpoint, config: BalancerConfig) -> str:
    servers = [
        f"    server {node.name} {node.host}:{node.port} check port {config.health[node.name]}" for node in config.nodes
    ]
    return "\n".join(
        [
            f"\nlisten {endpoint.name}",
            f"    bind {config.host}:{endpoint.port}",
            f"    balance {config.mode}",
            "    option httpchk",
            f"    http-check send meth GET uri {endpoint.health_check_path}",
            "    http-check expect status 200",
            *servers,
            "",
        ]
    )


# A failed connection attempt is retried immediately on another server. An established connection stays open until
# either end closes it or its server fails the endpoint's health check, so that clients leave an old primary. The idle
# timeouts are long because pooled connections are often idle; TCP keepalives detect dead peers.
_CONFIG_TEMPLATE = """\
global
    maxconn {max_total}
    log stderr format iso daemon notice
    stats socket unix@{admin} mode 600 level user

defaults
    mode tcp
    log global
    maxconn {connections}
    retries 2
    option redispatch 1
    option clitcpka
    option srvtcpka
    timeout connect 1s
    timeout client 24h
    timeout server 24h
    timeout check 1s
    default-server inter 300ms fall 2 rise 2 on-marked-down shutdown-sessions
"""
