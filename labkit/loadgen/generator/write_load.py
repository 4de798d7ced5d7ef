"""A background write load: writers append rows, and every transaction is logged in a client-side file.

Either labkit routes the writers to the primary, or they find the primary themselves as an application's clients do.
"""

from dataclasses import replace

from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import Remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.queries import table_ownership
from labkit.errors import LoadError
from labkit.loadgen.generator import target_selection
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.background_job import BackgroundJob
from labkit.loadgen.generator.block_runner import build_block_spec
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.proxied_writers import UNKNOWN_SERVER
from labkit.loadgen.generator.spec import LoadSpec, MultiHostClientSpec, Target
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload, InsertWorkload
from labkit.results import client_write_log, layout
from labkit.results.schema import LoadStats
from labkit.results.store import Run

MAX_DURATION_S = 24 * 3600.0
SHOW_WARNINGS_OPTION = "-c client_min_messages=warning"
"""Enables warnings even if the role disables them. Only a WARNING shows that a wait for a replica was cancelled."""
_STOP_MARGIN_S = 15.0


class WriteLoad(BackgroundJob[LoadStats]):
    """Writers that start immediately and run in the background. `stop` stores their transaction log in the run."""

    def __init__(self, run: Run, generators: GeneratorPool, spec: LoadSpec, serving: str | None) -> None:
        super().__init__(generators, run_load, spec, spec.timeout_s + _STOP_MARGIN_S, spec.route)
        self.run, self.spec = run, spec
        self.serving = serving
        """The node that the writers are routed to, or None if they find the primary themselves."""
        self.unfinished_transactions = 0
        """The number of transactions whose outcome was never logged, because the load generator was killed."""
        self._write_log = layout.write_log_path(run.path, spec.block)

    def route_to(self, node: Node) -> None:
        super().route_to(node)
        self.serving = node.name

    def wait_acknowledged(self, transactions: int = 1, deadline_s: float = 40.0) -> None:
        """Wait for this many more acknowledged commits. If the writers are routed to a node, count only its commits.

        Raises LoadError if the load ends first, and WaitTimeout if the wait takes too long.
        """
        earlier_records = client_write_log.count_records(self._write_log)
        where = f" on {self.serving}" if self.serving else ""
        self.wait_until(
            lambda: client_write_log.count_acknowledged(self._write_log, self.serving, earlier_records) >= transactions,
            deadline_s,
            format_quantity(transactions, "more acknowledged transaction") + where,
        )

    def _build_crash_error(self) -> LoadError:
        remedy = Remedy("audit", "reads it", run=self.run.id)
        return LoadError("the load generator died; its write log is kept", remedy=remedy)

    def _on_stopped(self) -> None:
        if self.route is not None:
            self.route.unlink()
        self.unfinished_transactions = client_write_log.move_write_log_to_table(
            self._write_log, self.run, self.spec.block
        )


def recreate_append_table(cluster: Cluster, workload: AppendRowsWorkload, deadline_s: float = 30.0) -> None:
    """Create the workload's empty table, and wait until every replica has it. Raises ClusterError, WaitTimeout."""
    with cluster.primary().session() as connection, connection.transaction():
        table_ownership.check_replaceable(connection, workload.table)
        for statement in workload.create_table_statements:
            connection.execute(statement)
        table_ownership.mark_as_created_by_labkit(connection, workload.table, "rows of a write load")
    cluster.wait_for_catchup(deadline_s)


def ensure_insert_table(primary: Node, workload: InsertWorkload) -> str:
    """Create the `insert` workload's table if missing; return the cluster's system identifier. Raises ClusterError."""
    with primary.session() as connection, connection.transaction():
        # Do not wait for replicas here, because the load may be meant to demonstrate hanging commits.
        connection.execute("SET LOCAL synchronous_commit = local")
        table_ownership.check_replaceable(connection, workload.table)
        if table_ownership.is_created_by_labkit(connection, workload.table) is None:
            for statement in workload.create_table_statements:
                connection.execute(statement)
            table_ownership.mark_as_created_by_labkit(connection, workload.table, "rows of the workload insert")
        return sql.read_system_identifier(connection)


def start_writers(
    cluster: Cluster,
    run: Run,
    generators: GeneratorPool,
    workload: AppendRowsWorkload,
    *,
    writers: int | MultiHostClientSpec = 10,
    think_s: float = 0.0,
    timeout_s: float = 30.0,
    seed: int = 0,
    block: int = 0,
    duration_s: float = MAX_DURATION_S,
) -> WriteLoad:
    """Start a closed-loop write load, in which each writer sleeps `think_s` after each response.

    If `writers` is a number, labkit routes that many writers to the primary. They connect to every running node at the
    start, so that rerouting needs no new connections. If `writers` is a `MultiHostClientSpec`, each of its connections
    is a writer that searches all nodes for the primary. The load ends on `stop` or after `duration_s`. Raises
    ClusterError.
    """
    clients = route_file = serving = None
    if isinstance(writers, MultiHostClientSpec):
        clients, writers = writers, writers.connections
        targets = tuple(
            Target(node.name, node._own_conninfo("app", options=SHOW_WARNINGS_OPTION), 0) for node in cluster.nodes
        )
        targets += (UNKNOWN_SERVER,) if clients.balancer_conninfo else ()
    else:
        serving, route_file = cluster.primary().name, layout.writer_target_file_path(run.path, block)
        nodes = [node for node in cluster.nodes if node.control.running()]
        targets = tuple(Target(node.name, node._own_conninfo("app"), writers) for node in nodes)
        route_file.parent.mkdir(exist_ok=True)
        target_selection.write_route_file(route_file, serving)
    spec = build_block_spec(run, block, workload, targets, ClosedLoop(writers, think_s), duration_s, timeout_s, seed)
    spec = replace(spec, write_log=layout.write_log_path(run.path, block), route=route_file, clients=clients)
    return WriteLoad(run, generators, spec, serving)
