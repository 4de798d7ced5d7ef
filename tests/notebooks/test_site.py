"""The class site: every page is opened from disk in a browser, at phone and desktop widths."""

import json
import math
import os
import re
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

import nbformat
import pytest
from bs4 import BeautifulSoup
from fixtures.browser import Browser
from fixtures.command_line import invoke
from fixtures.notebook_cells import smallest_px
from fixtures.optional_programs import needs
from nbformat.v4 import new_code_cell, new_notebook, new_output
from sphinx.search.en import SearchEnglish

from labkit import compare, frames, plots
from labkit._internal import paths
from labkit.analysis import run_kinds
from labkit.analysis.report import report, run_report
from labkit.course.site import build, gallery, notebook_cache
from labkit.course.site.run_collection import SAMPLES_MACHINE, RunWithMachineName, UnreadableRun, collect_runs
from labkit.errors import BadInput
from labkit.experiments import catalogue
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.results.store import Run, RunStore, read_run

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]  # the first test waits for the site to be built
WIDTHS = (400, 1200)
THEMES = ("light", "dark")
SAMPLE, MEASURED = (
    next(path for path in RunStore(paths.sample_runs_folder()).paths() if path.parent.name == name)
    for name in ("promotion-crash", "quorum-commit")
)
# Scrollable elements and off-screen menus may extend beyond the viewport.
OVERFLOWING = """[...document.querySelectorAll("main *, article *")]
  .filter((each) => !each.closest("pre, .scrolls, .table-wrapper, figure"))
  .filter((each) => each.getBoundingClientRect().right > innerWidth + 1).map((each) => each.outerHTML.slice(0, 80))"""
# The WCAG 2.1 contrast ratio between an element and its background.
CONTRAST = """
  const numbers = (colour) => colour.match(/[\\d.]+/g)
    .map((each, i) => each * (colour.startsWith("color(") && i < 3 ? 255 : 1));
  const light = (colour) => colour.slice(0, 3).map((each) => each / 255)
    .map((each) => each <= 0.03928 ? each / 12.92 : ((each + 0.055) / 1.055) ** 2.4)
    .reduce((sum, each, i) => sum + each * [0.2126, 0.7152, 0.0722][i], 0);
  const behind = (each) => {
    const colour = each ? numbers(getComputedStyle(each).backgroundColor) : [255, 255, 255];
    return colour.length < 4 || colour[3] === 1 ? colour : behind(each.parentElement);
  };
  const contrast = (each, colour, back) => {
    const seen = getComputedStyle(each).opacity * (numbers(colour)[3] ?? 1);
    const ink = numbers(colour).slice(0, 3).map((part, i) => part * seen + back[i] * (1 - seen));
    const [dark, bright] = [light(ink), light(back)].sort((a, b) => a - b);
    return (bright + 0.05) / (dark + 0.05);
  };"""
# Text needs 4.5 to 1, and 3 to 1 if it is large (1.4.3).
TOO_FAINT = """(() => {CONTRAST
  const is_read = (each) => each.getClientRects().length
    && [...each.childNodes].some((node) => node.nodeType === 3 && node.textContent.trim());
  return [...document.querySelectorAll("main *, article *")].filter(is_read).filter((each) => {
    const style = getComputedStyle(each), size = parseFloat(style.fontSize);
    const least = size >= 24 || (size >= 18.6 && style.fontWeight >= 700) ? 3 : 4.5;
    return contrast(each, each instanceof SVGElement ? style.fill : style.color, behind(each)) < least;
  }).map((each) => each.outerHTML.slice(0, 80));
})()""".replace("CONTRAST", CONTRAST)
# Graphics need 3 to 1 (1.4.11).
FAINTEST_DOT = """(() => {CONTRAST
  return Math.min(...[...document.querySelectorAll("#strips .dot")]
    .map((each) => contrast(each, getComputedStyle(each).backgroundColor, behind(each.parentElement))));
})()""".replace("CONTRAST", CONTRAST)
SKIPPED_HEADINGS = """[...document.querySelectorAll("h1, h2, h3, h4, h5, h6")]
  .filter((each, i, all) => i && each.tagName[1] - all[i - 1].tagName[1] > 1).map((each) => each.outerHTML)"""
MAY_SCROLL = 'document.querySelectorAll(".beyond-page, .beyond-phone, figure.wide")'
SCROLL_HINTS = f"""[...{MAY_SCROLL}]
  .map((each) => getComputedStyle(each, "::before").content).filter((said) => said !== "none")"""
