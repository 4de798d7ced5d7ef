"""The HTML exports of an executed notebook, and what a reader sees of them."""

import re
from functools import cache

from bs4 import BeautifulSoup
from nbconvert import HTMLExporter

from labkit.cli.html_sanitizer import clean_html

SOURCE = re.compile(r"</\w+>|<(?:div|svg|style|script|img)\b|\{[\w\s-]+:[^}]*;[^}]*\}|VBox\(|Image object|=> \{")


@cache
def _exporter(*, sanitize):
    """Return one exporter for all notebooks: each new one compiles its templates again."""
    return HTMLExporter(sanitize_html=sanitize, filters={"clean_html": clean_html})


def exports(notebook):
    """Yield the parsed page as nbconvert writes it, as a repository viewer shows it, and as `labkit lab` sanitizes it.

    The second page is the same object as the first, modified in place.
    """
    page = _main(_exporter(sanitize=False).from_notebook_node(notebook)[0])
    yield "plain", page
    for element in page.select("style, script"):
        element.decompose()
    for element in page.select("[style]"):
        del element["style"]
    yield "stripped", page
    yield "sanitized", _main(_exporter(sanitize=True).from_notebook_node(notebook)[0])


def _main(html):
    return BeautifulSoup(html, "html.parser").main


def images_in_exports(notebook):
    """Assert that no export shows markup, styles or scripts as text. Return the number of images that each has."""
    counts = set()
    for kind, page in exports(notebook):
        assert not SOURCE.findall(page.get_text()), kind
        assert not page.select(".jp-OutputArea .lk, .jp-OutputArea svg"), "a chart that needs styles"
        counts.add(len(page.select(".jp-OutputArea img")))
    (count,) = counts
    return count
