"""A load of 20 users on the shared cluster's primary, for tests to modify and run."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
import steady_generator

from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.loadgen import dataset
from labkit.loadgen.generator.arrivals import Arrivals, ClosedLoop
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.routing import ServiceEndpoint
from labkit.loadgen.workloads.get_user import GetUserWorkload
from labkit.results.parquet import RunTables
from labkit.results.schema import LoadStats

DATA = dataset.DatasetSpec(5_000, "ru_RU")


@pytest.fixture
def seeded(cluster: Cluster) -> Cluster:
    """Return the shared cluster, with the users table of `DATA` on every node."""
    dataset.seed(cluster, DATA)
    cluster.wait_for_catchup(20)
    return cluster


@pytest.fixture
def load(seeded: Cluster, tmp_path: Path) -> LoadSpec:
    return a_spec(GetUserWorkload(DATA), targets([seeded.primary()]), ClosedLoop(20), tmp_path / "run", warmup_s=0.2)


@pytest.fixture(scope="module")
def generators() -> Iterator[GeneratorPool]:
    with GeneratorPool() as started:
        yield started


class SteadyGenerator:
    """The one generator process that the experiments of a test file share. See steady_generator.py."""

    def __init__(self, generators: GeneratorPool, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self._generators, self._patch = generators, patch
        self.hold_blocks = folder / "hold-blocks"
        """No block of continuous load ends while this file exists."""

    def set_terms(self, **terms: Any) -> None:
        """Replace the defaults of `steady_generator.Terms` for this test."""
        terms_of_test = steady_generator.Terms(self.hold_blocks, **terms)
        self._generators._executor.submit(steady_generator.apply, terms_of_test).result()

    def never_skip_turns(self) -> None:
        self._patch.setattr("labkit.loadgen.generator.interleaving.MAX_SERVICE_TIME_S", float("inf"))

    def lend(self, processes: int = 1, executor: Any = None) -> contextlib.AbstractContextManager[GeneratorPool]:
        """Return the shared generator if one local process is requested, and otherwise a new generator pool."""
        is_single = processes == 1 and executor is None
        return contextlib.nullcontext(self._generators) if is_single else GeneratorPool(processes, executor)


@pytest.fixture(scope="module")
def shared_generator() -> Iterator[GeneratorPool]:
    with GeneratorPool() as started:
        yield started


@pytest.fixture
def steady(shared_generator: GeneratorPool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SteadyGenerator:
    """Run read loads on the shared generator, at a low rate, extending each block until enough responses arrive."""
    made = SteadyGenerator(shared_generator, tmp_path, monkeypatch)
    made.set_terms()
    monkeypatch.setattr("labkit.kit.measuring.read_load.GeneratorPool", made.lend)
    monkeypatch.setattr("labkit.loadgen.generator.generator_pool.borrow_generators", made.lend)
    monkeypatch.setattr(
        "labkit.loadgen.generator.block_runner.merge_shard_results", steady_generator.merge_despite_delay
    )
    return made


def a_spec(workload: Any, to: Iterable[Target], when: Arrivals, folder: Path, **changes: Any) -> LoadSpec:
    """Return the spec of a half-second load that writes its tables to `folder`."""
    part = folder / "ops" / "part.parquet"
    return replace(LoadSpec(workload, tuple(to), when, 0.5, 0.0, 5.0, 1, part, epoch_ns=time.monotonic_ns()), **changes)


def load_on(url: str, workload: Any, folder: Path, users: int = 5, **changes: Any) -> LoadSpec:
    """Return a half-second HTTP load with one connection per user, whose tables go into `folder`."""
    changes = {"timeout_s": 20, "extra_table_file": folder / "timings" / "part.parquet"} | changes
    return a_spec(workload, ServiceEndpoint(url, users).targets, ClosedLoop(users), folder, **changes)


def targets(nodes: Iterable[Node], connections: int = 4) -> tuple[Target, ...]:
    """Return a target for each node, with `connections` connections."""
    return tuple(Target(node.name, node.conninfo("app"), connections) for node in nodes)


def with_connections(spec: LoadSpec, connections: int) -> tuple[Target, ...]:
    """Return the targets of a load, with `connections` connections each."""
    return tuple(replace(target, connections=connections) for target in spec.targets)


def drive(spec: LoadSpec, meet: Callable[[], int] = lambda: 0) -> tuple[LoadStats, pd.DataFrame]:
    """Run a load in this process and read its records. `meet` is called after connecting and returns the start time."""
    result = run_load(spec, meet)
    return result, RunTables(spec.part.parent.parent).read_table("ops")


def in_background(spec: LoadSpec) -> Callable[[], tuple[LoadStats, pd.DataFrame]]:
    """Start a load in a thread and wait until it is connected.

    Return a function that waits for the result, and fails if the load has not ended after a minute.
    """
    done: list[tuple[LoadStats, pd.DataFrame]] = []
    begun = threading.Event()

    def meet() -> int:
        begun.set()
        return 0

    thread = threading.Thread(target=lambda: done.append(drive(spec, meet)))
    thread.start()
    wait_until(lambda: begun.is_set() or not thread.is_alive(), 30, "the load to be connected")

    def ended() -> tuple[LoadStats, pd.DataFrame]:
        thread.join(timeout=60)
        assert done, "the load hangs, or ended with an error"
        return done[0]

    return ended
