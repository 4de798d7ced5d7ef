"""Synthetic run directories with known results, written through the run store as an experiment writes them."""

from __future__ import annotations

import functools
import json
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import pytest
from fix_records import a_host, a_load, a_sampling, a_server

from labkit._internal import paths
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.loadgen.generator.records import SQLSTATE_WRONG_RESPONSE
from labkit.results.schema import (
    OUTCOMES,
    HostCpu,
    Intervention,
    LoadBlock,
    PostgresqlInstallation,
    ReplicationStatRow,
    UpdatableRunFields,
)
from labkit.results.store import Run, RunStore, read_run

MakeRun = Callable[..., Run]
Test = TypeVar("Test", bound=Callable[..., None])
SECOND = 1_000_000_000
ARMS = ("primary-only", "replicas-round-robin")
MORE_ARMS = tuple(f"{arm}-more-connections" for arm in ARMS)
SERVING = {
    "primary-only": {"pg1": 4},
    "replicas-round-robin": {"pg2": 2, "pg3": 2},
    "primary-only-more-connections": {"pg1": 8},
    "replicas-round-robin-more-connections": {"pg2": 4, "pg3": 4},
}
UNMEASURED = "the network is not accounted for by process"


@dataclass
class Recipe:
    """The contents of a synthetic run. Rates are in requests per second, latencies in milliseconds."""

    workloads: tuple[str, ...] = ("get-user", "search-users")
    arms: tuple[str, ...] = ARMS
    pools_to_each_node: bool = False  # as in old runs, which gave every node a full connection pool
    rounds: int = 3
    block_s: float = 2.0
    warmup_s: float = 1.0
    gap_s: float = 0.5
    vus: int = 50
    rates: Mapping[tuple[str, str], float] = field(default_factory=dict)  # (workload, arm) -> requests per second
    rate: float = 1000.0
    failures: Mapping[tuple[str, str], int] = field(default_factory=dict)  # (workload, arm) -> failures per block
    wrong: int = 0  # wrong responses in the first block
    host_cpu_percent: float = 50.0
    generator_cpu_percent: float = 40.0
    pool_busy_fraction: float = 0.5
    wait_share: float = 0.2
    server_cpu_percent: float = 60.0  # percent of one core, constant for every server
    sqlstate: str = "57P01"  # SQLSTATE of the failed requests
    offered_per_s: float | None = None  # request rate of an open-loop load
    think_s: float = 0.0
    host_cpu: HostCpu | None = None  # recorded in every block
    # intervention -> factor on the rate, or one factor for each short round
    changes: Mapping[Intervention, float | tuple[float, ...]] = field(default_factory=dict)
    short_rounds: int = 4
    sample_interval_s: float = 0.5  # the actual interval, which may be longer than the recorded one
    status: str = "complete"
    seed: int = 1


def build(root: Path, recipe: Recipe) -> Run:
    """Write the run: users / rate is each request's mean latency, so that Little's law holds."""
    rng = np.random.default_rng(recipe.seed)
    parameters = ReadScaling(
        workloads=",".join(recipe.workloads),
        arms=",".join(recipe.arms),
        rounds=recipe.rounds,
        duration_s=recipe.rounds * recipe.block_s,
        vus=recipe.vus,
    )
    run = RunStore(root).create("read-scaling", parameters.as_dict(), **_facts())
    blocks: list[LoadBlock] = []
    now = SECOND
    with run.open_table_writer("ops", "load") as ops:
        for workload in recipe.workloads:
            for turn in range(recipe.rounds):
                for arm in recipe.arms if turn % 2 == 0 else recipe.arms[::-1]:
                    block = _block(recipe, len(blocks), workload, arm, turn, now)
                    now = block.to_ns + int(recipe.gap_s * SECOND)
                    rows = _requests(recipe, block, rng)
                    ops.write(rows)
                    blocks.append(_with_counts(block, rows))
    now = _short_rounds(run, recipe, rng, blocks, now)
    with run.open_table_writer("samples", "sampler") as samples:
        samples.write(_samples(recipe, now))
    run.update(blocks=blocks)
    run.set_status(recipe.status, "the load was interrupted" if recipe.status == "failed" else None)
    return run


