"""Repetition of disturbed rounds, and intervention rounds that change one factor each. No server is needed."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from fixtures.run_records import a_host_cpu, a_load

from labkit.analysis.frames.request_stats import list_result_blocks
from labkit.errors import LoadError
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.experiments.shared import bottleneck_interventions
from labkit.experiments.shared.bottleneck_interventions import rerun_with_one_factor_changed
from labkit.kit.measuring.measured_rounds import measure_rounds
from labkit.kit.measuring.prepared_load import PreparedLoad
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.loadgen.generator.arrivals import Arrivals, ClosedLoop, OpenLoop
from labkit.loadgen.generator.block_runner import ScheduledBlock
from labkit.loadgen.routing import ServingNodes
from labkit.results.schema import BlockSchedulePosition, LoadBlock
from labkit.results.store import RunStore

ARMS = ("primary-only", "replicas-round-robin")
A_HUNDRED = ClosedLoop(100)
QUIET, BUSY = a_host_cpu(), a_host_cpu(others=0.9, idle=0.0)


class FakeLab:
    """Fake servers, generators and sampler: each block is recorded immediately, with its planned duration."""

    def __init__(self, folder: Path) -> None:
        self.run = RunStore(folder).create("read-scaling", {})
        self.disturbed: Callable[[LoadBlock], bool] = lambda _: False
        self.refused: Callable[[BlockSchedulePosition], bool] = lambda _: False
        self.answered_per_s: float = 1000.0
        self.asked: list[tuple[BlockSchedulePosition, ServingNodes, Arrivals]] = []
        self.shard_counts: list[int] = []
        self.seconds = 0.0
        bar = SimpleNamespace(add_to_total=lambda _: None)
        self.generators = SimpleNamespace(shards=1, is_local=True, uses_external_generator=False)
        self.generators.are_workers_alive = lambda: True
        nothing = lambda: None  # noqa: E731
        sampler = SimpleNamespace(sample_now=nothing, sample_between_loads=nothing, cpu_counters=lambda: self)
        self.reads = PreparedLoad(
            self.run, self.generators, bar, 0.0, 1.0, 0, None, serving={}, workloads={}, sampler=sampler
        )

    def usage_between(self, from_ns: int, to_ns: int) -> Any:
        """Return the host CPU usage of the block that spans this interval."""
        block = next(b for b in self.run._blocks_of(LoadBlock) if (b.warm_until_ns, b.to_ns) == (from_ns, to_ns))
        return BUSY if self.disturbed(block) else QUIET

    def run_block(self, reads: PreparedLoad, planned: ScheduledBlock[ServingNodes]) -> LoadBlock:
        cell, when = planned.cell, planned.arrivals
        planned.prepare_servers()
        if self.refused(cell):
            raise LoadError("a shard of the load began late")
        self.asked.append((cell, planned.target_provider, when))
        self.shard_counts.append(reads.generators.shards)
        began = int(self.seconds * 1e9)
        self.seconds += reads.warmup_s + planned.duration_s
        facts = {"block": len(self.run.blocks), "measured": int(self.answered_per_s * planned.duration_s)}
        facts |= {"from_ns": began, "warm_until_ns": began + int(reads.warmup_s * 1e9)}
        facts |= {"vus": when.users} if isinstance(when, ClosedLoop) else {"vus": None, "offered_per_s": when.rate}
        block = a_load(**cell.as_json() | facts | {"to_ns": int(self.seconds * 1e9)})
        self.run.record_blocks(block)
        return block


class Node:
    """A fake server with a connection limit and an optional CPU limit."""

    def __init__(self, name: str = "pg1", allows: int = 300, cpus: float | None = None) -> None:
        self.name, self._allows = name, allows
        self.control: Any = object() if cpus is None else Limited(cpus)

    def limit_cpu(self, cpus: float | None) -> None:
        self.control.set_cpu_limit(cpus)

    def settings(self, names: list[str]) -> dict[str, str]:
        return dict.fromkeys(names, str(self._allows))


class Limited:
    def __init__(self, cpus: float) -> None:
        self.cpus, self.was = cpus, [cpus]

    def set_cpu_limit(self, cpus: float | None) -> None:
        assert cpus is not None
        self.cpus = cpus
        self.was.append(cpus)

    def cpu_limit(self) -> float | None:
        return self.cpus if self.cpus < 2 else None

    def disk_usage(self) -> dict[str, int]:
        return {}


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeLab:
    @contextlib.contextmanager
    def started(processes: int) -> Iterator[Any]:
        yield SimpleNamespace(shards=processes, pids=[4711], are_workers_alive=lambda: True)

    monkeypatch.setattr(bottleneck_interventions, "GeneratorPool", started)
    monkeypatch.setattr("psutil.cpu_count", lambda: 2)
    made = FakeLab(tmp_path)
    monkeypatch.setattr(PreparedLoad, "run_block", lambda reads, planned: made.run_block(reads, planned))
    return made


def plan_of(
    *workloads: str, rounds: int = 3, when: Arrivals = A_HUNDRED, nodes: tuple[Node, ...] = ()
) -> list[ScheduledBlock]:
    serving: Any = ServingNodes(nodes or (Node(),), 8)  # type: ignore[arg-type]
    return [
        ScheduledBlock(BlockSchedulePosition(workload=workload, arm=arm, round=r), None, serving, when, 1.0)  # type: ignore[arg-type]
        for workload in workloads or ("get-user",)
        for r in range(rounds)
        for arm in reverse_in_odd_rounds(r, ARMS)
    ]


def measured(lab: FakeLab, plan: list[ScheduledBlock], repeats: int = 2) -> list[LoadBlock]:
    measure_rounds(lab.reads, plan, repeats)
    return lab.run._blocks_of(LoadBlock)


def test_run_without_cpu_interference_executes_its_blocks_as_scheduled(lab: FakeLab) -> None:
    blocks = measured(lab, plan_of())
    assert [(block.arm, block.round) for block in blocks] == [(p.cell.arm, p.cell.round) for p in plan_of()]
    assert not any(block.disturbed or block.replaced for block in blocks)
    assert all(block.host_cpu == QUIET for block in blocks)


def test_round_with_cpu_interference_is_rerun_on_all_arms_and_stays_recorded(lab: FakeLab) -> None:
    lab.disturbed = lambda block: (block.arm, block.round, block.workload) == (ARMS[1], 1, "search-users")
    blocks = measured(lab, plan_of("get-user", "search-users"))
    assert len(blocks) == 14
    assert [(b.workload, b.arm, b.round) for b in blocks if b.replaced] == [
        ("search-users", ARMS[1], 1),
        ("search-users", ARMS[0], 1),
    ]
    assert [(b.workload, b.arm, b.round) for b in blocks[12:]] == [
        ("search-users", ARMS[1], 3),
        ("search-users", ARMS[0], 3),
    ]
    rounds = {arm: {b.round for b in list_result_blocks(lab.run) if b.arm == arm} for arm in ARMS}
    assert rounds[ARMS[0]] == rounds[ARMS[1]], "pairs stay pairs"
    assert not any(block.disturbed for block in list_result_blocks(lab.run))


@pytest.mark.parametrize("again", [0, 1, 2])
def test_rounds_with_cpu_interference_are_rerun_at_most_the_given_number_of_times(lab: FakeLab, again: int) -> None:
    lab.disturbed = lambda _: True
    blocks = measured(lab, plan_of(), again)
    assert len(blocks) == 6 + 2 * again
    assert [b.round for b in blocks if b.replaced] == [3, 3, 4, 4][: 2 * again], (
        "the original round is the one that counts"
    )
    assert len(list_result_blocks(lab.run)) == 6


def test_sweep_reruns_only_the_user_count_that_had_cpu_interference(lab: FakeLab) -> None:
    plan = [planned for users in (1, 10) for planned in plan_of(when=ClosedLoop(users), rounds=2)]
    lab.disturbed = lambda block: (block.vus, block.round) == (10, 0)
    blocks = measured(lab, plan)
    assert [(b.vus, b.round, b.replaced) for b in blocks[8:]] == [(10, 2, False)] * 2
    assert {(b.vus, b.round) for b in blocks if b.replaced} == {(10, 0)}


def intervention_blocks(lab: FakeLab, plan: list[ScheduledBlock], **changes: Any) -> list[LoadBlock]:
    measured(lab, plan)
    lab.asked.clear()
    lab.shard_counts.clear()
    rerun_with_one_factor_changed(lab.reads, plan, ReadScaling.build(changes))
    return [block for block in lab.run._blocks_of(LoadBlock) if block.intervention]


def test_each_bottleneck_probing_round_changes_one_factor(lab: FakeLab) -> None:
    blocks = intervention_blocks(lab, plan_of())
    names = ("nothing", "connections doubled", "users halved", "one load generator more")
    on_first = [(i, b.intervention) for i, b in enumerate(blocks) if b.arm == ARMS[0]]
    by_change = {name: [i for i, change in on_first if change == name] for name in names}
    assert {len(places) for places in by_change.values()} == {bottleneck_interventions.ROUNDS}
    for name, places in by_change.items():
        asked = {(lab.asked[i][1].connections, lab.asked[i][2], lab.shard_counts[i]) for i in places}
        connections = 16 if name == "connections doubled" else 8
        users = 50 if name == "users halved" else 100
        assert asked == {(connections, ClosedLoop(users), 2 if name == "one load generator more" else 1)}
    order = [b.intervention for b in blocks[:8]]
    assert order[:4] == order[4:][::-1], "in alternating order"
    assert lab.reads.sampled_pids == [4711]
    assert {b.phase for b in blocks} == {"intervention"}
    assert not any(b.counts_in_results for b in blocks)


@pytest.mark.parametrize(("seconds", "cells"), [(5, 1), (20, 2), (40, 4), (400, 4)])
def test_bottleneck_probes_start_with_the_first_arm_and_fit_the_time_budget(
    lab: FakeLab, seconds: int, cells: int
) -> None:
    before = len(plan_of("get-user", "search-users"))
    blocks = intervention_blocks(lab, plan_of("get-user", "search-users"), interventions_s=seconds)
    found = list(dict.fromkeys((b.workload, b.arm) for b in blocks))
    assert found == [(w, arm) for arm in ARMS for w in ("get-user", "search-users")][:cells]
    took = lab.seconds - before
    assert took < seconds, "opening connections takes its time too"


def test_zero_time_budget_disables_bottleneck_probes(lab: FakeLab) -> None:
    assert intervention_blocks(lab, plan_of(), interventions_s=0) == []


def test_inapplicable_bottleneck_probes_are_skipped(lab: FakeLab) -> None:
    lab.generators.is_local = False
    blocks = intervention_blocks(lab, plan_of(when=ClosedLoop(1), nodes=(Node(allows=20),)))
    assert {b.intervention for b in blocks} == {"nothing"}, "16 connections, and ten to spare, are more than 20"


def test_cpu_limit_is_doubled_only_during_the_rounds_that_probe_it(lab: FakeLab) -> None:
    node = Node(cpus=0.25)
    blocks = intervention_blocks(lab, plan_of(nodes=(node,)), interventions_s=5)
    assert sum(b.intervention == "CPU limit doubled" for b in blocks) == bottleneck_interventions.ROUNDS
    assert node.control.was == [0.25, *[0.5, 0.25] * bottleneck_interventions.ROUNDS]
    unlimited = intervention_blocks(lab, plan_of(nodes=(Node(cpus=2.0),)))
    assert not any(b.intervention == "CPU limit doubled" for b in unlimited[len(blocks) :]), "already has every core"


def test_bottleneck_probes_are_skipped_when_the_offered_rate_was_met(lab: FakeLab) -> None:
    assert intervention_blocks(lab, plan_of(when=OpenLoop(1000.0))) == []
    lab.answered_per_s = 500.0
    assert intervention_blocks(lab, plan_of("search-users", when=OpenLoop(1000.0))), (
        "half of the offered rate was not served"
    )


def test_cpu_interference_in_one_probing_round_marks_all_probing_rounds_of_that_arm(lab: FakeLab) -> None:
    lab.disturbed = lambda block: block.intervention == "users halved" and block.arm == ARMS[0]
    blocks = intervention_blocks(lab, plan_of())
    assert {(block.arm, block.disturbed) for block in blocks} == {(ARMS[0], True), (ARMS[1], False)}


def test_bottleneck_probes_are_skipped_on_a_busy_machine(lab: FakeLab) -> None:
    lab.disturbed = lambda _: True
    assert intervention_blocks(lab, plan_of()) == []


def test_failed_bottleneck_probe_does_not_fail_the_run(lab: FakeLab) -> None:
    lab.refused = lambda cell: cell.intervention == "one load generator more"
    blocks = intervention_blocks(lab, plan_of())
    assert {b.intervention for b in blocks} == {"nothing", "connections doubled", "users halved"}


def test_generator_that_dies_in_a_bottleneck_probe_ends_the_run(lab):
    lab.refused = lambda cell: cell.intervention == "connections doubled"
    lab.generators.are_workers_alive = lambda: False
    with pytest.raises(LoadError):
        intervention_blocks(lab, plan_of())
