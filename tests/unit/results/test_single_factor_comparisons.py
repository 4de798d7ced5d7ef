"""Every reported comparison varies exactly one factor, or warns that it is confounded."""

import itertools
import re
from pathlib import Path
from typing import Any

import pytest
from fixtures.run_records import a_load
from fixtures.synthetic_runs import ARMS, MORE_ARMS, MakeRun, edit
from hypothesis import given
from hypothesis import strategies as st

from labkit._internal import names, paths
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.errors import BadInput, RunUnreadable
from labkit.experiments.catalogue import EXPERIMENTS, get_experiment
from labkit.experiments.quorum_commit.parameters import QuorumCommit
from labkit.kit.parameters.load_parameters import ReadLoadParameters
from labkit.loadgen.routing import ServingNodes
from labkit.loadgen.routing.arms import PRIMARY_ONLY, PRIMARY_ONLY_MORE, REPLICAS, REPLICAS_MORE
from labkit.results.checkers.arm_comparisons import CLOSED_LOOP, OPEN_LOOP, SELF_COMPARISON, list_comparisons
from labkit.results.schema import Block, LoadBlock, QuorumCommitBlock, SettingDifference
from labkit.results.store import RunStore, read_run

FILES = sorted((paths.configs_folder() / "experiments").rglob("*.yaml"))


def planned(p: ReadLoadParameters, rounds: int = 2) -> list[LoadBlock]:
    """Return the blocks that these parameters would record, with connections split by `ServingNodes`."""
    pg = [f"pg{i + 1}" for i in range(p.replicas + 1)]
    blocks: list[LoadBlock] = []
    for turn, arm in itertools.product(range(rounds), p.measured_arms):
        last = 1 + (p.replicas if arm.replicas == "all" else arm.replicas)
        names = pg[0 if arm.primary else 1 : last]
        serving = ServingNodes(names, arm.count_connections(p.connections, p.replicas))  # type: ignore[arg-type]
        facts: dict[str, Any] = {"arm": str(arm), "nodes": names, "vus": 10.0, "block": len(blocks), "round": turn}
        blocks.append(a_load(**facts, connections=dict(serving.connections_by_node)))
    return blocks


def costs(p: QuorumCommit) -> list[Block]:
    facts: dict[str, Any] = {"round": 0, "sync_states": {}, "from_ns": 0, "to_ns": 1, "transactions": {}}
    facts |= {"rate_per_s": 1.0, "commit_p50_ms": 1.0, "commit_p99_ms": 1.0}
    return [
        QuorumCommitBlock(block=i, mode=str(arm), level=arm.level, **facts)
        for i, arm in enumerate(p.replication_settings)
    ]


@pytest.mark.parametrize("kind", EXPERIMENTS.values(), ids=lambda kind: kind.name)
def test_every_comparison_of_every_experiment_varies_exactly_one_factor(kind: Any) -> None:
    named = [file for file in FILES if f"labkit run {kind.name} -f" in file.read_text(encoding="utf-8")]
    for p in [kind.parameters(), *map(kind.parameters.load, named)]:
        blocks: list[Any] = []
        if isinstance(p, ReadLoadParameters):
            blocks = planned(p)
        if isinstance(p, QuorumCommit):
            blocks = costs(p)
        found = list_comparisons(kind.name, blocks)
        assert [len(pair.differs) for pair in found] == [1] * len(found), found
        if kind.name in ("read-scaling", "cpu-budget", "concurrency-sweep"):
            assert len(found) == len(p.arms) - 1  # every arm but the baseline is compared


def test_service_is_compared_with_direct_access_at_equal_nodes_and_connections() -> None:
    pools: dict[str, dict[str, int]] = {names.PRIMARY_ONLY: {"pg1": 4}, names.REPLICAS: {"pg2": 2, "pg3": 2}}
    blocks = []
    for arm, pool in pools.items():
        asked: dict[str, Any] = {"nodes": list(pool), "vus": 100.0}
        blocks.append(a_load(arm=arm, connections={"service": 100}, pools=pool, policy="round-robin", **asked))
        blocks.append(a_load(arm=names.service_bypass_arm_name(arm), connections=pool, **asked))
    for policy in ("round-robin", "round-robin-locked"):
        blocks.append(a_load(arm=policy, nodes=["pg2", "pg3"], pools=pools[names.REPLICAS], policy=policy))
    found = {(pair.against, pair.arm): pair.differences_text for pair in list_comparisons("service", blocks)}
    assert {pair: difference.rpartition(": ")[2] for pair, difference in found.items()} == {
        (names.PRIMARY_ONLY, names.REPLICAS): "pg1 → pg2, pg3",
        (
            names.service_bypass_arm_name(names.PRIMARY_ONLY),
            names.service_bypass_arm_name(names.REPLICAS),
        ): "pg1 → pg2, pg3",
        (names.service_bypass_arm_name(names.PRIMARY_ONLY), names.PRIMARY_ONLY): "direct → through the service",
        (names.service_bypass_arm_name(names.REPLICAS), names.REPLICAS): "direct → through the service",
        ("round-robin", "round-robin-locked"): "round-robin → round-robin-locked",
    }
    assert all(difference.count("→") == 1 for difference in found.values())