def _short_rounds(run: Run, recipe: Recipe, rng: np.random.Generator, blocks: list[LoadBlock], now: int) -> int:
    """Append the bottleneck probing rounds: each intervention and a control, on the first arm of every workload."""
    changes = {"nothing": 1.0, **recipe.changes} if recipe.changes else {}
    for workload in recipe.workloads:
        for turn in range(recipe.short_rounds):
            for change, factor in changes.items():
                times = factor[turn] if isinstance(factor, tuple) else factor
                rate = times * recipe.rates.get((workload, ARMS[0]), recipe.rate)
                slower = replace(recipe, block_s=0.4, warmup_s=0.2, rates={(workload, ARMS[0]): rate})
                block = _block(slower, len(blocks), workload, ARMS[0], turn, now)
                block = block.with_changes(phase="intervention", intervention=change)
                rows = _requests(slower, block, rng)
                with run.open_table_writer("ops", block.block) as ops:
                    ops.write(rows)
                blocks.append(_with_counts(block, rows))
                now = block.to_ns + SECOND // 10
    return now


def _with_counts(block: LoadBlock, rows: dict[str, Any]) -> LoadBlock:
    done = rows["start_ns"] + rows["latency_ns"]
    measured = int(((done >= block.warm_until_ns) & (done < block.to_ns)).sum())
    sent = int((rows["start_ns"] < block.to_ns).sum())  # a load sends nothing after its end
    return block.with_changes(requests=sent, measured=measured)


def _facts() -> UpdatableRunFields:
    row = ReplicationStatRow(application_name="pg2", state="streaming", sync_state="async", replay_lsn="0/5000060")
    return {
        "versions": {"labkit": "0.1.0", "python": "3.11", "psycopg": "3.2"},
        "postgresql": PostgresqlInstallation(version="18.6", binaries="/usr/lib/postgresql/18/bin"),
        "git": None,
        "host": a_host(),
        "provider": "embedded",
        "cluster": "test",
        "nodes": [a_server(name, role) for name, role in (("pg1", "primary"), ("pg2", "replica"), ("pg3", "replica"))],
        "replication": [row, row.with_changes(application_name="<script>alert(1)</script>")],
        "replication_after": [row],
        "not_measured": {name: {"received_bytes_total": UNMEASURED, "sent_bytes_total": UNMEASURED} for name in NODES},
        "sampler": a_sampling(),
    }


def as_if_asked(run: Run, experiment: str, **parameters: Any) -> Run:
    """Relabel a run as one of `experiment`, overriding the given parameters."""
    asked = {"experiment": experiment, "parameters": run.parameters | parameters}
    other = Run(run.path, run.record.model_copy(update=asked))
    other.update()
    return other


def sample_of(experiment: str) -> Run:
    """Read the first bundled sample of an experiment, without caching."""
    return read_run(min((paths.sample_runs_folder() / experiment).iterdir()))


_read_once = functools.cache(read_run)


def shared_run(path: Path) -> Run:
    """Read a run; return one Run object per sample, so that all tests share its analysis. Do not modify a sample."""
    return _read_once(path) if path.is_relative_to(paths.sample_runs_folder()) else read_run(path)


@pytest.fixture
def shared_samples() -> Iterator[None]:
    """Make labkit open the samples with `shared_run`."""
    _replace_read_run(read_run, shared_run)
    yield
    _replace_read_run(shared_run, read_run)  # also in the modules that the test has imported


def _replace_read_run(old: Callable[[Path], Run], new: Callable[[Path], Run]) -> None:
    for name, module in list(sys.modules.items()):
        if name.startswith("labkit.") and vars(module).get("read_run") is old:
            vars(module)["read_run"] = new


def shares_samples(test: Test) -> Test:
    """Mark a test that only reads the samples. Such tests run on one worker, which analyses each sample once."""
    return pytest.mark.xdist_group("samples")(pytest.mark.usefixtures("shared_samples")(test))


def edit(run: Run, change: Callable[[dict[str, Any]], object] = id, without: tuple[str, ...] = ()) -> None:
    """Edit run.json directly, and remove the fields in `without`."""
    file = run.path / "run.json"
    content = json.loads(file.read_text(encoding="utf-8"))
    change(content)
    file.write_text(json.dumps({name: content[name] for name in content if name not in without}), encoding="utf-8")


def requests(block: int, start_ns: np.ndarray, latency_ns: Any, failed: Any = 0, **columns: Any) -> dict[str, Any]:
    """Return rows of the ops table, served by pg1 without a wait, and successful unless `failed` is set."""
    none = np.zeros(len(start_ns), np.int32)
    rows = {"block": none + block, "node": (none, ["pg1"]), "start_ns": start_ns, "wait_ns": 0 * start_ns}
    rows |= {"latency_ns": 0 * start_ns + latency_ns, "rows": none + 1}
    codes = (none + failed).astype(np.int32)
    return rows | {"outcome": (codes, OUTCOMES), "sqlstate": (codes, ["", "57P01"])} | columns


NODES = ("pg1", "pg2", "pg3")


