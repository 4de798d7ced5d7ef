"""The entry point of the `failover` experiment, which runs all steps of the drill at once."""

from labkit.experiments.failover.drill import FailoverDrill
from labkit.experiments.failover.parameters import Failover
from labkit.results.store import Run


def run_failover(parameters: Failover) -> Run:
    """Start writers, fail the primary, promote a replica, audit every row, and rejoin the old primary.

    With `run_id`, return the recorded run instead. Raises LabkitError. If the failover would lose data, raises Refused
    (a ClusterError) and marks the run as failed.
    """
    return FailoverDrill(parameters.replace(by_hand=False)).run
