"""Keeps the CPU limits of several nodes across a with-block that changes them."""

import contextlib
from collections.abc import Iterator, Sequence

from labkit._internal import interrupts
from labkit.clusters.capabilities import CpuLimitable
from labkit.clusters.node import Node
from labkit.errors import ClusterError


def get_cpu_limit(node: Node) -> float | None:
    """Return the CPUs to which a node is limited; None if it may use all cores, or cannot be limited."""
    return node.control.cpu_limit() if isinstance(node.control, CpuLimitable) else None


@contextlib.contextmanager
def keep_cpu_limits(nodes: Sequence[Node]) -> Iterator[None]:
    """Restore each node's CPU limit after the with-block, also after an error."""
    original_limits = {node: get_cpu_limit(node) for node in nodes}
    try:
        yield
    finally:
        with interrupts.defer_sigterm():
            for node, cpus in original_limits.items():
                with contextlib.suppress(ClusterError):  # if a node has died, still restore the others
                    if cpus != get_cpu_limit(node):
                        node.limit_cpu(cpus)
