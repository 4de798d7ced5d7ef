"""The roles that each node had during a load, as chart legends show them."""

from __future__ import annotations

import itertools
from collections.abc import Iterable

import pandas as pd

from labkit.analysis.frames.node_time_series import by_node
from labkit.analysis.frames.resource_samples import resources
from labkit.results.schema.events import ProbeFailed
from labkit.results.store import Run

_MAX_ROLES = 4


def label_nodes(loads: Iterable[pd.DataFrame]) -> dict[str, str]:
    """Map each node to a label such as `pg2 (replica → primary)`, given the rows of `by_node` for each load.

    If a node's roles differ between the loads, the label lists each sequence: `pg2 (replica; replica → primary)`.
    """
    sequences: dict[str, list[str]] = {}
    for load in loads:
        for node, roles in load.groupby("node", sort=False)["role"]:
            changes = [role for role, _ in itertools.groupby(roles)]
            sequences.setdefault(str(node), []).append(" → ".join(changes[-_MAX_ROLES:]))
    return {node: f"{node} ({'; '.join(dict.fromkeys(texts))})" for node, texts in sequences.items()}


def label_nodes_of_run(run: Run) -> dict[str, str]:
    """Map each node of a load run to its label from `label_nodes`, over all workloads and arms."""
    labels = {node.name: f"{node.name} ({node.role})" if node.role else node.name for node in run.record.nodes}
    samples = resources(run)
    roles = samples[samples["metric"] == "in_recovery"]
    sampled_primaries, sampled_replicas = (set(roles.loc[roles["value"] == value, "node"]) for value in (0, 1))
    primaries = {node.name for node in run.record.nodes if node.role == "primary"}
    has_changed = sampled_primaries - primaries or sampled_replicas & primaries
    if not has_changed and not any(event.probe == "server" for event in run.events_of(ProbeFailed)):
        return labels  # Skip `by_node`, which reads all requests again.
    return labels | label_nodes(load for _, load in by_node(run).groupby(["workload", "arm"], sort=False))
