"""The HTML exports of an executed notebook, and what a reader sees of them."""

import re

from bs4 import BeautifulSoup
from nbconvert import HTMLExporter

from labkit.cli.export_filter import clean_html

SOURCE = re.compile(r"</\w+>|<(?:div|svg|style|script|img)\b|\{[\w\s-]+:[^}]*;[^}]*\}|VBox\(|Image object|=> \{")


def exports(notebook):
    """Return the page as nbconvert writes it, as `labkit lab` sanitizes it, and as a repository viewer shows it."""
    plain, sanitized = (
        HTMLExporter(sanitize_html=sanitize, filters={"clean_html": clean_html}).from_notebook_node(notebook)[0]
        for sanitize in (False, True)
    )
    stripped = BeautifulSoup(plain, "html.parser")
    for element in stripped.main.select("style, script"):
        element.decompose()
    for element in stripped.main.select("[style]"):
        del element["style"]
    return {"plain": plain, "sanitized": sanitized, "stripped": str(stripped)}


def images_in_exports(notebook):
    """Assert that no export shows markup, styles or scripts as text. Return the number of images that each has."""
    counts = set()
    for kind, html in exports(notebook).items():
        page = BeautifulSoup(html, "html.parser").main
        assert not SOURCE.findall(page.get_text()), kind
        assert not page.select(".jp-OutputArea .lk, .jp-OutputArea svg"), "a chart that needs styles"
        counts.add(len(page.select(".jp-OutputArea img")))
    (count,) = counts
    return count
