"""Write load in the background: writers append rows, and a ledger notes each.

They write where a route sends them (`begin`), or find the primary themselves as users' clients do (`begin_clients`).
"""

from __future__ import annotations

import concurrent.futures
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from labkit.errors import ClusterError, LoadError
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.cluster.node import Node
from labkit.lab.cluster.waiting import wait_until
from labkit.lab.load import route
from labkit.lab.load.arrivals import Closed
from labkit.lab.load.shards import Generators
from labkit.lab.load.spec import Clients, LoadResult, LoadSpec, Target
from labkit.lab.workloads.append_rows import AppendRows
from labkit.remedies import Remedy
from labkit.run import layout, ledger
from labkit.run.store import Run
from labkit.units import count

LONGEST_S = 24 * 3600.0
WARNINGS = "-c client_min_messages=warning"
"""Only a warning tells of a commit whose wait for a replica was cancelled, and a role may be set to get none."""
_ENDING_S = 15.0
_PATIENCE_S = 1.0  # with writers whose trial has ended early; a notebook server waits for little more


@dataclass
class WriteLoad:
    """Writers under way. `result` is there after `stop`."""

    run: Run
    spec: LoadSpec
    future: concurrent.futures.Future[LoadResult]
    serving: str | None
    """The node that writers are sent to; None where they look for the primary themselves."""
    result: LoadResult | None = None
    cut_off: int = field(default=0)
    """Transactions without an outcome in the ledger, because their generator was killed."""

    def follow(self, node: Node) -> None:
        """Send the writers to another node; they notice within 10 ms."""
        assert self.spec.route is not None
        route.point(self.spec.route, node.name)
        self.serving = node.name

    def wait_acknowledged(self, transactions: int = 1, deadline_s: float = 40.0) -> None:
        """Until the node that writers are sent to, or any if they look for one, has acknowledged this many more.

        Raises LoadError if the load ended instead, WaitTimeout.
        """
        assert self.spec.ledger is not None
        path, before = self.spec.ledger, ledger.noted(self.spec.ledger)

        def there() -> bool:
            if self.future.done():
                self.stop()
                raise LoadError("the write load ended before its time")
            return ledger.acknowledged(path, self.serving, before) >= transactions

        where = f" on {self.serving}" * bool(self.serving)
        wait_until(there, deadline_s, f"{count(transactions, 'more acknowledged transaction')}{where}")

    def stop(self) -> LoadResult:
        """End the load, wait for the last answers and settle the ledger into the run. Raises LoadError."""
        if self.result is not None:
            return self.result
        assert self.spec.stop_file is not None
        assert self.spec.ledger is not None
        self.spec.stop_file.touch()
        try:
            self.result = self.future.result(self.spec.timeout_s + _ENDING_S)
        except concurrent.futures.process.BrokenProcessPool as error:
            helps = Remedy("audit", "reads it", run=self.run.id)
            raise LoadError("the load generator died; its ledger is kept", remedy=helps) from error
        finally:
            self.spec.stop_file.unlink(missing_ok=True)
        if self.spec.route is not None:
            self.spec.route.unlink()
        self.cut_off = ledger.settle_file(self.spec.ledger, self.run, self.spec.block)
        return self.result


def prepare(cluster: Cluster, workload: AppendRows, deadline_s: float = 30.0) -> None:
    """Make the empty table, and wait until every replica has it. Raises ClusterError, WaitTimeout."""
    with cluster.primary().session() as connection:
        for statement in workload.schema:
            connection.execute(statement)
    cluster.wait_for_catchup(deadline_s)


def begin(
    cluster: Cluster,
    run: Run,
    generators: Generators,
    workload: AppendRows,
    *,
    writers: int = 10,
    timeout_s: float = 30.0,
    seed: int = 0,
    block: int = 0,
    duration_s: float = LONGEST_S,
) -> WriteLoad:
    """Begin to write on the primary: each of `writers` waits for its answer before it writes again.

    Connections to every node are opened at once, so that a change of route costs no connecting. The load ends with
    `stop`, or after `duration_s`. Raises ClusterError.
    """
    primary = cluster.primary()
    nodes = [node for node in cluster.nodes if node.control.running()]
    targets = tuple(Target(node.name, node.own_conninfo("app"), writers) for node in nodes)
    spec = _spec(run, workload, targets, writers, timeout_s, seed, block, duration_s)
    spec = replace(spec, route=layout.route(run.path, block))
    assert spec.route is not None
    spec.route.parent.mkdir(exist_ok=True)
    route.point(spec.route, primary.name)
    return WriteLoad(run, spec, generators.begin(spec), primary.name)


def begin_clients(
    cluster: Cluster,
    run: Run,
    generators: Generators,
    workload: AppendRows,
    clients: Clients,
    *,
    think_s: float = 0.0,
    timeout_s: float = 30.0,
    seed: int = 0,
    block: int = 0,
    duration_s: float = LONGEST_S,
) -> WriteLoad:
    """Begin to write as users do who know all nodes and look for the primary: a writer for each of their connections.

    Each waits `think_s` between an answer and its next transaction. The ledger notes which node took each. It ends
    as `begin` does.
    """
    targets = tuple(Target(node.name, node.own_conninfo("app", options=WARNINGS), 0) for node in cluster.nodes)
    spec = _spec(run, workload, targets, clients.connections, timeout_s, seed, block, duration_s)
    spec = replace(spec, clients=clients, arrivals=Closed(clients.connections, think_s))
    return WriteLoad(run, spec, generators.begin(spec), None)


def _spec(
    run: Run,
    workload: AppendRows,
    targets: tuple[Target, ...],
    writers: int,
    timeout_s: float,
    seed: int,
    block: int,
    duration_s: float,
) -> LoadSpec:
    return LoadSpec(
        workload=workload,
        targets=targets,
        arrivals=Closed(writers),
        duration_s=duration_s,
        warmup_s=0.0,
        timeout_s=timeout_s,
        seed=seed,
        part=run.tables.new("ops", block),
        block=block,
        epoch_ns=run.epoch_ns,
        stop_file=layout.stop(run.path),
        ledger=layout.ledger(run.path, block),
    )


def abandon(load: WriteLoad, generators: Generators) -> None:
    """End a load whose trial ends early. Commits that wait for a replica then end without an outcome."""
    if load.result is not None:
        return
    assert load.spec.stop_file is not None
    load.spec.stop_file.touch()
    if not concurrent.futures.wait([load.future], _PATIENCE_S).done:
        generators.kill()
    # What went wrong before must not be hidden by the load's own trouble, nor by what came of it.
    with contextlib.suppress(LoadError, ClusterError):
        load.stop()


@contextlib.contextmanager
def writing(load: WriteLoad) -> Iterator[WriteLoad]:
    """The load, which is always stopped at the end."""
    try:
        yield load
    except BaseException:
        # The load's own trouble must not hide what went wrong here.
        with contextlib.suppress(LoadError, ClusterError):
            load.stop()
        raise
    load.stop()
