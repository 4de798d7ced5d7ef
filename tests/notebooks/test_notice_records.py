"""labkit's notices are recorded invisibly in a notebook, and only recorded text is removed from its outputs."""

import copy
import subprocess
import sys
import warnings

import nbformat
import pytest
from fixtures.kernel_sockets import list_papermill_arguments
from fixtures.optional_programs import needs
from nbconvert import MarkdownExporter
from nbformat.v4 import new_code_cell, new_notebook, new_output

from benchmarks.jupyterlab import launch_jupyterlab
from labkit._internal.notice_records import NOTICE_MIME, RUNS_MIME, remove_notices
from labkit.clusters.waiting import wait_until

SETUP = """
import contextlib, io, logging, sys
from concurrent.futures import ThreadPoolExecutor
from labkit._internal import notices, progress, progress_displays
from labkit._internal.notices import log, log_notice, print_notice
progress_displays.DELAY_S = 0
"""
REMAINING_TEXT = {
    SETUP: "",
    "print('same\\nmine'); print_notice('same'); print('same')": "same\nmine\nsame\n",
    "print('mine', end=''); print_notice('два\\nlines'); print('next')": "mine\nnext\n",
    "print_notice('warning', in_hand_in=True); print_notice('warning', stderr=True)": "warning\n",
    "print('same')\nwith contextlib.redirect_stdout(io.StringIO()): print_notice('same')": "same\n",
    "%%capture --no-stdout\nprint_notice('notice')": "",
    "with ThreadPoolExecutor(4) as pool: pool.map(print_notice, [f'node {n}' for n in range(20)])": "",
    "with progress.Progress('load', 8, 's') as bar: bar.update(1); print('✓ load took 1 s')": "✓ load took 1 s\n",
    "log.warning('stale'); log_notice('restart %s', 'pg1')": "stale\n",
    "logging.basicConfig(); log_notice('100 %'); log.warning('stale')": "WARNING:labkit:stale\n",
}


def write_notebook(sources, file):
    kernel = {"kernelspec": {"name": "python3", "display_name": "Python 3", "language": "python"}}
    nbformat.write(new_notebook(cells=list(map(new_code_cell, sources)), metadata=kernel), file)


def read_remaining_text(notebook):
    cells = [cell for cell in notebook.cells if cell.source]
    return {cell.source: "".join(output.text for output in remove_notices(cell.outputs)) for cell in cells}


def record(text):
    return new_output("display_data", {NOTICE_MIME: {"text": text, "stream": "stdout", "whole_line": False}})


@pytest.mark.parametrize(
    ("outputs", "expected"),
    [
        (["load: 100 %, took 8 s\n"], "load: 100 %, took 8 s\n"),
        (["no", "tice\nmine\n", record("notice")], "mine\n"),
        (["node 1\nnode 12\nmine\n", record("node 1"), record("node 12")], "mine\n"),
        (["same\nmine: same\n", record("same")], "same\nmine: \n"),
        (["notice of 100\n", record("notice")], " of 100\n"),
        (["5 %\rnotice\n", record("notice"), "mine\n"], "5 %\r\nmine\n"),
        (["mine\n", record("cleared"), new_output("display_data", {RUNS_MIME: {}, "text/plain": ""})], "mine\n"),
    ],
)
def test_only_recorded_text_is_removed_and_the_input_is_unchanged(outputs, expected):
    outputs = [new_output("stream", text=each) if isinstance(each, str) else each for each in outputs]
    original = copy.deepcopy(outputs)
    assert [output.text for output in remove_notices(outputs)] == [expected]
    assert outputs == original


@pytest.mark.slow
def test_notices_are_recorded_invisibly_under_papermill(tmp_path):
    write_notebook(REMAINING_TEXT, file := tmp_path / "job.ipynb")
    command = [sys.executable, *list_papermill_arguments(), file, file, "--log-output"]
    log = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stderr
    nbformat.validate(notebook := nbformat.read(file, 4))
    assert read_remaining_text(notebook) == REMAINING_TEXT
    with warnings.catch_warnings(action="error", category=UserWarning):
        exported, _ = MarkdownExporter(exclude_input=True).from_notebook_node(notebook)
    assert log.count("restart pg1") == exported.count("restart pg1") == 1


@pytest.mark.before_release
@needs("chromium")
@pytest.mark.usefixtures("lab_data")
def test_notices_and_prompts_are_recorded_invisibly_in_jupyterlab(browser, tmp_path):
    expected = REMAINING_TEXT | {
        "print('5 %', end='\\r', flush=True); print_notice('notice'); print('mine')": "mine\n",
        "print('Kill 1'); notices.wait_for_enter('Kill '); print('Kill 2')": "Kill 1\nKill 2\n",
    }
    with launch_jupyterlab(browser, tmp_path) as lab:
        write_notebook(expected, file := lab.notebooks / "notices.ipynb")
        lab.open(file.name)
        browser.evaluate("void jupyterapp.commands.execute('notebook:run-all-cells')")
        lab.fill(".jp-Stdin-input", "yes")
        browser.press("Enter")
        lab.wait_for("Kill 2")
        records = "[...document.querySelectorAll('.jp-OutputArea-child:has(.jp-RenderedMarkdown)')]"
        heights = browser.evaluate(f"{records}.map(each => each.offsetHeight)")
        browser.evaluate("void jupyterapp.commands.execute('docmanager:save')")
        wait_until(lambda: file.read_text().count("Kill 2") == 2, 60, "the notebook to be saved")
    assert read_remaining_text(nbformat.read(file, 4)) == expected
    assert set(heights) == {0}
