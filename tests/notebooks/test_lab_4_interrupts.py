"""Lab 4 in a real JupyterLab: Run All after an interrupt during a read load, and after one during a kill."""

import os
import subprocess

import nbformat
import pytest
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.lab_4_cells import FIRST_LOADS, KILLS, ONE_QUERY
from fixtures.optional_programs import needs

import labkit
from benchmarks.jupyterlab import launch_jupyterlab
from labkit.clusters.waiting import wait_until
from labkit.labs.own_stack.example_stack import compose_example

pytestmark = [
    pytest.mark.before_release,
    pytest.mark.long,
    needs("chromium"),
    needs("docker"),
    pytest.mark.timeout(3 * HANG_DEADLINE_S),
]
NOTEBOOK = "labs/4_your_own_stack.ipynb"
SMALL_SIZES = [
    ('vus = "auto"', "vus = 4"),
    ("duration_s = 20", "duration_s = 3"),
    ("write_s = 10", "write_s = 1"),
    *ONE_QUERY,
]


@pytest.fixture
def project(monkeypatch):
    """Yield a name for the example, so that one which the developer has running is left alone."""
    monkeypatch.setenv("USERS", "2000")
    name = f"lab-4-interrupts-{os.getpid()}"
    yield name
    compose_example(name, "down --volumes --timeout=0")


def edit_notebook(path, edits):
    notebook = nbformat.read(path, as_version=4)
    for cell in notebook.cells:
        for old, new in edits:
            cell.source = cell.source.replace(old, new)
    nbformat.write(notebook, path)


def is_primary_killed(project):
    filters = [f"--filter=name={project}-db-primary", "--filter=exited=137"]
    return bool(subprocess.check_output(["docker", "ps", "--all", "--quiet", *filters]))


def is_busy(lab):
    return any(cell.is_running for cell in lab.cells())


def run_all(lab, interrupt_if=lambda: False):
    """Run all cells, until they end or the condition holds. Return those that have failed."""
    lab.run_all()
    wait_until(lambda: is_busy(lab), 60, "the cells to start")
    wait_until(lambda: not is_busy(lab) or interrupt_if(), HANG_DEADLINE_S, "the end or the interrupt", interval_s=0.5)
    if is_busy(lab):
        lab.browser.evaluate("void jupyterapp.commands.execute('notebook:interrupt-kernel')")
        wait_until(lambda: not is_busy(lab), 120, "the interrupt to end the cells", interval_s=0.5)
    return [cell for cell in lab.cells() if cell.error]


@pytest.mark.usefixtures("lab_data")
def test_run_all_finishes_the_lab_after_an_interrupt_of_a_read_load_and_of_a_kill(project, browser, tmp_path):
    def shows_live_chart():
        return browser.evaluate("deep('.jp-OutputArea-output', 'svg').length > 0")

    with launch_jupyterlab(browser, tmp_path) as lab:
        edit_notebook(lab.notebooks / NOTEBOOK, [("lab-4-example", project), *SMALL_SIZES])
        lab.open(NOTEBOOK)
        for code, condition in ((FIRST_LOADS, shows_live_chart), (KILLS, lambda: is_primary_killed(project))):
            (failed,) = run_all(lab, interrupt_if=condition)
            assert code in failed.source, failed.error
            assert "Interrupt" in failed.error

        assert not run_all(lab)
        assert "Acknowledged and lost rows" in lab.text(".jp-OutputArea")
        browser.evaluate("jupyterapp.shell.currentWidget.context.save().then(() => (window.isSaved = true)), 0")
        lab.until("window.isSaved", "the notebook to be saved")
        series = set(labkit.collect(lab.notebooks / NOTEBOOK)["series"])
        assert {"register, promoted node, async", "register, promoted node, ANY 1"} <= series
        lab.shut_down_kernels()
