"""Lookup of the run that `run_id` names. It is separate from run_setup.py so that reading a run needs no psycopg."""

from labkit._internal import paths
from labkit._internal.remedies import make_text_remedy
from labkit.errors import BadInput
from labkit.kit.parameters.server_parameters import ServerParameters
from labkit.results.store import Run, RunStore, open_run


def open_recorded_run(p: ServerParameters) -> Run:
    """Open the recorded run that `p.run_id` names.

    Raises RunNotFound, RunUnreadable, or BadInput if the run belongs to another experiment.
    """
    run = open_run(p.run_id, p.experiment)
    if run.experiment != p.experiment:
        available = [
            name
            for root in (paths.sample_runs_folder(), paths.runs_folder())
            for name in RunStore(root).ids(p.experiment)
        ]
        remedy = make_text_remedy(f"runs of that experiment: {', '.join(available[-5:])}")
        message = f"run_id: {run.id} is a run of {run.experiment}, not of {p.experiment}"
        raise BadInput(message, remedy=remedy if available else ())
    return run
