"""Checks that a load's targets have the seeded users table that a built-in read workload needs."""

from collections.abc import Mapping, Sequence

from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.loadgen import dataset
from labkit.loadgen.workloads import READ_WORKLOADS
from labkit.results.schema import SeedingStats


def find_required_users(
    cluster: Cluster, workload: str, targets: Mapping[str, list[Node]], problems: list[str]
) -> SeedingStats | None:
    """Return the seeded dataset that a built-in read workload needs, and append a problem if a target lacks it."""
    if workload not in READ_WORKLOADS or not targets:
        return None
    unseeded_replicas = _explain_unseeded_replicas(cluster, targets)
    problems += unseeded_replicas
    first = next(iter(targets.values()))[0]
    seeded = _find_seeded_users(cluster, first)
    if not seeded and not unseeded_replicas:
        hint = "`labkit.seed(cluster, users=100_000)` fills it"
        if first.is_standalone:
            hint += f" on the primary, and {first.name} needs a copy of it, such as from a subscription"
        problems.append(f"workload: {workload} needs an up-to-date users table with its generated rows; {hint}")
    return seeded


def _find_seeded_users(cluster: Cluster, node: Node) -> SeedingStats | None:
    """Return the seeded dataset on `node`. A subscriber's copy of the users table counts as the primary's dataset."""
    if (seeded := dataset.find_seeded_users(node)) or not node.is_standalone:
        return seeded
    with node.session() as connection:
        has_table = connection.execute("SELECT to_regclass('users')").fetchone() != (None,)
    return dataset.find_seeded_users(cluster.primary()) if has_table else None


def _explain_unseeded_replicas(cluster: Cluster, targets: Mapping[str, Sequence[Node]]) -> list[str]:
    """Return a problem for each target replica that lacks the primary's users table because its replay is held back."""
    nodes = {node.name: node for target_nodes in targets.values() for node in target_nodes}
    return [
        f"on: {name} has not replayed the seeding of the users table. {cause}"
        for name, cause in cluster._find_paused_or_delayed_replicas(nodes.values()).items()
        if (on_primary := dataset.find_seeded_users(cluster.primary()))
        and getattr(dataset.find_seeded_users(nodes[name]), "spec", None) != on_primary.spec
    ]
