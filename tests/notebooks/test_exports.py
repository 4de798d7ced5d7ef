"""Runs and lessons stay readable in every kind of HTML export that students may submit."""

import base64
import io
import os

import nbclient
import nbformat
import pytest
from bs4 import BeautifulSoup
from fixtures.html_exports import SOURCE, images_in_exports
from jupyter_client.manager import AsyncKernelManager
from jupyter_core.utils import run_sync
from matplotlib.colors import to_rgb
from matplotlib.image import imread
from nbconvert import HTMLExporter

from labkit._internal import paths
from labkit.analysis.html_charts import Bar, BarChart
from labkit.analysis.html_charts.markup import COLOURS
from labkit.course import outline
from labkit.experiments import catalogue
from labkit.results.store import RUN_MIME, RunStore

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def execute(tmp_path_factory):
    """Executes notebooks in one kernel, each without the variables of the one before."""
    manager = AsyncKernelManager()
    run_sync(manager.start_kernel)(env=os.environ | {"LABKIT_DATA": str(tmp_path_factory.mktemp("data"))})

    def run(notebook, *, in_person):
        notebook.cells.insert(0, nbformat.v4.new_code_cell("%reset -f"))
        client = nbclient.NotebookClient(notebook, km=manager, timeout=300, store_widget_state=False)
        client.on_notebook_start = lambda **_: setattr(client.kc, "allow_stdin", in_person)
        try:
            client.execute()
        finally:
            if client.kc is not None:
                client.kc.stop_channels()
        del notebook.cells[0]
        return notebook

    yield run
    run_sync(manager.shutdown_kernel)()


@pytest.mark.parametrize(
    ("experiments", "tables"),
    [(["read-scaling", "failover"], 0), pytest.param(catalogue.EXPERIMENTS, 2, marks=pytest.mark.before_release)],
    ids=["main", "all"],
)
def test_displayed_run_is_readable_in_exports_with_the_nbconvert_sanitizer(execute, experiments, tables):
    samples = RunStore(paths.sample_runs_folder())
    newest = [samples.root / samples.ids(experiment)[-1] for experiment in experiments]
    sources = ["import labkit", *(f"labkit.open_run({str(path)!r})" for path in newest)]
    notebook = execute(nbformat.v4.new_notebook(cells=list(map(nbformat.v4.new_code_cell, sources))), in_person=False)
    assert images_in_exports(notebook) >= len(newest) - tables  # some experiments answer with a table
    assert [cell.outputs[0].data[RUN_MIME]["path"] for cell in notebook.cells[1:]] == list(map(str, newest))
    page = BeautifulSoup(HTMLExporter(sanitize_html=True).from_notebook_node(notebook)[0], "html.parser").main
    assert set(SOURCE.findall(page.get_text())) <= {"</tbody>"}  # it adds that tag to every table, then escapes it


@pytest.mark.parametrize(
    ("in_person", "number", "sample"),
    [
        (True, 1, "bda1f1"),
        pytest.param(True, 11, "422c93", marks=pytest.mark.before_release),
        pytest.param(False, 1, "bda1f1", marks=[pytest.mark.long, pytest.mark.before_release]),
        pytest.param(False, 11, "422c93", marks=pytest.mark.long),
    ],
)
def test_a_lesson_is_readable_in_every_export(number, sample, in_person, execute):
    notebook = nbformat.read(outline.list_lesson_notebooks()[number], as_version=4)
    for cell in notebook.cells:
        cell.source = cell.source.replace('run_id = ""', f'run_id = "{sample}"')
    assert images_in_exports(execute(notebook, in_person=in_person)) >= 1


def test_bar_lengths_in_a_chart_image_are_proportional_to_their_values():
    chart = BarChart("$costs$ <b>", [Bar("one", 1.0, tone="blue"), Bar(r"$\three$", 3.0, tone="red")])
    (output,) = chart.to_cell_outputs()
    pixels = imread(io.BytesIO(base64.b64decode(output.data["image/png"])))[..., :3]
    blue, red = ((abs(pixels - to_rgb(COLOURS[tone])).max(axis=2) < 0.01).sum() for tone in ("blue", "red"))
    assert red / blue == pytest.approx(3, rel=0.05)
    assert "one 1" in output.metadata["image/png"]["alt"]