READS = (PRIMARY_ONLY, REPLICAS, PRIMARY_ONLY_MORE, REPLICAS_MORE)


@given(
    arms=st.lists(st.sampled_from(READS), min_size=1, max_size=4, unique=True),
    replicas=st.integers(0, 8),
    connections=st.integers(1, 40),
    processes=st.integers(1, 4),
    name=st.sampled_from(["read-scaling", "concurrency-sweep"]),
)
def test_accepted_parameters_vary_one_factor_and_spread_connections_evenly(
    arms: list[Any], replicas: int, connections: int, processes: int, name: str
) -> None:
    asked = {"arms": ",".join(map(str, arms)), "replicas": replicas, "connections": connections}
    try:
        p: Any = get_experiment(name).parameters.build(asked | {"processes": processes} | LEVELS.get(name, {}))
    except BadInput:
        return
    blocks = planned(p)
    assert all(len(pair.differs) == 1 for pair in list_comparisons(name, blocks))
    for block in blocks:
        more = replicas if block.arm.endswith("more-connections") else 1
        assert sum(block.connections.values()) == connections * more
        assert max(block.connections.values()) - min(block.connections.values()) <= 1
        assert min(block.connections.values()) >= processes


LEVELS = {"concurrency-sweep": {"levels": "4,8,16,32"}}


@pytest.mark.parametrize(
    ("arms", "said"),
    [
        ("primary-only,replicas-round-robin-more-connections", "differs from primary-only in 2 settings"),
        (
            "replicas-round-robin,primary-only-more-connections",
            "differs from primary-only-more-connections in 2 settings",
        ),
    ],
)
def test_arms_that_differ_in_two_factors_are_refused(arms: str, said: str) -> None:
    with pytest.raises(BadInput, match=said):
        get_experiment("read-scaling").parameters.build({"arms": arms})


def test_summary_separates_the_effects_of_replicas_and_connections(make_run: MakeRun) -> None:
    rates = {("get-user", "replicas-round-robin"): 950.0, ("get-user", "primary-only-more-connections"): 700.0}
    run = make_run(arms=(*ARMS, MORE_ARMS[0]), rounds=6, rates=rates, workloads=("get-user",))
    answer = run.answer
    assert answer.says == "Slightly lower throughput."
    assert "−6 %" in answer.adds
    connections, original = answer.notes
    assert re.search("More connections.*get-user −30 %", connections)
    assert re.search("original.*−7 %.*get-user", original)
    assert "more connections" in original
    nodes, pools = tables.comparisons(run)["what differs"]
    assert nodes.partition(": ")[2] == "pg1 → pg2, pg3"
    assert pools == "connections: 4 → 8"


def test_legacy_run_warns_that_nodes_and_connections_both_differ(make_run: MakeRun) -> None:
    run = make_run(pools_to_each_node=True, rounds=3, workloads=("get-user",))
    assert re.search("nodes.*connections.*unknown", run.answer.doubts[0].phrase)


def test_legacy_and_current_runs_differ_in_effective_connections(
    make_run: MakeRun,
) -> None:
    before, now = (make_run(pools_to_each_node=pools, rounds=1, workloads=("get-user",)) for pools in (True, False))
    assert before.parameters["connections"] == now.parameters["connections"]
    (row,) = compare.parameters([before], [now]).to_dict("records")
    assert row == {"parameter": "connections of replicas", "A": 8, "B": 4}
    assert compare.parameters([now], [now]).empty