# Text that would end a block of Markdown, a script or a line, wherever it is not escaped.
HOSTILE = "a\n```\n````\n```{literalinclude} /etc/passwd\n```\n<!--<script></script>\u2028\x85`"
TOOLTIPS = "[...document.querySelectorAll('figure title')].map((title) => title.textContent)"
HOVERED_TOOLTIPS = """[...document.querySelectorAll("figure title")].map((title) => {
  title.parentElement.scrollIntoView({ block: "center" });
  const { x, y, width, height } = title.parentElement.getBoundingClientRect();
  return document.elementFromPoint(x + width / 2, y + height / 2).closest("g:has(> title)")?.textContent.trim();
})"""
UNFOLD = "document.querySelectorAll('details.section').forEach((each) => { each.open = true; })"
ARTICLE = re.compile(r'(.*?<article role="main"[^>]*>)(.*)(</article>.*)', re.DOTALL)
SCRIPT_OR_STYLE = re.compile(r'<script.*?</script>|<style.*?</style>|<link rel="stylesheet"[^>]*>', re.DOTALL)
FOCUSED = "getComputedStyle(document.activeElement).outlineStyle"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a site from two samples that render quickly, and from the runs of two students.

    Ann's run has text that would break an unescaped page, and her `latest` is a folder instead of a symlink. Ben's
    run.json is truncated.
    """
    folder = tmp_path_factory.mktemp("site")
    for sample in (SAMPLE, MEASURED):
        copy(sample, folder / "sample")
    for student in ("ann", "ben"):
        copy(MEASURED, folder / "class" / student)
    measured = folder / "class" / "ann" / MEASURED.parent.name
    record = json.loads((measured / MEASURED.name / "run.json").read_text(encoding="utf-8"))
    record["parameters"] |= {"cluster": HOSTILE, "note": math.nan}
    del record["seal"]
    (measured / MEASURED.name / "run.json").write_text(json.dumps(record), encoding="utf-8")
    shutil.copytree(measured / MEASURED.name, measured / "latest")
    os.truncate(folder / "class" / "ben" / MEASURED.parent.name / MEASURED.name / "run.json", 1000)
    (folder / "out").mkdir()
    (folder / "link").symlink_to("out")
    (measured / "signal.py").write_text("raise SystemExit('what was handed in is executed')")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(measured)
        patch.setattr(SearchEnglish, "stem", cache(SearchEnglish.stem))  # Sphinx stems a word again on every page
        patch.setattr(paths, "sample_runs_folder", lambda: folder / "sample")
        patch.setenv("LABKIT_DATA", str(folder / "data"))
        said = invoke("site", str(folder / "class"), "-o", str(folder / "link"), "--own", "ann")
    truncated, *warnings, page = (
        line for line in said.output.splitlines() if not line.startswith(("rendering runs", "writing rep"))
    )
    assert not warnings, said.output
    assert truncated.startswith(f"ben, {MEASURED.parent.name}/{MEASURED.name}: cannot be read: run.json is not JSON")
    assert page == f"site  {folder / 'out' / 'index.html'}"
    return folder / "out"


def copy(run: Path, store: Path) -> None:
    shutil.copytree(run, store / run.parent.name / run.name, ignore=lambda *_: ["derived"])


def lesson(run: Run) -> str:
    return catalogue.get_experiment(run.experiment).notebook_path.stem


def elements(page: Path) -> list[tuple[str, dict[str, str | None]]]:
    """Return all elements of a page, with their attributes."""
    found = []
    parser = HTMLParser()
    parser.handle_starttag = lambda name, given: found.append((name, dict(given)))  # type: ignore[method-assign]
    parser.feed(page.read_text(encoding="utf-8"))
    return found


def test_every_internal_link_and_anchor_resolves(site: Path) -> None:
    pages = {page: elements(page) for page in site.rglob("*.html")}
    assert len(pages) > 30
    places = {page: {given["id"] for _, given in found if "id" in given} for page, found in pages.items()}
    wrong = []
    for page, found in pages.items():
        for name, given in found:
            if name not in ("a", "img", "link", "script"):
                continue
            link = urlsplit(given.get("href") or given.get("src") or "")
            if link.scheme:
                assert name == "a" or link.scheme == "data", f"{page} loads {link.geturl()}"
                continue
            there = (page.parent / unquote(link.path)).resolve() if link.path else page
            if not there.exists() or (link.fragment and there in pages and link.fragment not in places[there]):
                wrong.append(f"{page.relative_to(site)}: {link.geturl()}")
    assert wrong == []


def joined(pages: Iterable[Path], folder: Path) -> Iterator[Path]:
    """Join the articles of Sphinx's pages that have the same folder, scripts and styles, and yield the pages to open.

    Chromium needs more CPU to load a page than to lay out its article.
    """
    alike = defaultdict(list)
    for page in pages:
        text = page.read_text(encoding="utf-8")
        if parts := ARTICLE.fullmatch(text):
            alike[page.parent, *SCRIPT_OR_STYLE.findall(text)].append((page, parts))
        else:
            yield page
    for (first, parts), *others in alike.values():
        if not others:
            yield first
            continue
        head = parts[1].replace("<head>", f'<head><base href="{first.as_uri()}">', 1)
        page = folder / f"{first.parent.name}-{first.stem}-and-{len(others)}-more.html"
        page.write_text("".join([head, parts[2], *(other[2] for _, other in others), parts[3]]), encoding="utf-8")
        yield page


@pytest.mark.before_release
@needs("chromium")
def test_pages_fit_the_viewport_are_accessible_and_log_no_console_errors(
    site: Path, browser: Browser, tmp_path: Path
) -> None:
    """On a phone in the light theme, and on a wide screen in the dark one."""
    pages = {str(page.relative_to(site)): page for page in sorted(site.rglob("*.html"))}
    report = f"runs/{SAMPLES_MACHINE}/{MEASURED.parent.name}-{MEASURED.name}.html"
    with_figures = {name for name, page in pages.items() if 'role="img"' in page.read_text(encoding="utf-8")}
    assert with_figures - {"runs.html"} == {
        "notebooks/10_quorum_commit.html",
        report,
        report.replace(SAMPLES_MACHINE, "ann"),
    }
    prose = joined((page for name, page in pages.items() if name not in with_figures), tmp_path)
    for name, page in [*((name, pages[name]) for name in sorted(with_figures)), *((page.name, page) for page in prose)]:
        browser.open(page, WIDTHS[0])
        browser.evaluate(UNFOLD)
        assert name not in with_figures - {"runs.html"} or browser.evaluate(SCROLL_HINTS) != []
        for width, theme in zip(WIDTHS, THEMES, strict=True):
            browser.emulate(width, theme)
            assert browser.evaluate(OVERFLOWING) == [], f"{name} at {width} px"
            assert browser.evaluate(TOO_FAINT) == [], f"{name}, {theme}"
        assert browser.evaluate(SKIPPED_HEADINGS) == [], name
        browser.press("Tab")
        assert browser.evaluate(FOCUSED) != "none", f"the focus is not seen on {name}"
        if browser.evaluate(f"{MAY_SCROLL}.length"):
            browser.emulate(WIDTHS[0], media="print")
            assert browser.evaluate(SCROLL_HINTS) == [], f"paper does not scroll: {name}"
    assert browser.console_errors == []
    assert [url for url in browser.requests if not re.match("file:|data:", url)] == []


def test_sample_report_shows_its_summary_and_legible_figures(site: Path) -> None:
    """Text in figures is at least 9 px high on a narrow page."""
    for sample in map(read_run, (SAMPLE, MEASURED)):
        (page,) = (site / "runs" / SAMPLES_MACHINE).glob(f"{sample.experiment}-*.html")
        text = page.read_text(encoding="utf-8")
        for each in (page, site / "runs.html", site / "notebooks" / f"{lesson(sample)}.html"):
            shown = BeautifulSoup(each.read_text(encoding="utf-8"), "html.parser").select(".says")
            assert any(sample.answer.heading.replace("`", "") in " ".join(said.text.split()) for said in shown), each
        for figure in re.findall(r'<figure class="drawn.*?</svg>', text, re.DOTALL):
            assert smallest_px(figure, 400) >= 9


@pytest.mark.before_release
@needs("chromium")
def test_gallery_filters_runs_and_preselects_the_machine_of_the_user(site: Path, browser: Browser) -> None:
    browser.open(site / "runs.html", 1200)
    assert browser.evaluate("spread.elements.own.value") == "ann"
    assert browser.evaluate("document.getElementById('count').textContent") == "4 of 4 runs"
    host = "runs.find((run) => run.machine === 'ann').host"
    for name, value, shown in (("host", host, 3), ("machine", "'ann'", 1), ("from", "'2100-01-01'", 0)):
        browser.evaluate(f"filters.elements.{name}.value = {value}")
        browser.evaluate("filters.dispatchEvent(new Event('input'))")
        assert browser.evaluate("document.getElementById('count').textContent") == f"{shown} of 4 runs", name


def test_unreadable_run_gets_a_card_with_the_reason(site: Path) -> None:
    page = BeautifulSoup((site / "runs.html").read_text(encoding="utf-8"), "html.parser")
    (card,) = (card for card in page.find_all("article", class_="card") if "unreadable" in card.text)
    assert f"{MEASURED.parent.name}/{MEASURED.name}" in card.h2.text
    assert "ben" in card.text
    assert "not JSON" in card.text


@needs("chromium")
def test_hovering_over_a_bar_shows_its_value(recorded_run: Run, browser: Browser, tmp_path: Path) -> None:
    """Use a standalone report. Text in figures must have the same contrast as other text."""
    rounds = frames.rounds(recorded_run)
    sheets = [plots.headline(rounds, rounds[:0]), plots.differences(compare.arms(recorded_run))]
    drawn = [new_output("display_data", data, metadata=more) for data, more in (s._repr_mimebundle_() for s in sheets)]
    nbformat.write(new_notebook(cells=[new_code_cell("figures", outputs=drawn)]), tmp_path / "drawn.ipynb")
    page = report.export_notebook_as_html(tmp_path / "drawn.ipynb", tmp_path / "drawn.html")
    for width in WIDTHS:
        browser.open(page, width)
        browser.evaluate(UNFOLD)
        assert browser.evaluate(HOVERED_TOOLTIPS) == browser.evaluate(TOOLTIPS) != []
        assert browser.evaluate(TOO_FAINT) == []
        assert browser.evaluate("document.documentElement.scrollWidth") == width


@pytest.mark.before_release
@needs("chromium")
def test_gallery_compares_two_runs_and_plots_the_distribution_of_all(site: Path, browser: Browser) -> None:
    browser.open(site / "runs.html", 1200)
    boxes = browser.evaluate("[...document.querySelectorAll('.choose input')].map((box) => box.ariaLabel)")
    assert len(set(boxes)) == 3, "each checkbox has its own label"
    browser.evaluate(
        "comparable.filter((card) => runs[card.dataset.run].experiment === 'quorum-commit')"
        ".forEach((card) => card.querySelector('.choose input').click())"
    )
    assert browser.evaluate("document.querySelectorAll('#compared .sides h3').length") == 2
    said = browser.evaluate("document.getElementById('compared').textContent")
    assert read_run(MEASURED).answer.short in said
    assert "commits per second" in said
    assert HOSTILE.replace("\x85", r"\x85") in said, "markup and control characters are escaped"
    assert browser.evaluate("runs.find((run) => run.machine === 'ann').parameters.note") == "NaN"
    browser.evaluate("spread.elements.experiment.value = 'quorum-commit'")
    browser.evaluate("spread.dispatchEvent(new Event('input'))")
    assert "2 runs on 2 machines" in browser.evaluate("document.getElementById('strips').textContent")
    rows = browser.evaluate("document.querySelectorAll('#strips .strip').length")
    assert browser.evaluate("document.querySelectorAll('#strips .own').length") == rows > 0
    for theme in THEMES:
        browser.emulate(1200, theme)
        assert browser.evaluate(FAINTEST_DOT) >= 3


@needs("chromium")
def test_report_is_exported_as_pdf(site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Reuse a page that the site has already rendered."""
    (page,) = (site / "runs" / SAMPLES_MACHINE).glob(f"{MEASURED.parent.name}-*.html")
    drawn = Path(shutil.copy(page, tmp_path))
    monkeypatch.setattr(run_report, "report", lambda *_: drawn)
    done = invoke("report", str(MEASURED), "--pdf", "-o", str(tmp_path / "mine.pdf"))
    assert Path(done.output.split()[-1]).resolve() == tmp_path / "mine.pdf"
    assert (tmp_path / "mine.pdf").read_bytes().startswith(b"%PDF")


