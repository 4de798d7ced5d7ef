"""The programs of docs/python.md show the expected differences in speed."""

import os

import pytest
from fixtures.optional_programs import needs
from installed import kit_programs

import labkit


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("lab_data")
@pytest.mark.parametrize("provider", ["embedded", pytest.param("docker", marks=needs("docker"))])
def test_kit_programs_show_the_documented_speed_differences(provider, tmp_path, monkeypatch):
    monkeypatch.setitem(kit_programs.SHORTER, "1_000_000", "300_000")
    name = f"homework-{os.getpid()}"
    try:
        kit_programs.run_as_script(kit_programs.cells(provider, name, with_speed=True), tmp_path)
    finally:
        labkit.down(name, provider=provider, purge=True)
