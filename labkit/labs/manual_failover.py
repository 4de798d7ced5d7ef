"""The wait and the check that lab 2's failover by hand needs between its SQL statements."""

from collections.abc import Sequence

import pandas as pd

from labkit._internal.remedies import make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError

_RELOAD_DEADLINE_S = 30.0


def wait_for_mode(cluster: Cluster, mode: str) -> None:
    """Wait until pg_stat_replication has a synchronous replica, or for "async" has none. Raises WaitTimeout."""

    def is_in_effect() -> bool:
        is_async = all(row["sync_state"] == "async" for row in cluster._read_pg_stat_replication())
        return is_async == (mode == "async")

    wait_until(is_in_effect, _RELOAD_DEADLINE_S, f"pg_stat_replication to show the mode {mode}", cluster.primary())


def query_replicas(replicas: Sequence[Node], query: str) -> pd.DataFrame:
    """Return each replica's result of `query`, indexed by its name. Raises ClusterError if one has been promoted."""
    for replica in replicas:
        if replica.role() == "primary":
            reason = f"{replica.name} is already promoted, so the replicas are no longer as they were at the kill"
            raise ClusterError(reason, remedy=make_text_remedy("run all cells again"))
    return pd.concat({replica.name: replica.sql(query) for replica in replicas}).droplevel(1)
