"""HAProxy: forwards TCP connections. It asks each node for its role, and so follows a failover."""

from __future__ import annotations

import csv
from collections.abc import Iterator

from labkit.loadgen.routing.balancers.declared import ADMIN, Backend, DeclaredBalancer, Frontend, Plan, Program

_FILE = "haproxy.cfg"


def _programs(plan: Plan) -> Iterator[Program]:
    head = _TEXT.format(admin=ADMIN, most=2 * plan.connections + 10, connections=plan.connections)
    yield Program(["-db", "-f", _FILE], {_FILE: head + "".join(_endpoint(each, plan) for each in plan.endpoints)})


def _look(plan: Plan) -> Iterator[Backend]:
    """From management.txt, "show stat"."""
    with plan.admin() as connection:
        connection.sendall(b"show stat -1 4 -1\n")  # of all proxies, the servers
        with connection.makefile(encoding="utf-8") as answer:
            rows = list(csv.DictReader(line for line in answer if line.strip()))
    for row in rows:
        checked = row["check_status"].strip("* ") not in ("", "INI")
        yield Backend(row["# pxname"], row["svname"], int(row["scur"]), row["status"].startswith("UP"), checked)


BALANCER = DeclaredBalancer(
    name="haproxy",
    title="HAProxy",
    position=1,
    package="haproxy",
    oldest=(2, 2),  # http-check send
    version_option="-v",
    modes=("roundrobin", "leastconn"),
    routes=("roundrobin", "leastconn"),
    default_routes=("roundrobin", "leastconn"),
    health_checks="http",
    programs=_programs,
    look=_look,
)


def _endpoint(endpoint: Frontend, plan: Plan) -> str:
    servers = [
        f"    server {node.name} {node.host}:{node.port} check port {plan.health[node.name]}" for node in plan.nodes
    ]
    return "\n".join(
        [
            f"\nlisten {endpoint.name}",
            f"    bind {plan.host}:{endpoint.port}",
            f"    balance {plan.mode}",
            "    option httpchk",
            f"    http-check send meth GET uri {endpoint.asks}",
            "    http-check expect status 200",
            *servers,
            "",
        ]
    )


# A connection that fails is tried again with another server, at once. One that stands stays until either end closes it,
# or its server is no longer what the endpoint leads to: then it is closed, so that clients do not stay with an old
# primary. Idle connections of a pool are no fault: the system's keepalives find those whose other end is gone.
_TEXT = """\
global
    maxconn {most}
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
