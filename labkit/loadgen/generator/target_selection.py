"""Choosing the target of each request, among all nodes or among those named in a route file that may change."""

import itertools
import random
from collections.abc import Callable, Sequence
from pathlib import Path

from labkit._internal import files
from labkit._internal.names import Policy
from labkit.loadgen.generator.connections import NodeConnectionPool
from labkit.loadgen.generator.records import SUCCESS_CODE
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.routing.policies import NodePicker, make_node_picker, make_round_robin_picker, update_ewma
from labkit.loadgen.workloads.script.workload import ScriptWorkload

_POLICIES_THAT_COUNT_REQUESTS = ("least-in-flight", "two-random-choices")


class RouteFileNodePicker:
    """Reads the route file, which names the nodes that currently serve a load."""

    def __init__(
        self,
        path: Path,
        pools: Sequence[NodeConnectionPool],
        make_picker: Callable[[Sequence[NodeConnectionPool]], NodePicker],
    ) -> None:
        self._path, self._pools, self._make_picker = path, pools, make_picker
        self._file_version = (0, 0)
        self.serving: list[int] = []
        self.reload()

    def pick(self) -> int:
        """Return the index of the node for the next request, chosen by the policy among the nodes now in use."""
        return self.serving[self._pick()]

    def reload(self) -> bool:
        """Reread the file if it was modified, and return whether the set of listed nodes has changed."""
        stat = self._path.stat()
        version = (stat.st_mtime_ns, stat.st_ino)
        if version == self._file_version:
            return False
        names = self._path.read_text(encoding="utf-8").splitlines()
        self._file_version, previous = version, self.serving
        self.serving = [pool.index for pool in self._pools if pool.name in names]
        self._pick = self._make_picker([self._pools[index] for index in self.serving])
        return self.serving != previous


def write_route_file(path: Path, *names: str) -> None:
    """Tell a running load to send its requests to the named nodes. It notices the change within 10 ms."""
    files.write_atomically(path, "\n".join(names) + "\n", durable=False)


def build_node_picker_factory(spec: LoadSpec) -> Callable[[Sequence[NodeConnectionPool]], NodePicker]:
    """Return a function that takes connection pools and builds a picker, which chooses the pool for each request.

    The picker follows the load's routing policy, and is seeded for reproducibility. If the workload sends all writes to
    one node (`writer`), that node gets the share of requests that write, and the policy spreads the rest over the
    workload's `readers`. A writer that is also a reader gets an equal share of the reads under every policy, because
    its mix of scripts is computed from that share.
    """
    rng, load = random.Random(spec.seed), spec.workload
    if not isinstance(load, ScriptWorkload) or not load.writer:
        return lambda pools: _make_pool_picker(spec.policy, pools, rng)

    def split_reads_and_writes(pools: Sequence[NodeConnectionPool]) -> NodePicker:
        readers = [i for i, pool in enumerate(pools) if pool.name in load.readers]
        (writer,) = (i for i, pool in enumerate(pools) if pool.name == load.writer)
        replicas = [i for i in readers if i != writer]
        pick, write_share = _make_pool_picker(spec.policy, [pools[i] for i in replicas], rng), load.write_share
        is_read_for_writer = itertools.cycle([i == writer for i in readers]).__next__
        return lambda: writer if rng.random() < write_share or is_read_for_writer() else replicas[pick()]

    return split_reads_and_writes


def _make_pool_picker(policy: Policy, pools: Sequence[NodeConnectionPool], rng: random.Random) -> NodePicker:
    """Return the policy's picker. One that counts requests in flight is round-robin while a node returns errors.

    An error is usually faster than a result. The failing node would look idle, and attract almost every request.
    """
    pick_by_policy = make_node_picker(policy, pools, rng)
    if policy not in _POLICIES_THAT_COUNT_REQUESTS or len(pools) < 2:
        return pick_by_policy
    pick_round_robin = make_round_robin_picker(pools)

    def pick_node() -> int:
        for pool in pools:
            if pool.is_returning_errors:
                return pick_round_robin()
        return pick_by_policy()

    return pick_node


def add_latency_tracking(pack: Callable[..., None], pools: Sequence[NodeConnectionPool]) -> Callable[..., None]:
    """Wrap `pack`, which writes a request's record to a buffer, so that it also tracks each node's latency.

    Each successful request updates the moving average `latency_ns` of its node's pool.
    """

    def pack_record_and_track_latency(
        buffer: bytearray, at: int, start: int, wait: int, latency: int, rows: int, ended: int, node: int, script: int
    ) -> None:
        pack(buffer, at, start, wait, latency, rows, ended, node, script)
        if ended == SUCCESS_CODE:  # a fast error must not make a node look fast
            pools[node].latency_ns = update_ewma(pools[node].latency_ns, latency)

    return pack_record_and_track_latency
