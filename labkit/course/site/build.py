"""Builds the static site with Sphinx from the documentation, lessons, API reference and run gallery."""

import contextlib
import io
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

from pydantic import BaseModel

from labkit._internal import files, paths, progress
from labkit._internal.remedies import Remedy
from labkit.analysis import run_kinds
from labkit.analysis.html_charts import read_style_sheet
from labkit.course.outline import list_lesson_notebooks
from labkit.course.site import api_reference, doc_pages, gallery, lessons, notebook_cache
from labkit.course.site.gallery import RunCard
from labkit.course.site.notebook_cache import NotebookJob
from labkit.course.site.run_collection import LOCAL_MACHINE, SAMPLES_MACHINE, RunWithMachineName, UnreadableRun
from labkit.errors import BadInput, LabkitError
from labkit.labs.lab_notebooks import list_lab_notebooks
from labkit.results.store import Run

_HERE = Path(__file__).parent
_SPHINX_MARKER = ".buildinfo"  # Sphinx writes this file into every output directory
# Wait this long for another process to finish replacing a site, which normally takes only a moment.
_SWAP_LOCK_TIMEOUT_S = 10.0
_ANSI_COLOURS = re.compile(r"\x1b\[[\d;]*m")
_SPHINX_SETTINGS: dict[str, Any] = {
    "project": "labkit",
    "html_title": "labkit",
    "extensions": ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"],
    # Parse .ipynb files as Markdown. A lesson's page keeps its notebook's file name, so that links to the notebook lead
    # to the page.
    "source_suffix": {".md": "markdown", ".ipynb": "markdown"},
    "root_doc": "index",
    "html_theme": "furo",
    "html_css_files": ["site.css", "charts.css"],
    # Omit Sphinx's alphabetical index: it is too wide for a phone, and the search finds more.
    "html_use_index": False,
    "html_show_sourcelink": False,
    "html_copy_source": False,
    "html_show_copyright": False,
    "html_show_search_summary": False,  # summaries fetch pages, which browsers forbid for file:// URLs
    "default_role": "code",  # docstrings write code between single backticks
    "smartquotes": False,
    "autodoc_typehints": "signature",
    "autodoc_member_order": "bysource",
    "myst_heading_anchors": 4,
    # Pygments' SQL lacks PostgreSQL's parameters, such as $1. Sphinx then highlights the rest of the statement.
    "suppress_warnings": ["misc.highlighting_failure"],
}


def build_site(
    collected: Sequence[RunWithMachineName | UnreadableRun], output: Path, own: str = LOCAL_MACHINE
) -> tuple[Path, list[str]]:
    """Build the static site in the folder `output`, with a report for each collected run. Replace any site there.

    The gallery highlights the runs of the machine named `own`. Return the path of the index page and a list of
    warnings, which cover missing content and Sphinx's own messages.

    Raises BadInput if `output` contains anything but a site, and LabkitError if Sphinx is not installed.
    """
    try:
        from sphinx.application import Sphinx
    except ImportError as error:
        install = Remedy("install", packages="furo myst-parser sphinx")
        raise LabkitError("Sphinx, which builds the site, is not installed", remedy=install) from error
    output = output.resolve()
    if output.exists() and (not output.is_dir() or (any(output.iterdir()) and not (output / _SPHINX_MARKER).exists())):
        raise BadInput(f"{output} contains something other than a site: specify a new folder", subject="command")
    runs = [entry for entry in collected if isinstance(entry, RunWithMachineName)]
    samples = [entry.run for entry in runs if entry.machine == SAMPLES_MACHINE]
    course = {lesson: lessons.choose_sample_runs(lesson, samples) for lesson in list_lesson_notebooks()}
    course |= {lab: {} for lab in list_lab_notebooks()}
    output.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f".{output.name}-", dir=output.parent) as folder:
        source, extra, new_site, old = (Path(folder) / name for name in ("source", "extra", "site", "old"))
        source.mkdir()
        extra.mkdir()
        lesson_jobs = [notebook_cache.make_notebook_job(lesson, shown) for lesson, shown in course.items() if shown]
        outputs = notebook_cache.execute_notebooks([*map(_make_report_job, runs), *lesson_jobs])
        cards = _write_reports(runs, outputs, extra / "runs")
        cards += [gallery.build_unreadable_run_card(entry) for entry in collected if isinstance(entry, UnreadableRun)]
        problems = [f"{card.machine}, {card.id}: {card.heading}" for card in cards if not card.page]
        pages = doc_pages.copy_pages(source)
        sample_reports = {card.id: card.page for card in cards if card.machine == SAMPLES_MACHINE and card.page}
        doc_pages.link_run_ids_to_reports(source, sample_reports)
        problems += _write_lessons(source, course, outputs)
        _write_index(source, pages)
        gallery.write_gallery_page(source / "runs.md", cards, own)
        warnings = io.StringIO()
        charts = Path(folder) / "charts.css"
        charts.write_text(read_style_sheet(), encoding="utf-8")
        settings = _SPHINX_SETTINGS | {
            "html_extra_path": [str(extra)],
            "html_static_path": [str(_HERE / "static"), str(charts)],
        }
        with _preserve_pydantic_annotations():
            doctrees = Path(folder) / "doctrees"
            Sphinx(source, None, new_site, doctrees, "html", settings, status=None, warning=warnings).build()
        new_site.chmod(0o755)
        _replace_site(new_site, output, old)
    sphinx_lines = _ANSI_COLOURS.sub("", warnings.getvalue()).replace(folder, "").splitlines()
    return output / "index.html", [*problems, *(line for line in sphinx_lines if line.strip())]


