"""The ways that reads take to replicas, on real servers: policies, limits of health and lag, and libpq's own choice."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import get_args

from fix_cluster import paused, write_wal
from fix_load import DATA, drive, in_background

from labkit.lab import dataset
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.cluster.sql import flush_wal
from labkit.lab.cluster.waiting import wait_until
from labkit.lab.load.arrivals import Closed
from labkit.lab.load.spec import LoadSpec
from labkit.lab.routing import Serving
from labkit.lab.routing.watch import watching
from labkit.lab.routing.ways import WatchedNodes, by_libpq
from labkit.names import Policy


def test_by_every_policy_and_by_libpq_all_replicas_answer(load: LoadSpec, seeded: Cluster) -> None:
    replicas = seeded.replicas()
    short = replace(load, duration_s=0.3, warmup_s=0.0, arrivals=Closed(20, think_s=0.01))
    ways = [Serving(replicas, 8, policy) for policy in get_args(Policy)]
    for number, way in enumerate([*ways, by_libpq(replicas, 20)]):
        spec = replace(short, targets=way.targets, part=load.part.with_name(f"{number}.parquet"))
        result, ops = drive(way.sends(spec))
        mine = ops[ops["start_ns"] >= result.from_ns]
        assert set(mine["node"]) == {"pg2", "pg3"}, way
        assert (mine["outcome"] == "ok").all()


def test_a_watched_replica_that_hangs_or_lags_is_asked_nothing_until_it_is_fit_again(
    load: LoadSpec, own_cluster: Cluster, tmp_path: Path
) -> None:
    dataset.seed(own_cluster, DATA)
    own_cluster.wait_for_catchup(20)
    primary, replicas = own_cluster.primary(), own_cluster.replicas()
    way = WatchedNodes(replicas, 8, route=tmp_path / "route")
    lagging, hanging = replicas

    def asked() -> set[str]:
        return set((tmp_path / "route").read_text(encoding="utf-8").split())

    def wait_for(names: set[str]) -> None:
        give_up = time.monotonic() + 10
        while asked() != names:
            assert time.monotonic() < give_up, f"{asked()} are asked, not {names}"
            time.sleep(0.01)

    with watching(own_cluster.nodes, replicas, tmp_path / "route", max_lag_bytes=100_000):
        until_told = replace(load, arrivals=Closed(20, think_s=0.01), duration_s=60, stop_file=tmp_path / "stop")
        ended = in_background(way.sends(replace(until_told, targets=way.targets, timeout_s=1)))
        wait_for({"pg2", "pg3"})
        with lagging.session() as connection:
            connection.execute("SELECT pg_wal_replay_pause()")
        write_wal(primary, 500)
        wait_for({hanging.name})
        lags_ns = time.monotonic_ns() - load.epoch_ns
        with lagging.session() as connection:
            connection.execute("SELECT pg_wal_replay_resume()")
        wait_for({"pg2", "pg3"})
        near_ns = time.monotonic_ns() - load.epoch_ns
        with paused(hanging):
            wait_for({lagging.name})
            hangs_ns = time.monotonic_ns() - load.epoch_ns
            with primary.session() as connection:
                flush_wal(connection)
        wait_for({"pg2", "pg3"})
        with hanging.session() as connection:
            now = connection.execute("SELECT now()").fetchone()
            asked = (
                "SELECT 1 FROM pg_stat_activity WHERE usename = 'labkit_app' AND query_start > %s + interval '0.2 s'"
            )
            wait_until(lambda: connection.execute(asked, now).fetchone(), 20, "it to be asked again")
        (tmp_path / "stop").touch()
        _, ops = ended()
    noticed_ns = 50_000_000
    while_behind = ops[ops["start_ns"].between(lags_ns + noticed_ns, near_ns - 300_000_000)]
    assert set(while_behind["node"]) <= {hanging.name}
    lost = ops[ops["outcome"] != "ok"]
    assert set(lost["node"]) <= {hanging.name}
    assert (lost["start_ns"] < hangs_ns + noticed_ns).all()
    assert set(ops["node"].tail(100)) == {"pg2", "pg3"}
