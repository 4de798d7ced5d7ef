"""Create the stored data of a release, using that release's code: minimal runs and a minimal cluster."""

import time

import labkit

CLUSTER = "kept"
ROWS = 50
USERS = 200

_LOAD = {"users": 1000, "vus": 8, "think_s": 0.05, "connections": 4, "workloads": "get-user"}
_LOAD |= {"rounds": 3, "duration_s": 1.5, "warmup_s": 0.2}
_DRILL = {"mode": "ANY 1", "level": "on", "writers": 2, "before_s": 0.3, "after_s": 0.2}
_SLOW_READ = "SELECT pg_sleep(0.02)"  # keeps the run small; a load with think time would not take turns


def store_load_tests() -> None:
    """Store the runs that the labs make: a comparison in turns, and writes with a kill, a failover and an audit."""
    with labkit.cluster(replicas=1) as cluster:
        targets = {"primary": "primary", "replicas": "replicas"}
        labkit.load_test(cluster, _SLOW_READ, on=targets, vus=4, duration_s=3, comparison="turns")
        with labkit.background_load(cluster, "insert", vus=2, think_s=0.01) as load:
            time.sleep(1)
            cluster.primary().kill()
            cluster.failover()
            time.sleep(0.5)
        labkit.audit(load.run, on=cluster)


def main() -> None:
    """Write the runs and the cluster to $LABKIT_DATA, and stop all servers."""
    labkit.read_scaling(labkit.ReadScaling.build(_LOAD))
    labkit.run_failover(labkit.Failover.build(_DRILL))
    store_load_tests()
    cluster = labkit.up(CLUSTER, 1)
    labkit.seed(cluster, labkit.DatasetSpec(USERS))
    with cluster.primary().connect() as connection:
        connection.execute(f"CREATE TABLE mine AS SELECT generate_series(1, {ROWS}) AS id")
    cluster.wait_for_catchup()
    labkit.down(CLUSTER)


if __name__ == "__main__":
    main()
