"""The programs of kit_programs.py as a script. tests/installed/test_kit.py runs them on embedded servers."""

import os

import pytest
from fixtures.optional_programs import needs
from installed import kit_programs

import labkit

pytestmark = [pytest.mark.before_release, pytest.mark.timeout(900), pytest.mark.usefixtures("lab_data")]


@needs("docker")
def test_documented_library_example_programs_give_expected_results_in_docker(tmp_path):
    name = f"homework-{os.getpid()}"
    try:
        kit_programs.run_as_script(kit_programs.cells("docker", name), tmp_path)
    finally:
        labkit.down(name, provider="docker", purge=True)
