"""The whole site: pages, lessons, reference and gallery, put together by Sphinx into static files."""

from __future__ import annotations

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
from labkit.analysis.charts import style
from labkit.course.outline import labs, notebooks
from labkit.course.site import api, drawing, gallery, lessons, sources
from labkit.course.site.collect import HERE, SAMPLES, CollectedRun, Unreadable
from labkit.course.site.drawing import Drawing
from labkit.course.site.gallery import Card
from labkit.errors import BadInput, LabkitError
from labkit.experiments import catalogue
from labkit.results.store import Run

_HERE = Path(__file__).parent
_BUILT = ".buildinfo"  # what Sphinx leaves in a folder that it wrote
_SWAP_S = 10.0  # for other processes that replace a site: each takes a moment
_COLOURS = re.compile(r"\x1b\[[\d;]*m")
_SETTINGS: dict[str, Any] = {
    "project": "labkit",
    "html_title": "labkit",
    "extensions": ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"],
    "source_suffix": {".md": "markdown", ".ipynb": "markdown"},  # a link to a notebook leads to its lesson
    "root_doc": "index",
    "html_theme": "furo",
    "html_css_files": ["site.css", "charts.css"],
    "html_use_index": False,  # too wide for a phone, and the search finds more
    "html_show_sourcelink": False,
    "html_copy_source": False,
    "html_show_copyright": False,
    "html_show_search_summary": False,  # it fetches pages, which a browser refuses for files
    "default_role": "code",  # docstrings write code between single backticks
    "smartquotes": False,
    "autodoc_typehints": "signature",
    "autodoc_member_order": "bysource",
    "myst_heading_anchors": 4,
}


def build(collected: Sequence[CollectedRun | Unreadable], output: Path, own: str = HERE) -> tuple[Path, list[str]]:
    """Write a site of these runs into a folder, in the place of the one that it holds; `own` is the machine to mark.

    Returns its first page, and a line for each thing that it lacks, or that Sphinx warned of. Raises BadInput if the
    folder holds anything else, and LabkitError without Sphinx.
    """
    try:
        from sphinx.application import Sphinx
    except ImportError as error:
        install = Remedy("install", packages="furo myst-parser sphinx")
        raise LabkitError("Sphinx, which makes the site, is not installed", remedy=install) from error
    output = output.resolve()
    if output.exists() and (not output.is_dir() or (any(output.iterdir()) and not (output / _BUILT).exists())):
        raise BadInput(f"{output} holds something other than a site: name a new folder", subject="command")
    runs = [found for found in collected if isinstance(found, CollectedRun)]
    samples = [found.run for found in runs if found.machine == SAMPLES]
    course = {each: lessons.samples_for(each, samples) for each in notebooks()} | {lab: {} for lab in labs()}
    output.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f".{output.name}-", dir=output.parent) as folder:
        source, extra, made, old = (Path(folder) / name for name in ("source", "extra", "site", "old"))
        source.mkdir()
        extra.mkdir()
        drawn = drawing.draw([*map(_report, runs), *(drawing.of(*each) for each in course.items() if each[1])])
        cards = _write_reports(runs, drawn, extra / "runs")
        cards += [gallery.unreadable(found) for found in collected if isinstance(found, Unreadable)]
        lacks = [f"{each.machine}, {each.id}: {each.heading}" for each in cards if not each.page]
        pages = sources.lay_out(source)
        sources.link_reports(source, {each.id: each.page for each in cards if each.machine == SAMPLES and each.page})
        lacks += _write_lessons(source, course, drawn)
        _write_index(source, pages)
        gallery.write(source / "runs.md", cards, own)
        warnings = io.StringIO()
        charts = Path(folder) / "charts.css"
        charts.write_text(style(), encoding="utf-8")
        settings = _SETTINGS | {
            "html_extra_path": [str(extra)],
            "html_static_path": [str(_HERE / "static"), str(charts)],
        }
        with _annotations_kept():
            trees = Path(folder) / "doctrees"
            Sphinx(source, None, made, trees, "html", settings, status=None, warning=warnings).build()
        made.chmod(0o755)
        _swap(made, output, old)
    said = _COLOURS.sub("", warnings.getvalue()).replace(folder, "").splitlines()
    return output / "index.html", [*lacks, *(line for line in said if line.strip())]


@contextlib.contextmanager
def _annotations_kept() -> Iterator[None]:
    """Sphinx adds annotations to the bases of a class that it documents. With them pydantic could read no more runs."""
    before = dict(BaseModel.__annotations__)
    try:
        yield
    finally:
        BaseModel.__annotations__ = before


def _swap(made: Path, output: Path, old: Path) -> None:
    """Put a site in the place of the one that is there, which becomes `old`: interrupted in between, it comes back."""
    busy = LabkitError(f"{output} is being replaced by another process")
    with files.locked(paths.data() / "site" / "swap.lock", lambda _: busy, _SWAP_S):
        try:
            if output.exists():
                output.rename(old)
            made.rename(output)
        finally:
            if old.exists() and not output.exists():
                old.rename(output)


def _report(found: CollectedRun) -> Drawing:
    return drawing.of(catalogue.kind_of(found.run).report_template, {"run_id": found.run})


def _write_reports(runs: Sequence[CollectedRun], drawn: Mapping[Drawing, Path | str], folder: Path) -> list[Card]:
    cards: list[Card] = []
    with progress.Progress("writing reports", len(runs), "reports") as bar:
        for found in runs:
            cards.append(gallery.card(found, drawn[_report(found)], folder))
            bar.update(len(cards))
    return cards


def _write_lessons(
    source: Path, course: Mapping[Path, Mapping[str, Run]], drawn: Mapping[Drawing, Path | str]
) -> list[str]:
    """With what runs show; as the notebook is, where there are none or they could not be drawn.

    Returns which could not, and why.
    """
    lacks: list[str] = []
    for notebook, runs in course.items():
        page = source / notebook.relative_to(paths.home())
        executed = drawn.get(drawing.of(notebook, runs))
        if isinstance(executed, Path):
            reports = ((run.id, gallery.page_of(CollectedRun(run, SAMPLES))) for run in runs.values())
            shown = [lessons.ShownRun(run, quote(f"../runs/{report}", safe="/.")) for run, report in reports]
            lessons.write(executed, page, shown)
        else:
            lessons.write(notebook, page, [])
            lacks += [f"{notebook.name} is shown without results: {executed}"] if executed else []
    return lacks


def _write_index(source: Path, pages: list[str]) -> None:
    """What every page lists at its side: the pages by kind, with the public names."""
    (source / "names").mkdir()
    reference = {f"names/{name}": text for name, text in api.pages().items()}
    for name, text in reference.items():
        (source / name).write_text(text, encoding="utf-8")
    course = [name for name in pages if name.endswith(".ipynb")]
    docs = [name for name in pages if name.startswith("docs/")]
    captions = {
        "Labs": sorted(name for name in course if Path(name).parent.name == paths.LABS),
        "Lessons": sorted(name for name in course if Path(name).parent.name != paths.LABS),
        "Runs": ["runs"],
        "Manual": docs,
        "Public names": list(reference),
        "Project": [name for name in pages if name not in (*course, *docs)],
    }
    with (source / "index.md").open("a", encoding="utf-8") as index:
        for caption, names in captions.items():
            index.write("\n".join(["\n```{toctree}", ":hidden:", f":caption: {caption}\n", *names, "```\n"]))
