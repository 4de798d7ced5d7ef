"""The kit's programs, with labkit installed from its wheel. `.ci/installed` runs this."""

import kit_programs
import nbclient
import nbformat
import pytest
from traitlets.config import Config

import labkit


@pytest.fixture(autouse=True)
def homework_is_removed():
    yield
    labkit.down("homework", purge=True)


def test_library_example_programs_run_in_a_notebook_and_show_each_figure_once(tmp_path):
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in kit_programs.cells()])
    # A parallel test could take a TCP port before the kernel binds it.
    config = Config(KernelManager={"transport": "ipc", "ip": str(tmp_path / "ipc")})
    nbclient.execute(notebook, timeout=600, config=config)
    images = [sum("image/png" in output.get("data", {}) for output in cell.outputs) for cell in notebook.cells[::2]]
    assert images == [2, 0, 1]
