"""A lab's revision, by which `labkit.start_lab` refuses a copy that is too old or too new."""

import re

import nbformat
import pytest
from releases import labs

import labkit
from generate.saved_labs import find_saved_labs
from labkit.kit.parameters.notebook_parameters import read_literal_assignments
from labkit.labs import lab_notebooks
from labkit.labs.lab_parameters import LAB_PARAMETERS
from labkit.labs.lab_reservation import RESERVATIONS

pytestmark = pytest.mark.quick


def read_lab(file):
    """Return a lab's revision, and the names in its parameter cell."""
    cells = nbformat.read(file, as_version=4).cells
    (parameters,) = (cell.source for cell in cells if "parameters" in cell.metadata.get("tags", []))
    return labs.read_revision(cells), read_literal_assignments(parameters).keys()


@pytest.mark.parametrize("number", LAB_PARAMETERS)
def test_lab_passes_the_newest_supported_revision(number):
    revision, _ = read_lab(lab_notebooks.list_lab_notebooks()[number - 1])
    assert revision == max(LAB_PARAMETERS[number].supported_revisions)


@pytest.mark.parametrize("number", find_saved_labs())
def test_revision_is_raised_once_if_the_parameters_differ_from_the_last_release(number):
    last_revision, last_names = read_lab(find_saved_labs()[number])
    revision, names = read_lab(lab_notebooks.list_lab_notebooks()[number - 1])
    assert revision in (last_revision, last_revision + 1)
    assert names == last_names or revision > last_revision


@pytest.mark.parametrize("revision", [99, 0, "1", 1.5, True])
def test_unknown_revision_is_refused_with_the_advice_to_upgrade(revision):
    with pytest.raises(labkit.BadInput, match=f"revision {re.escape(repr(revision))} .*upgrade labkit"):
        exec("labkit.start_lab(2, revision=revision)", {"labkit": labkit, "revision": revision})


@pytest.mark.parametrize("arguments", [*map(str, LAB_PARAMETERS), "1, revision=1", "4, revision=1", "4, revision=2"])
def test_outdated_copy_is_refused_before_its_parameters_and_told_how_to_get_the_current_lab(arguments):
    reserved = set(RESERVATIONS)
    with pytest.raises(labkit.BadInput, match=r"(?s)too old.*`labkit lab \. --copy-only`.*move your .*answers"):
        exec(f"labkit.start_lab({arguments})", {"labkit": labkit, "duration_s": "soon"})
    assert set(RESERVATIONS) == reserved
