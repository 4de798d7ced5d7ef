"""Tells the user of a write load that commits wait for a synchronous replica that is not connected.

The load still runs: it may be meant to demonstrate that wait, and a backend may lower synchronous_commit for itself.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from labkit._internal.progress import print_notice
from labkit.clusters import stall_diagnosis
from labkit.clusters.cluster import Cluster
from labkit.errors import BadInput, ClusterError, LoadError, WaitTimeout
from labkit.kit.arguments import ValidatedLoadTest
from labkit.results.store import Run


def warn_about_waiting_commits(run: Run, request: ValidatedLoadTest) -> None:
    """Record and print a warning if the load's primary lacks the replicas that synchronous_standby_names asks for."""
    primaries = {node.name for node in run.record.nodes if node.role == "primary"}
    targets = {node.name for target in request.serving.values() for node in target.nodes}
    for name in sorted(primaries & targets):
        if cause := stall_diagnosis.diagnose_waiting_commits(request.cluster.node(name), deadline_s=0):
            run.update(waiting_commits=cause.reason)
            print_notice(f"Warning: {cause}")


@contextlib.contextmanager
def explain_failed_writes(cluster: Cluster) -> Iterator[None]:
    """If the block's writes fail while commits wait for a missing replica, begin the error with that fact."""
    try:
        yield
    except (BadInput, LoadError, WaitTimeout) as error:
        with contextlib.suppress(ClusterError):  # There may be no primary.
            if cause := stall_diagnosis.diagnose_waiting_commits(cluster.primary(), deadline_s=0):
                error.reason = f"{cause}. Meanwhile: {error.reason}"
        raise