def test_collect_treats_each_student_folder_as_one_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "sample_runs_folder", lambda: tmp_path / "sample")
    sample = tmp_path / "sample" / SAMPLE.parent.name / SAMPLE.name
    copy(MEASURED, tmp_path / "sample")
    for store in ("sample", "class/ann", "class/ben/data/runs", "alone", "dan/data/runs"):
        copy(SAMPLE, tmp_path / store)
    shutil.copytree(SAMPLE, tmp_path / "class" / "cy" / SAMPLE.name)
    (tmp_path / "class" / "eve").symlink_to("/")
    found = collect_runs([str(tmp_path / name) for name in ("class", "alone", "dan/data/runs")])
    assert {each.machine for each in found} == {SAMPLES_MACHINE, "ann", "ben", "cy", "eve", "alone", "dan"}
    (linked,) = (each for each in found if isinstance(each, UnreadableRun))
    assert linked.machine == "eve"
    assert "link" in linked.reason
    samples = {each.path: SAMPLES_MACHINE for each in collect_runs([])}
    for name in (sample, sample.parent, paths.sample_runs_folder()):
        assert {each.path: each.machine for each in collect_runs([str(name)])} == samples, (
            "a sample stays a sample when named explicitly"
        )
    (tmp_path / "empty").mkdir()
    with pytest.raises(BadInput) as refused:
        collect_runs([str(tmp_path / "empty"), "nowhere"])
    assert len(refused.value.problems) == 2


