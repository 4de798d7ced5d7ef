"""Which replicas are eligible to serve reads, given their last polled status."""

from hypothesis import given
from hypothesis import strategies as st

from labkit.experiments.routing.replica_watcher import select_eligible_replicas
from labkit.loadgen.routing.node_polling import NodeStatus

REPLICAS = ["pg2", "pg3", "pg4"]
SEEN = st.builds(NodeStatus, at_s=st.floats(0, 10), is_replica=st.booleans(), lsn=st.integers(0, 100))


@given(seen=st.dictionaries(st.sampled_from(["pg1", *REPLICAS]), SEEN), limit=st.none() | st.integers(0, 50))
def test_ineligible_replicas_are_used_only_when_none_is_eligible(
    seen: dict[str, NodeStatus], limit: int | None
) -> None:
    found = select_eligible_replicas(seen, REPLICAS, now_s=10, silent_s=5, max_lag_bytes=limit)
    assert found
    assert set(found) <= set(REPLICAS)
    answering = [name for name in REPLICAS if name in seen and seen[name].is_replica and seen[name].at_s >= 5]
    newest = max((last.lsn for last in seen.values()), default=0)
    near = [name for name in answering if limit is None or newest - seen[name].lsn <= limit]
    assert found == (near or answering or REPLICAS)
