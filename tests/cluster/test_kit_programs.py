"""The programs of docs/kit.md as a script, on embedded servers and in Docker."""

import os

import pytest
from fix_programs import needs
from installed import kit_programs

import labkit


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("lab_data")
@pytest.mark.parametrize("provider", ["embedded", pytest.param("docker", marks=needs("docker"))])
def test_the_programs_give_their_results(provider, tmp_path):
    name = f"homework-{os.getpid()}"
    try:
        kit_programs.run_as_script(kit_programs.cells(provider, name), tmp_path)
    finally:
        labkit.down(name, provider=provider, purge=True)