def test_card_shows_running_instead_of_a_verdict_until_the_run_completes(
    make_run: Callable[..., Run], tmp_path: Path
) -> None:
    run, notebook = make_run(rounds=1, workloads=("get-user",), wrong=3, status="measured"), tmp_path / "drawn.ipynb"
    nbformat.write(new_notebook(), notebook)
    with run.hold_lock():
        assert (
            gallery.write_report_and_build_card(RunWithMachineName(run, "ann"), notebook, tmp_path).state == "running"
        )
    run.set_status("complete")
    assert gallery.write_report_and_build_card(RunWithMachineName(run, "ann"), notebook, tmp_path).state == "not valid"


def test_notebook_cache_key_changes_only_with_rendering_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "PACKAGE", tmp_path)
    digests = [notebook_cache._source_digest.__wrapped__()]
    for name, affects_rendering in (
        ("_internal/number_formatting.py", True),
        ("analysis/matplotlib_plots/style.py", True),
        ("cli/report_commands.py", False),
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("changed = True")
        digests.append(notebook_cache._source_digest.__wrapped__())
        assert (digests[-1] != digests[-2]) == affects_rendering, name


def test_failed_lesson_is_reported_and_its_notebook_is_still_published(tmp_path: Path) -> None:
    notebook, shown = catalogue.get_experiment(MEASURED.parent.name).notebook_path, {"run_id": read_run(MEASURED)}
    failed = {notebook_cache.make_notebook_job(notebook, shown): "its kernel died"}
    lacks = build._write_lessons(tmp_path, {notebook: shown}, failed)
    (lacking,) = lacks
    assert "10_quorum_commit.ipynb" in lacking
    assert "kernel died" in lacking
    assert (tmp_path / "notebooks" / "10_quorum_commit.ipynb").exists()


def test_interrupted_build_keeps_the_previous_site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "data"))
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "index.html").write_text("of last week")
    with pytest.raises(FileNotFoundError):
        build._replace_site(tmp_path / "half", tmp_path / "site", tmp_path / "old")
    assert (tmp_path / "site" / "index.html").read_text() == "of last week"


def test_site_command_refuses_an_unrelated_output_folder_and_an_unknown_machine_name(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("mine")
    refused = invoke("site", "-o", str(tmp_path), "--own", "ane")
    assert refused.exit_code == 2
    assert "--own ane" in refused.output
    assert "something other" in refused.output


@pytest.mark.parametrize(
    "sample", list(RunStore(paths.sample_runs_folder()).paths()), ids=lambda path: path.parent.name
)
def test_rerun_command_reproduces_the_parameters_of_a_run(sample: Path) -> None:
    run = read_run(sample)
    words = re.findall(r"-p ('[^']+'|\S+)", run_kinds.get_run_kind(run).build_rerun_command(run))
    given = dict(word.strip("'").split("=", 1) for word in words)
    kind = EXPERIMENTS[run.experiment].parameters
    known = {name: value for name, value in run.parameters.items() if name in kind.model_fields and name != "run_id"}
    assert kind.build(given).as_dict().items() >= known.items()
