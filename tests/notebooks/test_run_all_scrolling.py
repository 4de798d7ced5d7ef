"""What a student sees after Run All, in a real JupyterLab."""

from pathlib import Path

import nbformat
import pytest
from fixtures.browser import Browser
from fixtures.optional_programs import needs

from benchmarks.jupyterlab import JupyterLab, launch_jupyterlab
from labkit._internal.notice_records import remove_notices

pytestmark = [pytest.mark.before_release, pytest.mark.slow, needs("chromium")]
START = """import os, time, labkit
job = labkit.start_lab(5, revision=1)

def run_step(name):
    print("line\\n" * 60)
    display(name)
    while not os.path.exists(name):
        time.sleep(0.05)
    os.remove(name)"""
SAVED_NOTEBOOK = "jupyterapp.shell.currentWidget.model.toString()"


def write_lab(file: Path) -> None:
    """Write a lab whose steps are screens apart, and each end when the test creates a file."""
    sources = (START, "run_step('first')", "input('Enter?')\nrun_step('second')", "'finding'", "job.finish()")
    cells = []
    for source in sources:
        tags = ["summary"] if source == "'finding'" else []
        cells += [
            nbformat.v4.new_markdown_cell("text\n\n" * 40),
            nbformat.v4.new_code_cell(source, metadata={"tags": tags}),
        ]
    kernel = {"kernelspec": {"name": "python3", "display_name": "Python 3"}}
    nbformat.write(nbformat.v4.new_notebook(cells=[*cells, nbformat.v4.new_code_cell()], metadata=kernel), file)


def is_on_screen(text: str) -> str:
    return f"""[...document.querySelectorAll('.jp-OutputArea-output')].some(each => each.textContent.includes({text!r})
        && each.getBoundingClientRect().bottom > 80 && each.getBoundingClientRect().bottom < innerHeight)"""


def assert_stays_in_place(lab: JupyterLab, condition: str) -> None:
    """Check a condition after the page's timers have had time to scroll."""
    lab.browser.evaluate("window.waited = false, setTimeout(() => (waited = true), 1000)")
    lab.until("waited", "the page's timers")
    assert lab.browser.evaluate(condition)


@pytest.mark.usefixtures("lab_data")
@pytest.mark.parametrize("windowing", ["contentVisibility", pytest.param("full", marks=pytest.mark.before_release)])
def test_run_all_follows_the_lab_until_the_student_scrolls(browser: Browser, tmp_path: Path, windowing: str) -> None:
    with launch_jupyterlab(browser, tmp_path, windowing) as lab:
        write_lab(lab.notebooks / "lab.ipynb")
        lab.open("lab.ipynb")
        lab.run_all()
        lab.until(is_on_screen("'first'"), "the first step to be on the screen")
        assert "javascript" not in browser.evaluate(SAVED_NOTEBOOK)
        browser.call("Input.dispatchMouseEvent", type="mouseWheel", x=500, y=400, deltaX=0, deltaY=-1000)
        lab.until(f"!{is_on_screen('first')}", "the wheel to scroll")
        assert_stays_in_place(lab, f"!{is_on_screen('first')}")
        browser.evaluate("void jupyterapp.commands.execute('notebook:interrupt-kernel')")
        lab.until(is_on_screen("KeyboardInterrupt"), "the error to be on the screen")
        lab.until("jupyterapp.shell.currentWidget.content.widgets[9].model.executionState !== 'running'", "the abort")

        (lab.notebooks / "first").touch()
        lab.run_all()
        lab.until(is_on_screen("Enter?"), "the prompt to be on the screen")
        lab.fill(".jp-Stdin-input", "done")
        browser.press("Enter")
        lab.until(is_on_screen("'second'"), "the second step to be on the screen")
        (lab.notebooks / "second").touch()
        lab.until(is_on_screen("'finding'"), "the finding to be on the screen")
        assert_stays_in_place(lab, is_on_screen("'finding'"))
        assert not remove_notices(nbformat.reads(browser.evaluate(SAVED_NOTEBOOK), 4).cells[1].outputs)
