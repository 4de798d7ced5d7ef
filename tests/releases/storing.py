"""Create the stored data of a release, using that release's code: minimal runs and a minimal cluster."""

from __future__ import annotations

import labkit

CLUSTER = "kept"
ROWS = 50
USERS = 200

_LOAD = {"users": 1000, "vus": 8, "think_s": 0.05, "connections": 4, "workloads": "get-user"}
_LOAD |= {"rounds": 3, "duration_s": 1.5, "warmup_s": 0.2}
_DRILL = {"mode": "ANY 1", "level": "on", "writers": 2, "before_s": 0.3, "after_s": 0.2}


def main() -> None:
    """Write the runs and the cluster to $LABKIT_DATA, and stop all servers."""
    labkit.read_scaling(labkit.ReadScaling.build(_LOAD))
    labkit.run_failover(labkit.Failover.build(_DRILL))
    cluster = labkit.up(CLUSTER, 1)
    labkit.seed(cluster, labkit.DatasetSpec(USERS))
    with cluster.primary().connect() as connection:
        connection.execute(f"CREATE TABLE mine AS SELECT generate_series(1, {ROWS}) AS id")
    cluster.wait_for_catchup()
    labkit.down(CLUSTER)


if __name__ == "__main__":
    main()