def _block(recipe: Recipe, number: int, workload: str, arm: str, turn: int, now: int) -> LoadBlock:
    warm = now + int(recipe.warmup_s * SECOND)
    return a_load(
        block=number,
        workload=workload,
        arm=arm,
        round=turn,
        from_ns=now,
        warm_until_ns=warm,
        to_ns=warm + int(recipe.block_s * SECOND),
        vus=None if recipe.offered_per_s else recipe.vus,
        think_s=recipe.think_s,
        host_cpu=recipe.host_cpu,
        disturbed=recipe.host_cpu and recipe.host_cpu.has_interference,
        offered_per_s=recipe.offered_per_s,
        connections=dict.fromkeys(SERVING[arm], 4) if recipe.pools_to_each_node else SERVING[arm],
        generator_cpu_percent=recipe.generator_cpu_percent,
        pool_busy_fraction=recipe.pool_busy_fraction,
        nodes=list(SERVING[arm]),
    )


def _requests(recipe: Recipe, block: LoadBlock, rng: np.random.Generator) -> dict[str, Any]:
    key = (block.workload, block.arm)
    rate = recipe.rates.get(key, recipe.rate) * rng.normal(1, 0.01)
    # Responses arrive evenly from the start of the warm-up until after the end of the block.
    done = np.arange(block.from_ns, block.to_ns + SECOND // 4, SECOND / rate).astype(np.int64)
    mean_s = recipe.vus / rate - recipe.think_s
    latency = rng.gamma(20, mean_s / 20 * SECOND, len(done)).astype(np.int64)
    outcome = np.zeros(len(done), np.int32)
    sqlstate = np.zeros(len(done), np.int32)
    due, came = block.scheduled_mask(done - latency, latency), block.completed_mask(done - latency, latency)
    inside = np.concatenate([np.flatnonzero(due), np.flatnonzero(came & ~due)])
    outcome[inside[: recipe.failures.get(key, 0)]] = OUTCOMES.index("fail")
    sqlstate[inside[: recipe.failures.get(key, 0)]] = 1
    if block.block == 0:
        outcome[inside[: recipe.wrong]] = OUTCOMES.index("fail")
        sqlstate[inside[: recipe.wrong]] = 2
    nodes = block.nodes
    return {
        "block": np.full(len(done), block.block, np.int32),
        "node": (np.arange(len(done), dtype=np.int32) % len(nodes), nodes),
        "start_ns": done - latency,
        "wait_ns": (latency * recipe.wait_share).astype(np.int64),
        "latency_ns": latency,
        "outcome": (outcome, OUTCOMES),
        "sqlstate": (sqlstate, ["", recipe.sqlstate, SQLSTATE_WRONG_RESPONSE]),
        "rows": np.ones(len(done), np.int32),
    }


def _samples(recipe: Recipe, end: int) -> dict[str, Any]:
    times = np.arange(0, end, int(SECOND * recipe.sample_interval_s))
    rows: list[tuple[int, str, str, float]] = []
    for t in times.tolist():
        elapsed = t / SECOND
        for node in NODES:
            rows += [
                (t, node, "cpu_seconds_total", elapsed * recipe.server_cpu_percent / 100),
                (t, node, "memory_bytes", 2e8),
                (t, node, "data_directory_bytes", (100 + elapsed) * 2**20),
                (t, node, "read_bytes_total", elapsed * 2**20),
                (t, node, "connections_active", 3.0),
                (t, node, "connections_idle", 1.0),
            ]
        rows += [(t, node, metric, v) for node in NODES[1:] for metric, v in (("lag_bytes", 4096.0), ("lag_s", 0.01))]
        rows += [
            (t, "host", "cpu_percent", recipe.host_cpu_percent),
            *[(t, "host", f"load{minutes}", 1.5) for minutes in (1, 5, 15)],
            (t, "generator", "cpu_seconds_total", elapsed * recipe.generator_cpu_percent / 100),
        ]
    columns = list(zip(*rows, strict=True))
    return {
        "t_ns": np.array(columns[0], np.int64),
        "node": list(columns[1]),
        "metric": list(columns[2]),
        "value": np.array(columns[3]),
    }


@pytest.fixture
def make_run(tmp_path: Path) -> MakeRun:
    """Return a factory, as in `make_run(rounds=4)`, that writes a run from `Recipe` fields."""

    def make(**changes: Any) -> Run:
        return build(tmp_path / "runs", Recipe(**changes))

    return make


@pytest.fixture(scope="session")
def recorded_run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Provide a default synthetic run, for tests that do not modify it."""
    return build(tmp_path_factory.mktemp("recorded") / "runs", Recipe())
