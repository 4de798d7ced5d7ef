"""A failover treats partitioned nodes as unresponsive, and leaves them running for their clients."""

from __future__ import annotations

import logging

import pytest

pytestmark = pytest.mark.usefixtures("small_clusters")


def test_unfenced_partitioned_nodes_serve_their_clients_during_every_step(own_cluster, caplog):
    pg1, pg2, pg3 = own_cluster.nodes
    pg1.sql("CREATE TABLE written (id serial)")
    own_cluster.wait_for_catchup()
    own_cluster.partition(pg1)
    own_cluster.partition(pg3)
    frozen_by_step = []

    def use_partitioned_nodes(_):
        frozen_by_step.append(pg1.is_frozen() or pg3.is_frozen())
        if not frozen_by_step[-1]:
            pg1.sql("INSERT INTO written DEFAULT VALUES")
        return True

    caplog.set_level(logging.INFO, "labkit")
    caplog.handler.addFilter(use_partitioned_nodes)  # the failover logs each step
    try:
        assert own_cluster.failover(fence=False) is pg2
    finally:
        caplog.handler.removeFilter(use_partitioned_nodes)
    assert len(frozen_by_step) > 5
    assert not any(frozen_by_step)
    assert own_cluster.roles() == {"pg1": "primary", "pg2": "primary", "pg3": "replica"}
    assert len(pg1.sql("TABLE written")) == len(frozen_by_step)
