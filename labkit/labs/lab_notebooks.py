"""The list of the shipped lab notebooks."""

from pathlib import Path

from labkit._internal import paths

LABS = (
    "1_read_replicas.ipynb",
    "2_quorum_and_failover.ipynb",
    "3_your_own_experiment.ipynb",
    "4_your_own_stack.ipynb",
    "5_build_it_by_hand.ipynb",
    "6_search_index.ipynb",
)


def list_lab_notebooks() -> list[Path]:
    """Return the paths of the shipped lab notebooks, which use only labkit's API, pandas and matplotlib."""
    return [paths.notebooks_folder() / paths.LABS / lab for lab in LABS]
