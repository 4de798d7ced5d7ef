"""The HTML report's layout and controls, in a real browser."""

import json
import re
from pathlib import Path

import pytest
from fixtures.browser import Browser
from fixtures.optional_programs import needs
from fixtures.synthetic_runs import Recipe, build

import labkit
from labkit.results.store import Run

pytestmark = needs("chromium")
AREA = "#over-time + div .area"
HEADLINE = "#did-the-replicas-serve-more-requests table:not(.words)"
UNFOLD = "document.querySelectorAll('details').forEach((each) => { each.open = true; })"
BEYOND = """[...document.querySelectorAll("main *")].filter((each) => !each.closest(".scrolls, figure.drawn, svg"))
  .filter((each) => each.getBoundingClientRect().right > innerWidth + 1).map((each) => each.outerHTML.slice(0, 80))"""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return build(tmp_path_factory.mktemp("page") / "runs", Recipe(rates={("get-user", "primary-only"): 400.0}))


@pytest.fixture(scope="module")
def page(run: Run) -> Path:
    page = labkit.report(run)
    assert 'report.html">' in page._repr_html_(), "a notebook shows it as a link"
    return page


def shown(browser: Browser, selector: str) -> list[str]:
    """The text of the elements that can be seen."""
    found = f"[...document.querySelectorAll({json.dumps(selector)})]"
    return browser.evaluate(f"{found}.filter((each) => each.checkVisibility()).map((each) => each.textContent)")


def bottom(browser: Browser, selector: str) -> float:
    return browser.evaluate(f"document.querySelector({json.dumps(selector)}).getBoundingClientRect().bottom + scrollY")


def test_report_summary_fits_the_first_screen_and_the_page_fits_a_phone(page: Path, browser: Browser) -> None:
    browser.open(page, 1200)
    assert bottom(browser, ".onward") <= 800
    assert bottom(browser, "footer") <= 8 * 800
    browser.open(page, 400)
    assert bottom(browser, ".lk-answer figure") <= 800
    browser.evaluate(UNFOLD)
    assert browser.evaluate(BEYOND) == []
    assert browser.evaluate("document.documentElement.scrollWidth") == 400
    assert browser.console_errors == []
    assert set(browser.requests) == {page.as_uri()}


def test_tooltip_shows_the_correct_value_before_and_after_zooming(page: Path, browser: Browser, run: Run) -> None:
    seconds = (
        labkit.frames.per_second(run).query("workload == 'get-user' and arm == 'primary-only'").set_index("second")
    )

    def read(across: float) -> float:
        browser.move_mouse(browser.locate(AREA, across))
        second, rate = (float(re.sub(r"[^\d.]", "", line)) for line in shown(browser, ".tip div"))
        assert rate == pytest.approx(seconds["requests_per_s"][second], rel=0.005)
        return second

    browser.open(page, 1200)
    assert read(0.05) == 0.5
    ticks = shown(browser, f"{AREA} .x")
    browser.drag(browser.locate(AREA, 0.6), browser.locate(AREA, 0.85))
    assert read(0.05) == 3.5
    assert shown(browser, f"{AREA} .x") != ticks
    boxes = "[...document.querySelector('.panels').querySelectorAll('svg')].map((each) => each.viewBox.baseVal.width)"
    assert max(browser.evaluate(boxes)) < 3000, "all arms zoom together"
    browser.click(".back")
    assert read(0.05) == 0.5
    assert shown(browser, f"{AREA} .x") == ticks


def test_legend_toggles_arms_and_series(page: Path, browser: Browser) -> None:
    browser.open(page, 1200)
    browser.click(".arms [data-name='primary alone']")
    assert set(shown(browser, ".panels .name")) == {"replicas"}
    assert shown(browser, ".panels .y b"), "the other arm has the scale now"
    browser.click(".arms [data-name='primary alone']")
    assert set(shown(browser, ".panels .name")) == {"primary alone", "replicas"}
    browser.click(".legend [data-name=p99]")
    browser.move_mouse(browser.locate(".area:has([data-name=p99])"))
    assert [line.partition(":")[0] for line in shown(browser, ".tip div")[1:]] == ["p50", "p90"]


def test_link_opens_its_section_and_tables_can_be_sorted_and_copied(page: Path, browser: Browser) -> None:
    browser.open(page, 1200)
    assert shown(browser, HEADLINE) == []
    browser.click(".cards a")
    column = f"{HEADLINE} tbody td:first-of-type"
    before = shown(browser, column)
    values = sorted(float(text.replace(",", "")) for text in before)
    for wanted in (values, values[::-1]):
        browser.click(f"{HEADLINE} th:nth-child(3) .sort")
        assert [float(text.replace(",", "")) for text in shown(browser, column)] == wanted
    browser.click(f"{HEADLINE} th:nth-child(3) .sort")
    assert shown(browser, column) == before
    browser.evaluate("navigator.clipboard.writeText = async (text) => { window.copied = text; }")
    browser.click(f"{HEADLINE} tbody tr:nth-child(2) .copy")
    assert browser.evaluate("copied").split("\t")[:3] == ["get-user", "requests/s", before[1]]
    browser.click(".command .copy")
    assert browser.evaluate("copied").startswith("labkit run read-scaling")


def test_report_is_complete_without_javascript_and_in_print(page: Path, browser: Browser) -> None:
    browser.call("Emulation.setScriptExecutionDisabled", value=True)
    try:
        browser.open(page, 1200)
        assert shown(browser, "button") == []
        browser.click("nav a[href='#all-metrics-over-time']")
        (first,) = shown(browser, ".choice figcaption")
        browser.click(".choice label:last-of-type")
        (last,) = shown(browser, ".choice figcaption")
        assert first != last
        browser.emulate(1200, media="print")
        for selector in (".choice figcaption", ".section table"):
            assert len(shown(browser, selector)) == browser.evaluate(f"document.querySelectorAll('{selector}').length")
    finally:
        browser.call("Emulation.setScriptExecutionDisabled", value=False)
