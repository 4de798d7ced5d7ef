"""The frames of a cluster and of a new run with a kill can be saved."""

import pytest
from releases import saving

import labkit


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*samples failed")  # the kill can interrupt a sampled query
@pytest.mark.usefixtures("lab_data")
def test_frames_of_a_cluster_and_of_a_load_with_a_kill_can_be_saved():
    with labkit.cluster(replicas=0) as cluster:
        node = cluster.primary()
        with labkit.background_load(cluster, "insert", rate=20, sample={"one": "SELECT 1"}) as load:
            load.wait_for_acknowledged(25)
            node.kill()
        node.start()
        labkit.audit(load.run, cluster)
        frames = {
            "sql": node.sql("SELECT pg_current_wal_lsn(), now(), 1.5 AS number"),
            "log": node.log(),
            "replication_setup": cluster.replication_setup(),
            "samples": load.run.samples("one"),
            "side_by_side": labkit.frames.side_by_side({"before": load.run, "after": load.run}),
        }
    frames |= saving.build_frames(load.run, saving.list_frame_functions())
    assert frames.keys() >= set(saving.RUN_METHODS)
    assert "kill pg1" in frames["labkit.Run.events"].what.tolist()
    assert saving.find_parquet_errors(frames) == {}
