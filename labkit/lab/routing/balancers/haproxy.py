"""HAProxy: forwards TCP connections. It asks each node for its role, and so follows a failover."""

from __future__ import annotations

import csv
from collections.abc import Iterator

from labkit import names
from labkit.errors import ClusterError
from labkit.lab.managers import requirements
from labkit.lab.routing.balancers import workplace
from labkit.lab.routing.balancers.forwarding import ADMIN, Backend, Endpoint, Forwarder, Plan
from labkit.lab.routing.balancers.running_balancer import chosen
from labkit.lab.system.local_ports import HOST

_LEAST = (2, 2)  # http-check send
_FILE = "haproxy.cfg"


class HAProxy(Forwarder):
    """In TCP mode, as people run it in front of PostgreSQL."""

    name: names.Balancer = "haproxy"
    title = "HAProxy"
    modes = ("roundrobin", "leastconn")

    def check(self, mode: str = "") -> str:
        """See `Balancer.check`."""
        chosen(self, mode)
        return requirements.version(workplace.program(self.name), self.title, _LEAST, "haproxy", "-v")

    def command(self) -> tuple[list[str], str]:
        program = workplace.program(self.name)
        assert program is not None
        return [program, "-db", "-f", _FILE], _FILE

    def configuration(self, plan: Plan) -> str:
        head = _TEXT.format(admin=ADMIN, most=2 * plan.connections + 10, connections=plan.connections)
        return head + "".join(_endpoint(endpoint, plan) for endpoint in plan.endpoints)

    def servers(self, plan: Plan) -> Iterator[Backend]:
        """From management.txt, "show stat"."""
        try:
            with plan.admin() as connection:
                connection.sendall(b"show stat -1 4 -1\n")  # of all proxies, the servers
                with connection.makefile(encoding="utf-8") as answer:
                    rows = list(csv.DictReader(line for line in answer if line.strip()))
        except OSError as error:
            raise ClusterError(f"HAProxy does not answer: {error}") from error
        for row in rows:
            checked = row["check_status"].strip("* ") not in ("", "INI")
            up = row["status"].startswith("UP")
            yield Backend(row["# pxname"], row["svname"], int(row["scur"]), is_up=up, checked=checked)


def _endpoint(endpoint: Endpoint, plan: Plan) -> str:
    servers = [
        f"    server {node.name} {node.host}:{node.port} check port {plan.health[node.name]}" for node in plan.nodes
    ]
    return "\n".join(
        [
            f"\nlisten {endpoint.name}",
            f"    bind {HOST}:{endpoint.port}",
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
