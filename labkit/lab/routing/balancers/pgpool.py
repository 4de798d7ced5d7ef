"""Pgpool-II: reads each statement, and sends what only reads to a replica. It asks the servers for their roles."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import dict_row

from labkit import names
from labkit.errors import ClusterError
from labkit.lab.cluster.node import SCRAM, Node, User
from labkit.lab.managers import requirements
from labkit.lab.routing.balancers import workplace
from labkit.lab.routing.balancers.running_balancer import Balancer, BalancerSpec, Running, chosen
from labkit.lab.routing.balancers.workplace import Workplace
from labkit.lab.system.local_ports import HOST

_LEAST = (4, 3)
_SPARE = 3
"""The number of processes for connections that ask about its state."""
_FILE, _USERS, _RULES, _COMMANDS = "pgpool.conf", "pool_passwd", "pool_hba.conf", "pcp.conf"
_WRITER = "labkit-write"


class Pgpool(Balancer):
    """A client keeps one replica for its session, or gets one for each statement."""

    name: names.Balancer = "pgpool"
    title = "Pgpool-II"
    modes = ("session", "statement")

    def check(self, mode: str = "") -> str:
        """See `Balancer.check`."""
        chosen(self, mode)
        return requirements.version(workplace.program(self.name), self.title, _LEAST, "pgpool2")

    def run(self, asked: BalancerSpec, place: Workplace, opened: ExitStack) -> Running:
        """With `max_lag_bytes` the primary answers reads that a replica is too far behind for."""
        program = workplace.program(self.name)
        assert program is not None
        (port,) = workplace.ports(1, asked.base_port, self.title)
        first = asked.cluster.nodes[0]
        app, admin = conninfo_to_dict(first.conninfo("app")), conninfo_to_dict(first.conninfo("admin"))
        text = _TEXT.format(
            host=HOST,
            port=port,
            sockets="socket_dir" if asked.version.startswith("4.3.") else "unix_socket_directories",
            connections=2 * asked.connections + _SPARE,  # reads and writes come to one port
            statement="on" if asked.mode == "statement" else "off",
            database=app["dbname"],
            app=app["user"],
            admin=admin["user"],
            writer=_WRITER,
            delay=asked.max_lag_bytes or 0,
            users=_USERS,
        )
        opened.enter_context(workplace.attended(place, {}))
        texts = {
            _FILE: text + "".join(_backend(number, node) for number, node in enumerate(asked.cluster.nodes)),
            _USERS: "\n".join(f"{each['user']}:TEXT{each.get('password', '')}" for each in (app, admin)),
            _RULES: f"host all all {HOST}/32 scram-sha-256",
            _COMMANDS: "",
        }
        command = [program, "-n", "-D", "-f", _FILE, "-a", _RULES, "-F", _COMMANDS]
        place.start(command, texts)
        running = RunningPgpool(place, asked.version, opened.pop_all().close, port)
        return running.wait(running.knows_roles, f"{self.title} to find the primary")


class RunningPgpool(Running):
    """One port for everything: the client's application name decides whether it is sent only to the primary."""

    def __init__(self, place: Workplace, version: str, end: Callable[[], None], port: int) -> None:
        super().__init__(place, version, end)
        self._port = port

    def read(self, user: User = "app") -> str:
        return self._endpoint(self._port, user)

    def write(self, user: User = "app") -> str:
        """As `Running.write`. Reads go to the primary too, as long as `application_name` is left as it is."""
        return self._endpoint(self._port, user, application_name=_WRITER)

    def connections(self) -> Mapping[str, int]:
        found = Counter({node.name: 0 for node in self._place.cluster.nodes})
        for row in self._show("POOL_POOLS"):
            if int(row["pool_backendpid"]):
                found[self._place.cluster.nodes[int(row["backend_id"])].name] += 1
        return found

    def knows_roles(self) -> bool:
        """Whether it has found the primary."""
        return any(row["role"] == "primary" and row["status"] == "up" for row in self._show("POOL_NODES"))

    def _show(self, what: str) -> Sequence[Mapping[str, str]]:
        try:
            with psycopg.connect(
                self.write("admin"), autocommit=True, cursor_factory=psycopg.ClientCursor, require_auth=SCRAM
            ) as asked:
                return asked.cursor(row_factory=dict_row).execute(f"SHOW {what}".encode()).fetchall()
        except psycopg.Error as error:
            raise ClusterError(f"Pgpool-II does not answer: {error}") from error


def _backend(number: int, node: Node) -> str:
    settings = {
        "hostname": workplace.quoted(workplace.host(node)),
        "port": str(node.port),
        "weight": "1",
        "flag": "'ALLOW_TO_FAILOVER'",
        "application_name": f"'{node.application_name or ''}'",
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
