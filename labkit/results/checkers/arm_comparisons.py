"""Selection of the pairs of arms (configurations) that a run compares, and the settings that differ in each pair.

A difference in results has a known cause only if exactly one setting differs. All code that compares arms takes its
pairs from here. A run stores them in run.json, and its report begins with them.
"""

import itertools
import math
from collections.abc import Hashable, Mapping, Sequence
from typing import get_args

from labkit._internal.names import (
    PRIMARY_ONLY,
    PRIMARY_ONLY_MORE_CONNECTIONS,
    REPLICAS,
    Policy,
    multiprocess_arm_name,
    service_bypass_arm_name,
)
from labkit._internal.number_formatting import format_quantity
from labkit._internal.sync_replication_setting import ASYNC, LEVELS, REMOTE_LEVELS
from labkit.results.schema import (
    ArmBackend,
    ArmComparison,
    Block,
    LoadBlock,
    QuorumCommitBlock,
    RouteBlock,
    SettingDifference,
)

Setting = str | float | None | tuple[str | float | None, ...]
Settings = Mapping[str, Setting]
SettingsByArm = Mapping[str, Mapping[Hashable, Settings]]
"""The settings of each block, as `settings[arm][workload, round, index in the round]`.

Blocks of different arms are compared if they have the same workload, round and index.
"""

NODES, CONNECTIONS = "nodes that serve reads", "connections"
# The names of two arms of the measuring-honestly experiment.
CLOSED_LOOP, OPEN_LOOP = "closed loop", "open, constant rate"
SELF_COMPARISON = ("A", "A again")  # the arm names of the A/A test, which compares a server with itself
ACCESS_PATH_LABEL, POLICY, ROUTE = "way to them", "policy", "route"
ROUND_ROBIN: Policy = "round-robin"  # the policy of a block that records none; the routing experiment's baseline arm
_RELATIVE_TOLERANCE = 0.01  # loads within 1 % count as equal, because a ramped load's mean users and rate vary


def list_comparisons(experiment: str, blocks: Sequence[Block]) -> list[ArmComparison]:
    """Return a run's comparisons in the order of its arms; none if the experiment compares no arms."""
    if commit_blocks := [block for block in blocks if isinstance(block, QuorumCommitBlock)]:
        return _list_commit_level_comparisons(commit_blocks)
    settings = _group_settings_by_arm(
        [block for block in blocks if isinstance(block, LoadBlock) and block.counts_in_results]
    )
    pairs = {
        "measuring-honestly": ((OPEN_LOOP, CLOSED_LOOP), SELF_COMPARISON),
        "service": _list_service_arm_pairs(settings),
        "routing": [(ROUND_ROBIN, arm) for arm in settings if arm != ROUND_ROBIN],
    }.get(experiment)
    if pairs is None:
        return pair_read_arms_with_baselines(settings)
    return [_compare_arms(settings, arm, against) for against, arm in pairs if {arm, against} <= settings.keys()]


def name_differing_backends(pairs: Sequence[ArmComparison], backends: Mapping[str, ArmBackend]) -> list[ArmComparison]:
    """Add the difference that the blocks of HTTP arms do not show: their addresses, or else their requests."""
    if not backends:
        return list(pairs)
    named = []
    for pair in pairs:
        before, after = backends[pair.against].url, backends[pair.arm].url
        difference = SettingDifference(thing="backend", before=before, after=after)
        if before == after:
            difference = SettingDifference(thing="requests", before=pair.against, after=pair.arm)
        named.append(pair.with_changes(differs=[*pair.differs, difference]))
    return named


def _list_service_arm_pairs(settings: SettingsByArm) -> list[tuple[str, str]]:
    """Return the (baseline, candidate) pairs of the `service` experiment.

    The arms of a pair differ in one thing: whether replicas serve the reads, whether requests go through the HTTP
    service, the service's process count, or its routing policy.
    """
    primary_arms, replica_arms = (
        (PRIMARY_ONLY, service_bypass_arm_name(PRIMARY_ONLY)),
        (REPLICAS, service_bypass_arm_name(REPLICAS)),
    )
    policies = [name for name in get_args(Policy) if name in settings and name != ROUND_ROBIN]
    processes = [
        (PRIMARY_ONLY, multiprocess_arm_name(PRIMARY_ONLY)),
        (multiprocess_arm_name(PRIMARY_ONLY), multiprocess_arm_name(REPLICAS)),
    ]
    return [
        *zip(primary_arms, replica_arms, strict=True),
        primary_arms[::-1],
        replica_arms[::-1],
        *processes,
        *((ROUND_ROBIN, name) for name in policies),
    ]


def pair_read_arms_with_baselines(settings: SettingsByArm) -> list[ArmComparison]:
    """Choose a baseline for each arm of a read experiment, and return the resulting comparisons.

    The arms are ordered: primary only, primary with more connections, then the others as given. An arm's baseline is
    the first arm before it that differs from it in exactly one setting. If there is no such arm, the baseline is the
    first arm of all.
    """
    order = sorted(
        settings, key=lambda arm: (arm != PRIMARY_ONLY, arm not in (PRIMARY_ONLY, PRIMARY_ONLY_MORE_CONNECTIONS))
    )
    by_arm = {}
    for i, arm in enumerate(order[1:], 1):
        candidates = [_compare_arms(settings, arm, against) for against in order[:i]]
        by_arm[arm] = next((candidate for candidate in candidates if len(candidate.differs) == 1), candidates[0])
    return [by_arm[arm] for arm in settings if arm in by_arm]


