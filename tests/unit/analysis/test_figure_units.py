"""The units of the figures that a notebook stores."""

import pytest
from fixtures.synthetic_runs import shares_samples

import labkit
from labkit._internal import paths
from labkit.analysis.notebook_figures import build_figure_records
from labkit.results import layout

SAMPLES = {folder.parent.name: folder for folder in layout.list_runs(paths.sample_runs_folder())}


@shares_samples
@pytest.mark.slow
@pytest.mark.parametrize("experiment", SAMPLES)
def test_unit_is_the_one_that_the_measure_shows(experiment: str) -> None:
    run = labkit.open_run(SAMPLES[experiment])
    for figure in build_figure_records(run, run.answer):
        assert figure["unit"] == figure["measure"].rpartition(", ")[2]