@contextlib.contextmanager
def _preserve_pydantic_annotations() -> Iterator[None]:
    """Restore BaseModel's annotations on exit.

    Sphinx adds annotations to the base classes of a documented class, after which pydantic cannot read runs.
    """
    before = dict(BaseModel.__annotations__)
    try:
        yield
    finally:
        BaseModel.__annotations__ = before


def _replace_site(new_site: Path, output: Path, old: Path) -> None:
    """Move the site in `output` to `old`, and `new_site` to `output`. Undo the first move if the second one fails."""
    busy = LabkitError(f"{output} is being replaced by another process")
    with files.hold_lock(paths.data_folder() / "site" / "swap.lock", lambda _: busy, _SWAP_LOCK_TIMEOUT_S):
        try:
            if output.exists():
                output.rename(old)
            new_site.rename(output)
        finally:
            if old.exists() and not output.exists():
                old.rename(output)


def _make_report_job(entry: RunWithMachineName) -> NotebookJob:
    return notebook_cache.make_notebook_job(run_kinds.get_run_kind(entry.run).report_template, {"run_id": entry.run})


def _write_reports(
    runs: Sequence[RunWithMachineName], outputs: Mapping[NotebookJob, Path | str], folder: Path
) -> list[RunCard]:
    cards: list[RunCard] = []
    with progress.Progress("writing reports", len(runs), "reports") as bar:
        for entry in runs:
            cards.append(gallery.write_report_and_build_card(entry, outputs[_make_report_job(entry)], folder))
            bar.update(len(cards))
    return cards


def _write_lessons(
    source: Path, course: Mapping[Path, Mapping[str, Run]], outputs: Mapping[NotebookJob, Path | str]
) -> list[str]:
    """Write each lesson's page. Include cell outputs if its notebook was executed successfully on sample runs.

    Return a warning for each lesson that failed to execute.
    """
    problems: list[str] = []
    for notebook, runs in course.items():
        page = source / notebook.relative_to(paths.project_folder())
        executed = outputs.get(notebook_cache.make_notebook_job(notebook, runs))
        if isinstance(executed, Path):
            reports = ((run.id, gallery.report_path(RunWithMachineName(run, SAMPLES_MACHINE))) for run in runs.values())
            shown = [lessons.LessonRunLink(run, quote(f"../runs/{report}", safe="/.")) for run, report in reports]
            lessons.write_lesson_page(executed, page, shown)
        else:
            lessons.write_lesson_page(notebook, page, [])
            problems += [f"{notebook.name} is shown without results: {executed}"] if executed else []
    return problems


def _write_index(source: Path, pages: list[str]) -> None:
    """Write the API reference, and append the sidebar's tables of contents to index.md."""
    (source / "names").mkdir()
    reference = {f"names/{name}": text for name, text in api_reference.render_pages().items()}
    for name, text in reference.items():
        (source / name).write_text(text, encoding="utf-8")
    course = [name for name in pages if name.endswith(".ipynb")]
    docs = [name for name in pages if name.startswith("docs/")]
    captions = {
        "Labs": sorted(name for name in course if Path(name).parent.name == paths.LABS),
        "Lessons": sorted(name for name in course if Path(name).parent.name != paths.LABS),
        "Runs": ["runs"],
        "Manual": doc_pages.sort_manual_pages(docs),
        "Public names": list(reference),
        "Project": [name for name in pages if name not in (*course, *docs)],
    }
    with (source / "index.md").open("a", encoding="utf-8") as index:
        for caption, names in captions.items():
            index.write("\n".join(["\n```{toctree}", ":hidden:", f":caption: {caption}\n", *names, "```\n"]))