def _group_settings_by_arm(blocks: Sequence[LoadBlock]) -> SettingsByArm:
    settings: dict[str, dict[Hashable, Settings]] = {}
    for block in blocks:
        by_position = settings.setdefault(block.arm, {})
        # A sweep over load levels has several blocks per arm and round. Match them across arms by their order.
        positions = ((block.workload, block.round, n) for n in itertools.count())
        first_free = next(position for position in positions if position not in by_position)
        by_position[first_free] = _get_block_settings(block)
    return settings


def _get_block_settings(block: LoadBlock) -> Settings:
    total = sum((block.pools or block.connections).values())
    return _get_routing_settings(block) | {
        CONNECTIONS: f"{block.node_connections} to each node" if block.node_connections else total,
        "load": (block.vus, block.think_s, block.offered_per_s, block.arrival),
        "load generators": max(1, len(block.shards)),
        "processes of the service": len(block.connections) if block.pools else 1,
        "CPUs of a node": block.node_cpus,
    }


def _get_routing_settings(block: LoadBlock) -> dict[str, Setting]:
    if isinstance(block, RouteBlock):
        return {ROUTE: block.arm}  # Routing arms all read from the same replicas, so only the route differs.
    access_path = "through the service" if block.pools else "direct"
    return {NODES: ", ".join(block.nodes), ACCESS_PATH_LABEL: access_path, POLICY: block.policy or ROUND_ROBIN}


def _compare_arms(settings: SettingsByArm, arm: str, against: str) -> ArmComparison:
    candidate, baseline = settings[arm], settings[against]
    pairs = [(baseline[position], candidate[position]) for position in candidate if position in baseline]
    return ArmComparison(arm=arm, against=against, differs=_find_differences(pairs))


def _find_differences(pairs: Sequence[tuple[Settings, Settings]]) -> list[SettingDifference]:
    """Return each setting that differs in at least one of these (baseline, candidate) pairs of blocks."""
    differences = []
    for name in pairs[0][0] if pairs else ():
        differing = [
            (before[name], after[name]) for before, after in pairs if not _is_same_setting(before[name], after[name])
        ]
        if differing:
            before, after = (
                " or ".join(dict.fromkeys(map(_format_setting, values))) for values in zip(*differing, strict=True)
            )
            differences.append(SettingDifference(thing=name, before=before, after=after))
    return differences


def _is_same_setting(one: Setting, other: Setting) -> bool:
    if isinstance(one, tuple) and isinstance(other, tuple):
        return all(map(_is_same_setting, one, other, strict=False))
    if isinstance(one, int | float) and isinstance(other, int | float):
        return math.isclose(one, other, rel_tol=_RELATIVE_TOLERANCE)
    return one == other


def _format_setting(value: Setting) -> str:
    if isinstance(value, tuple):
        vus, think_s, rate, arrival = value
        if vus is None:
            return f"{_format_setting(rate)} requests/s, {arrival}"
        thinking = f" who think {1000 * float(think_s):.3g} ms" if think_s else ""
        return format_quantity(float(vus), "user") + thinking
    if isinstance(value, int | float):
        return f"{value:,.0f}" if value >= 100 or value == int(value) else f"{value:.3g}"
    return "no limit" if value is None else value


def _list_commit_level_comparisons(blocks: Sequence[QuorumCommitBlock]) -> list[ArmComparison]:
    """Compare each synchronous_commit level with the next lower level that was measured in the same replication mode.

    The lowest level of a synchronous mode, such as ANY 1, is compared with async/local.
    """
    levels_by_mode: dict[str, list[str]] = {}
    for block in sorted(blocks, key=lambda block: LEVELS.index(block.level)):
        levels = levels_by_mode.setdefault(block.mode, [])
        if block.level not in levels:
            levels.append(block.level)
    async_settings = [(ASYNC, level) for level in levels_by_mode.get(ASYNC, [])]
    steps = list(itertools.pairwise(async_settings))
    for mode in dict.fromkeys(block.mode for block in blocks if block.mode != ASYNC):
        steps += itertools.pairwise([*async_settings[-1:], *((mode, level) for level in levels_by_mode[mode])])
    candidates = [
        ArmComparison(arm="/".join(after), against="/".join(before), differs=_find_commit_differences(before, after))
        for before, after in steps
    ]
    # Drop pairs that differ in both the replication mode and synchronous_commit. Such pairs occur if the run did not
    # measure synchronous_commit = local.
    return [candidate for candidate in candidates if len(candidate.differs) == 1]


def _find_commit_differences(before: tuple[str, str], after: tuple[str, str]) -> list[SettingDifference]:
    (mode, level), (other_mode, other_level) = before, after
    if mode == ASYNC and level == "local" and other_level in REMOTE_LEVELS:
        # Without synchronous replicas, the remote levels behave like `local`, so only the mode really differs.
        level = other_level
    baseline = {"replicas that commits wait for": mode, "synchronous_commit": level}
    candidate = {"replicas that commits wait for": other_mode, "synchronous_commit": other_level}
    return _find_differences([(baseline, candidate)])
