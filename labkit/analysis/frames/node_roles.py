"""The roles that each node had during a load, as chart legends show them."""

import itertools
from collections.abc import Iterable, Sequence

import pandas as pd

from labkit.analysis.frames.node_time_series import by_node
from labkit.results.store import Run

_MAX_ROLES = 4


def label_nodes(loads: Iterable[pd.DataFrame]) -> dict[str, str]:
    """Map each node to a label such as `pg2 (replica → primary)`, given the rows of `by_node` for each load.

    If a node's roles differ between the loads, the label lists each sequence: `pg2 (replica; replica → primary)`.
    Another container of a Compose project is always `backend (container)`.
    """
    sequences: dict[str, list[str]] = {}
    for load in loads:
        for node, roles in load.groupby("node", sort=False)["role"]:
            changes = [role for role, _ in itertools.groupby(roles)]
            fixed = [role for role in ("container", "process") if role in changes]
            sequences.setdefault(str(node), []).append(" → ".join(fixed or changes[-_MAX_ROLES:]))
    return {node: f"{node} ({'; '.join(dict.fromkeys(texts))})" for node, texts in sequences.items()}


def label_nodes_of_runs(runs: Sequence[Run]) -> dict[str, str]:
    """Map each node of load runs to its label from `label_nodes`, over all workloads and arms."""
    nodes = [node for run in runs for node in run.record.nodes]
    labels = {node.name: f"{node.name} ({node.role})" if node.role else node.name for node in nodes}
    loads = (load for run in runs for _, load in by_node(run).groupby(["workload", "arm"], sort=False))
    return labels | label_nodes(loads)
