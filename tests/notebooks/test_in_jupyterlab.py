"""A student's first minutes in a real JupyterLab, by clicking."""

from pathlib import Path

import nbformat
import pytest
from fixtures.browser import Browser
from fixtures.command_line import invoke
from fixtures.optional_programs import needs

from benchmarks.jupyterlab import launch_jupyterlab
from labkit._internal import paths
from labkit.clusters.waiting import wait_until

pytestmark = [pytest.mark.before_release, pytest.mark.long, needs("chromium")]
CELLS = (
    "import labkit\nlabkit.playground()",
    'labkit.exercises("01", labkit.open_run("bda1f1"))',
)
# As in a busy browser: anywidget's 2 s for loading a widget are over before it is loaded.
FIRST_WIDGET_TIMES_OUT = """{
    const timeout = AbortSignal.timeout;
    AbortSignal.timeout = ms => {
        if (ms !== 2000 || window.timedOut) return timeout.call(AbortSignal, ms);
        window.timedOut = true;
        const controller = new AbortController();
        queueMicrotask(() => controller.abort());
        return controller.signal;
    };
    undefined;
}"""


def servers() -> set[str]:
    return {path.name for path in paths.clusters_folder().glob("tmp-of-*")}


def test_playground_failover_and_an_exercise_work_in_jupyterlab(
    browser: Browser, lab_data: Path, tmp_path: Path
) -> None:
    assert paths.data_folder().is_relative_to(lab_data)
    before = servers()
    with launch_jupyterlab(browser, tmp_path) as lab:
        cells = [nbformat.v4.new_code_cell(source) for source in CELLS]
        kernel = {"kernelspec": {"name": "python3", "display_name": "Python 3"}}
        nbformat.write(nbformat.v4.new_notebook(cells=cells, metadata=kernel), lab.notebooks / "first.ipynb")
        lab.open("first.ipynb")
        lab.browser.evaluate(FIRST_WIDGET_TIMES_OUT)
        lab.run(0)
        assert lab.until("window.timedOut", "anywidget to ask for its timeout")
        lab.click("Pull the plug")
        lab.click("takes over")
        lab.wait_for("took over")

        lab.run(1)
        lab.click("Find the queue")
        lab.fill("input[name=PERCENT]", "<b>5</b>")
        lab.click("Check")
        lab.wait_for("'<b>5</b>' is not a number")
        lab.fill("input[name=PERCENT]", "5")
        lab.click("Check")
        lab.wait_for("Not yet: this run does not show")
        assert "Hint:" not in lab.text()
        lab.click("Hint")
        lab.wait_for("Hint:")
        users, connections = (float(cell.replace(",", "")) for cell in lab.text(".lk-ex td").split("\n")[1:3])
        lab.fill("input[name=PERCENT]", f"{100 * (1 - connections / users):.0f}")
        lab.click("Check")
        lab.wait_for("A model solution")
        assert not any(cell.error for cell in lab.cells())
        assert servers() > before

        lab.shut_down_kernels()
        wait_until(lambda: servers() == before, 60, "the servers to end with the kernel")
    assert [line for line in invoke("exercise").output.splitlines() if "find-the-queue" in line][-1].endswith("solved")


def is_on_screen(selector: str, text: str) -> str:
    return f"""[...document.querySelectorAll({selector!r})].some(each => each.textContent.includes({text!r})
        && each.getBoundingClientRect().bottom > 80 && each.getBoundingClientRect().bottom < innerHeight)"""


@pytest.mark.usefixtures("lab_data")
def test_lab_shows_errors_explains_its_deleted_cluster_and_links_to_sections(browser: Browser, tmp_path: Path) -> None:
    sources = (
        "import labkit\ncluster_name = 'in-jupyterlab'\n1 / (len(In) - 2)",  # fails only the first time
        "job = labkit.start_lab(5, revision=1)\ncluster = labkit.up(cluster_name, replicas=0)",
        "labkit.load_test(cluster, 'SELECT 1', vus=1, duration_s=0.5);",
        "labkit.down(cluster_name, purge=True)\njob.finish()",
    )
    cells = [nbformat.v4.new_code_cell(source) for source in sources]
    cells += map(nbformat.v4.new_markdown_cell, ("text\n\n" * 100, "[exports](../docs/papermill.md#exports)"))
    kernel = {"kernelspec": {"name": "python3", "display_name": "Python 3"}}
    with launch_jupyterlab(browser, tmp_path) as lab:
        nbformat.write(nbformat.v4.new_notebook(cells=cells, metadata=kernel), lab.notebooks / "lab.ipynb")
        lab.open("lab.ipynb")
        browser.evaluate("void jupyterapp.commands.execute('notebook:run-all-cells')")
        lab.until(is_on_screen(".jp-OutputArea-output", "ZeroDivisionError"), "the error to be on the screen")
        assert "javascript" not in browser.evaluate("jupyterapp.shell.currentWidget.model.toString()")

        for number in (0, 1, 3):
            lab.run(number)
        lab.start_cell(2)
        lab.wait_for("deleted its cluster in-jupyterlab. To start it again, run the cell with `labkit.start_lab`")
        for number in (1, 2, 3):
            lab.run(number)

        lab.click("exports", within=".jp-MarkdownCell")
        lab.until(is_on_screen(".jp-MarkdownViewer :is(h2, h3)", "Exports"), "the section to be on the screen")