def test_comparisons_stored_in_run_json_are_not_recomputed(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("read-scaling", {})
    run.record_blocks(a_load())
    run.record_blocks(a_load(block=1, arm="replicas-round-robin", nodes=["pg2"], connections={"pg2": 4}))
    (derived,) = compare.comparisons(run)
    noted = SettingDifference(thing="mood", before="good", after="bad")
    run.update(comparisons=[derived.with_changes(differs=[noted])])
    assert compare.comparisons(read_run(run.path))[0].differs == [noted]


def test_legacy_difference_string_is_parsed_into_fields(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("read-scaling", {})
    pair = {"arm": "primary-only-more-connections", "against": "primary-only", "differs": ["connections: 1 → 2 or 4"]}
    edit(run, lambda content: content.update(comparisons=[pair]), without=("seal",))
    (found,) = compare.comparisons(read_run(run.path))
    assert found.differs == [SettingDifference(thing="connections", before="1", after="2 or 4")]
    assert found.differences_text == "connections: 1 → 2 or 4"
    edit(run, lambda content: content["comparisons"][0].update(differs=["fewer"]))
    with pytest.raises(RunUnreadable, match=r"comparisons.0.differs.0.*'fewer'"):
        read_run(run.path)


def test_difference_fields_survive_separator_characters_in_values() -> None:
    node, other = "pg: 1 → old", {"block": 1, "arm": "replicas-round-robin", "nodes": ["pg2"]}
    (pair,) = list_comparisons("read-scaling", [a_load(nodes=[node]), a_load(**other)])
    (found,) = pair.as_json()["differs"]
    assert found == {"thing": "nodes that serve reads", "before": node, "after": "pg2"}


def test_differences_in_load_generators_and_cpu_limit_are_detected() -> None:
    base = {"vus": 10.0}
    other = {"block": 1, "arm": "replicas-round-robin", "nodes": ["pg2"], "connections": {"pg2": 4}}

    def differs(**facts: Any) -> list[str]:
        (pair,) = list_comparisons("read-scaling", [a_load(**base), a_load(**base | other | facts)])
        return [str(each) for each in pair.differs[1:]]

    figures = {"from_ns": 0, "warm_until_ns": 0, "to_ns": 1, "requests": 0}
    figures |= {"generator_cpu_percent": 1.0, "pool_busy_fraction": 0.5}
    assert differs() == []
    assert differs(vus=10.05) == []  # a mean over a ramp
    assert differs(vus=20.0) == ["load: 10 users → 20 users"]
    assert differs(vus=None, offered_per_s=1500.0, arrival="poisson") == ["load: 10 users → 1,500 requests/s, poisson"]
    assert differs(shards=[figures, figures]) == ["load generators: 1 → 2"]
    (difference,) = differs(node_cpus=0.25)
    assert re.search("CPUs.*no limit → 0.25", difference)


def test_sweep_blocks_are_paired_at_the_same_concurrency_level() -> None:
    blocks = []
    for turn, levels in enumerate(((1, 2, 4), (4, 2, 1))):
        for vus, (arm, node) in itertools.product(levels, (("primary-only", "pg1"), ("replicas-round-robin", "pg2"))):
            facts = {"block": len(blocks), "round": turn, "arm": arm, "vus": float(vus)}
            blocks.append(a_load(**facts, nodes=[node], connections={node: 4}))
    (pair,) = list_comparisons("concurrency-sweep", blocks[:-1])  # the last block was interrupted
    assert [(each.before, each.after) for each in pair.differs] == [("pg1", "pg2")]


def test_coordinated_omission_run_pairs_closed_with_open_loop_and_a_server_with_itself() -> None:
    closed, opened = {"vus": 16.0, "think_s": 0.01}, {"vus": None, "offered_per_s": 1500.0, "arrival": "constant"}
    blocks = [a_load(arm=CLOSED_LOOP, **closed), a_load(block=1, arm=OPEN_LOOP, **opened)]
    blocks += [a_load(block=2 + i, arm=arm, vus=16.0) for i, arm in enumerate(SELF_COMPARISON)]
    first, second = list_comparisons("measuring-honestly", blocks)
    assert [*map(str, first.differs)] == ["load: 1,500 requests/s, constant → 16 users who think 10 ms"]
    assert (second.arm, second.against, second.differs) == ("A again", "A", [])


@pytest.mark.slow
def test_quorum_commit_experiment_omits_comparisons_that_change_two_factors() -> None:
    found = list_comparisons("quorum-commit", costs(QuorumCommit.build({"levels": "off,on,remote_apply"})))
    assert ("FIRST 1/on", "async/off") not in [(pair.arm, pair.against) for pair in found]
    assert [(pair.arm, pair.against) for pair in found if pair.arm.startswith("FIRST")] == [
        ("FIRST 1/remote_apply", "FIRST 1/on")
    ]
    (local,) = [
        pair for pair in list_comparisons("quorum-commit", costs(QuorumCommit())) if pair.arm == "ANY 1/remote_write"
    ]
    assert local.against == "async/local"
    assert local.differences_text.partition(": ")[2] == "async → ANY 1"
