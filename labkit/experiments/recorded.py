"""The run that `run_id` names. Who only reads it imports nothing that drives, and may have no psycopg."""

from __future__ import annotations

from labkit._internal import paths
from labkit._internal.remedies import advice
from labkit.errors import BadInput
from labkit.experiments.server_parameters import OnServers
from labkit.results.store import Run, RunStore, open_run


def recorded(p: OnServers) -> Run:
    """The recorded run that the parameters name.

    Raises RunNotFound, RunUnreadable; BadInput if it is a run of another experiment.
    """
    run = open_run(p.run_id, p.experiment)
    if run.experiment != p.experiment:
        there_are = [name for root in (paths.sample_runs(), paths.runs()) for name in RunStore(root).ids(p.experiment)]
        helps = advice(f"of that one there are: {', '.join(there_are[-5:])}")
        wrong = f"run_id: {run.id} is a run of {run.experiment}, not of {p.experiment}"
        raise BadInput(wrong, remedy=helps if there_are else ())
    return run
