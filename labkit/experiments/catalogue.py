"""The registry of experiments, and of the kinds of run that `labkit.importers` creates."""

import difflib
import importlib

from labkit.analysis.run_kinds import NonExperimentRunKind
from labkit.errors import BadInput
from labkit.experiments.experiment_declaration import Experiment
from labkit.results.schema import IMPORTED, RECORDING, Scalar

# The folder of each experiment. Update this list with `make generated`, not by hand.
_FOLDERS = (
    # generated: experiments
    "read_scaling",
    "cpu_budget",
    "measuring_honestly",
    "max_throughput",
    "concurrency_sweep",
    "streaming_replication",
    "read_consistency",
    "service",
    "routing",
    "quorum_commit",
    "failover",
    "durability_matrix",
    "promotion_crash",
    "managed_failover",
    # end of generated
)
_ALL: list[Experiment] = [
    importlib.import_module(f"{__package__}.{folder_name}.parameters").EXPERIMENT for folder_name in _FOLDERS
]
EXPERIMENTS = {experiment.name: experiment for experiment in _ALL}
RUN_KINDS = {
    IMPORTED: NonExperimentRunKind("labkit.importers.request_logs", "What do these requests show?", ("tool",)),
    RECORDING: NonExperimentRunKind(
        "labkit.importers.recording", "How did the cluster perform during this recording?", ("log",)
    ),
}


def get_experiment(name: str) -> Experiment:
    """Return the experiment with this name. Raises BadInput with a close match or the list of experiments."""
    if name in EXPERIMENTS:
        return EXPERIMENTS[name]
    close_matches = difflib.get_close_matches(name, EXPERIMENTS, n=1)
    hint = f"did you mean {close_matches[0]!r}?" if close_matches else f"there are: {', '.join(EXPERIMENTS)}"
    raise BadInput(f"unknown experiment {name!r}; {hint}")


def get_default_parameters(name: str) -> dict[str, Scalar]:
    """Return the default value of each parameter of an experiment."""
    return get_experiment(name).default_parameters
