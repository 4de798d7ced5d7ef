"""The failover replay in a report, tested in a browser: offline use, the slider and trial selection."""

import json
from pathlib import Path

import pytest
from fixtures.browser import Browser
from fixtures.optional_programs import needs
from fixtures.synthetic_runs import sample_of

import labkit
from labkit._internal import paths
from labkit.analysis import run_answers
from labkit.analysis.report import report
from labkit.clusters.waiting import wait_until
from labkit.results.store import Run, read_run

pytestmark = needs("chromium")
PICTURE = "document.querySelector('[data-labkit-replay] labkit-picture').shadowRoot"


def export_report(run: Run, folder: Path, *shown: str) -> Path:
    """Export the run's report from a notebook that has only the given outputs."""
    outputs = [{"output_type": "display_data", "data": {"text/html": each}, "metadata": {}} for each in shown]
    cells = [{"cell_type": "code", "metadata": {}, "source": "", "outputs": outputs}]
    (notebook := folder / "notebook.ipynb").write_text(json.dumps({"cells": cells, "metadata": {}}), encoding="utf-8")
    return report.write_run_report(
        notebook, folder / "report.html", run, run_answers.build_summary(run), run_answers.build_answer_chart(run)
    )


@pytest.fixture(scope="module")
def lossy() -> Run:
    runs = map(read_run, (paths.sample_runs_folder() / "failover").iterdir())
    return next(run for run in runs if not run.passed)


def text(browser: Browser) -> str:
    return browser.evaluate(f"[...{PICTURE}.children].map((each) => each.innerText).join(' ')").replace("\xa0", " ")


def point(browser: Browser, selector: str, across: float = 0.5) -> tuple[float, float]:
    browser.evaluate(f"{PICTURE}.querySelector({json.dumps(selector)}).scrollIntoView({{block: 'center'}})")
    box = browser.evaluate(f"{PICTURE}.querySelector({json.dumps(selector)}).getBoundingClientRect().toJSON()")
    return box["x"] + across * box["width"], box["y"] + box["height"] / 2


def wait_for_text(browser: Browser, words: str) -> None:
    wait_until(lambda: words in text(browser), 20, f"the replay to show {words!r}")


def test_slider_seeks_through_a_recorded_failover_offline(lossy: Run, browser: Browser, tmp_path: Path) -> None:
    (trial,) = lossy.trials
    assert trial.counts is not None
    page = export_report(lossy, tmp_path)
    assert page.stat().st_size < 200_000
    browser.call("Network.emulateNetworkConditions", offline=True, latency=0, downloadThroughput=0, uploadThroughput=0)
    browser.open(page, 1200)
    assert browser.evaluate("document.querySelector('#replay').getBoundingClientRect().top") < 900
    wait_for_text(browser, f"If it took over now: {trial.counts.lost:,} rows lost")
    browser.drag(point(browser, "[role=slider]"), point(browser, "[role=slider]", 0.1))
    wait_for_text(browser, f"{trial.old} takes the writes")
    assert f"{trial.counts.lost:,} rows lost" not in text(browser)
    browser.drag(point(browser, "[role=slider]", 0.1), point(browser, "[role=slider]", 0.9))
    wait_for_text(browser, f"{trial.counts.lost:,} acknowledged rows are lost")
    browser.emulate(400)
    wait_until(lambda: browser.evaluate("document.documentElement.scrollWidth") <= 400, 20, "the page to fit a phone")
    assert browser.console_errors == []
    assert set(browser.requests) == {page.as_uri()}


def test_button_switches_trial_and_a_cell_can_embed_a_second_replay(browser: Browser, tmp_path: Path) -> None:
    run = sample_of("durability-matrix")
    page = export_report(run, tmp_path, labkit.replay(run, trial=3).html())
    assert page.read_text(encoding="utf-8").count("globalThis.labkitPicture =") == 1
    browser.open(page, 1200)
    first, second, *_ = labkit.replay(run).clips
    wait_for_text(browser, first.note)
    browser.drag(at := point(browser, ".reels button:nth-child(2)"), at)
    wait_for_text(browser, second.note)
    started = (
        "[...document.querySelectorAll('[data-labkit-replay] labkit-picture')].filter((each) => each.shadowRoot).length"
    )
    assert browser.evaluate(started) == 2
    assert browser.console_errors == []
