"""Writers that find the primary by themselves, as users' clients do with all hosts in one connection string."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from fixtures.clusters import paused, taken_port
from fixtures.loads import a_spec

from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.errors import LoadError
from labkit.failover import readback
from labkit.loadgen.generator import write_load
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import MultiHostClientSpec, Target
from labkit.loadgen.generator.write_load import WriteLoad
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.results import client_write_log
from labkit.results.checkers.outages import compute_longest_outage, detect_split_brain
from labkit.results.store import Run, RunStore

WRITERS = 6


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return RunStore(tmp_path / "runs").create("failover", {})


Begin = Callable[..., WriteLoad]


@pytest.fixture
def begin(own_cluster: Cluster, run: Run, generators: GeneratorPool) -> Iterator[Begin]:
    """Yield a function that starts writers on a disposable cluster, e.g. `begin(lifetime_s=0.5)`."""
    write_load.recreate_append_table(own_cluster, AppendRowsWorkload())
    with contextlib.ExitStack() as ending:

        def made(**options: float) -> WriteLoad:
            clients = MultiHostClientSpec(WRITERS, **options)
            load = write_load.start_writers(
                own_cluster, run, generators, AppendRowsWorkload(), writers=clients, think_s=0.02, timeout_s=5
            )
            ending.enter_context(load)
            load.wait_acknowledged(100, deadline_s=20)
            return load

        yield made


def acknowledged(run: Run) -> pd.DataFrame:
    writes = run.table("writes")
    return writes[writes["outcome"] == "ok"]


def wait_acknowledged_by(load: WriteLoad, node: str, transactions: int = 50) -> None:
    assert load.spec.write_log is not None
    path, before = load.spec.write_log, client_write_log.count_records(load.spec.write_log)
    wait_until(lambda: client_write_log.count_acknowledged(path, node, before) >= transactions, 30, f"writes on {node}")


def test_connections_are_recycled_after_lifetime_s_without_losing_transactions(
    own_cluster: Cluster, run: Run, begin: Begin
) -> None:
    load = begin(lifetime_s=0.3)
    first_seen: set[int] = set()
    with own_cluster.primary().session() as connection:
        asked = "SELECT pid FROM pg_stat_activity WHERE usename = 'labkit_app'"

        def renewed() -> bool:
            pids = {row[0] for row in connection.execute(asked).fetchall()}
            assert len(pids) <= 3 * WRITERS  # the backend of a closed connection takes a while to end
            first_seen.update(pids)
            return len(first_seen) >= 5 * WRITERS

        wait_until(renewed, 60, "new connections")
    load.stop()
    writes = run.table("writes")
    assert set(writes["outcome"]) == {"ok"}
    assert set(writes["node"]) == {"pg1"}
    keys, _ = readback.read_primary_rows(own_cluster.primary())
    assert sorted(keys) == sorted(writes["key"])


def test_multi_host_clients_find_the_new_primary_while_the_old_one_hangs(
    own_cluster: Cluster, run: Run, begin: Begin
) -> None:
    """The old primary accepts connections but never responds, so each attempt there costs a connect_timeout."""
    load = begin(connect_timeout_s=1)
    old, new, other = own_cluster.nodes
    with paused(old):
        frozen_ns = run.now_ns()
        new.promote()
        load.wait_acknowledged(100, deadline_s=60)
        load.stop()
    writes = acknowledged(run)
    assert writes["node"].value_counts()[new.name] >= 100
    assert other.name not in set(writes["node"])
    assert detect_split_brain(writes, None) is None
    assert load.result is not None
    found = compute_longest_outage(run.table("writes"), frozen_ns, load.result.to_ns)
    assert found.rto_ms is not None
    # A write that was in flight gives up after 5 s.
    assert found.rto_ms > 4_000


def test_client_write_log_shows_split_brain_when_writers_reach_two_primaries(
    own_cluster: Cluster, run: Run, begin: Begin
) -> None:
    """A replica is promoted and the old primary lives: new connections land on either of them."""
    load = begin(lifetime_s=0.5)
    old, new, _ = own_cluster.nodes
    promoted_ns = run.now_ns()
    new.promote()
    for node in (new, old, new):
        wait_acknowledged_by(load, node.name)
    load.stop()
    keys, _ = readback.read_primary_rows(new)
    found = detect_split_brain(run.table("writes"), np.asarray(keys))
    assert found is not None
    assert found.from_ns > promoted_ns
    assert found.acknowledged.keys() == {old.name, new.name}
    assert found.survived == {old.name: 0, new.name: found.acknowledged[new.name]}


def test_error_without_a_primary_lists_the_response_of_every_host(cluster: Cluster, tmp_path: Path) -> None:
    with taken_port() as deaf:
        replicas = [Target(node.name, node.conninfo("app"), 0) for node in cluster.replicas()]
        silent = Target("pg4", f"{replicas[0].conninfo} port={deaf}", 0)
        spec = a_spec(
            AppendRowsWorkload(),
            [*replicas, silent],
            ClosedLoop(2),
            tmp_path,
            clients=MultiHostClientSpec(2, connect_timeout_s=2),
        )
        with pytest.raises(LoadError) as refused:
            run_load(spec)
    assert str(refused.value).count("session is read-only") >= 2
    assert "within 2 s" in str(refused.value)
