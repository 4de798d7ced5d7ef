"""Writers on a cluster that others fail over, who claims to be its primary meanwhile, and what came of the rows."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import Any, Self

from labkit.checkers import acknowledged, outage, split_brain
from labkit.errors import ClusterError, LoadError
from labkit.experiments.managed_failover.parameters import ManagedFailover
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.cluster.node import Node
from labkit.lab.failover import readback
from labkit.lab.load import writing
from labkit.lab.load.shards import Generators
from labkit.lab.load.spec import Clients
from labkit.lab.load.writing import WriteLoad
from labkit.lab.managers.claims import Claims
from labkit.lab.managers.first_commits import FirstCommits
from labkit.lab.workloads.append_rows import AppendRows
from labkit.run.store import Run

_BEGUN_S = 40.0


class Observed(readback.TrialRecord):
    """A context manager: the writers begin with it, and at its end none is left. The table is there already."""

    def __init__(
        self,
        cluster: Cluster,
        run: Run,
        generators: Generators,
        p: ManagedFailover,
        workload: AppendRows,
        block: int,
        seed: int,
    ) -> None:
        super().__init__(run, block)
        self.cluster = cluster
        self.claims = Claims(cluster.nodes, run.epoch_ns)
        self._commits = FirstCommits(cluster.nodes, self.claims, workload.table, run.epoch_ns)
        self._generators, self._workload, self._seed, self._p = generators, workload, seed, p
        self._load: WriteLoad | None = None
        self._open = contextlib.ExitStack()

    def __enter__(self) -> Self:
        p = self._p
        with contextlib.ExitStack() as opened:
            opened.enter_context(self.claims)
            opened.enter_context(self._commits)
            load = writing.begin_clients(
                self.cluster,
                self.run,
                self._generators,
                self._workload,
                Clients(p.writers, p.lifetime_s),
                think_s=p.think_s,
                timeout_s=p.timeout_s,
                seed=self._seed,
                block=self.block,
            )
            opened.callback(writing.abandon, load, self._generators)
            load.wait_acknowledged(deadline_s=_BEGUN_S)
            self._load, self._open = load, opened.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._open.close()

    @property
    def load(self) -> WriteLoad:
        assert self._load is not None
        return self._load

    def go_on(self, duration_s: float, show: Callable[[float], None] = lambda _: None) -> None:
        """Let time go by under load; `show` is told how much has. Raises LoadError if the load ends meanwhile."""
        give_up = time.monotonic() + duration_s
        while (left_s := give_up - time.monotonic()) > 0:
            show(duration_s - left_s)
            if self.load.future.done():
                self.load.stop()
                raise LoadError("the write load ended before its time")
            time.sleep(min(left_s, 0.25))

    # --- the rows -----------------------------------------------------------------------------------------------------

    def read_second(self, node: Node) -> None:
        """Read what a node has that is not the last primary: before its manager takes that back. It may be gone."""
        with contextlib.suppress(ClusterError), node.session(connect_timeout=2) as connection:
            self.views["old"] = (node.name, *readback.rows(connection, self._workload.table))

    def all_facts(self, last: Node | None, why_none: str, fault_ns: int) -> dict[str, Any]:
        """What a block says of the rows and of the times. `last`: the last primary; None: that is unknown.

        After `end`. Raises RunUnreadable.
        """
        read_ns = self.run.now_ns()
        if last is not None:
            try:
                self.read_primary(last, self._workload.table)
            except ClusterError as error:
                why_none = f"{last.name} could not be read: {error.reason}"
        facts = self.facts(self.load, read_ns, why_none)
        return {
            **facts,
            **outage.longest(self.writes, fault_ns, facts["to_ns"]).as_json(),
            "postgresql": self.cluster.version,
            "seed": self._seed,
            "new": last.name if last else None,
            "fault_ns": fault_ns,
            "claims": self._commits.found(),
            "acknowledged": acknowledged.spans(self.writes, self.present),
            "split_brain": split_brain.find(self.writes, self.present),
        }
