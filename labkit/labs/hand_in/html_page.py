"""Rendering of a hand-in's Markdown as one HTML page, for phones, desktops and print."""

import base64
import html
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote

from bs4 import BeautifulSoup
from markdown_it import MarkdownIt

from labkit.labs.hand_in.pictures import MIME_TYPES

CHAPTER_ANCHOR_PREFIX = "labkit-notebook-"
_META = '<meta charset="utf-8">\n<meta name="viewport" content="width=device-width, initial-scale=1">'
_WITH_INTERVAL = re.compile(r"(.+ )(\(\S+ … \S+\))")  # +8 % (−6 … +23)
_LONG_WORD = re.compile(r"\S{16}")  # passfile=/var/lib/postgresql/.pgpass
_STYLE = """
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60em; margin: 2em auto; padding: 0 1em }
body { overflow-wrap: break-word }
h1, h2, h3, h4, h5, h6 { line-height: 1.25; break-after: avoid }
img { max-width: 100%; object-fit: contain }
table { border-collapse: collapse; display: block; overflow-x: auto; margin: 1em 0; font-size: 90% }
th, td { border: 1px solid #d0d7de; padding: .3em .7em; text-align: left; vertical-align: top }
th { background: #f6f8fa }
.interval { white-space: nowrap }
td { font-variant-numeric: tabular-nums }
pre { background: #f6f8fa; padding: 1em; white-space: pre-wrap; overflow-wrap: anywhere }
@media screen and (max-width: 600px) {
  body { margin: 1em auto; padding: 0 .75em }
  h1 { font-size: 1.6em }
  h2 { font-size: 1.3em }
  table, pre { font-size: 12px }
  pre:has(> code.language-text) { white-space: pre; overflow-x: auto } /* keeps a plan's indentation */
  th, td { padding: .3em .4em }
}
@media print, (min-width: 601px) { /* A phone scrolls a table instead. */
  table:not(:has(th:nth-child(7))) .long-word { overflow-wrap: anywhere; min-width: 6em }
}
@page { margin: 15mm }
@media print {
  body { font-size: 10pt; line-height: 1.4; max-width: none; margin: 0; padding: 0 }
  img { max-height: 210mm } /* leaves room for a heading and a caption, on A4 and on Letter */
  p > img { max-width: min(100%, 150mm) } /* so that a chart can share its page with a table */
  pre { font-size: 85% }
  table { display: table }
  th, td { padding: .15em .5em }
  table:has(th:nth-child(7)) { font-size: 75%; overflow-wrap: anywhere } /* paper cannot scroll */
  tr, pre, table:not(:has(tr:nth-child(15))) { break-inside: avoid }
  p:not(:has(img)):has(+ table, + pre, + p > img), tr:has(b, strong) { break-after: avoid }
}
"""
_CHAPTER_STYLE = """body > ul > li { margin-bottom: .5em }
@media screen { section { border-top: 1px solid #d0d7de; margin-top: 2em } }
section + section { break-before: page }
"""


def render_page(markdown: str, pictures: Mapping[str, bytes], default_title: str) -> str:
    """Render one HTML file that needs no network. nbconvert's HTML templates load their scripts from a CDN."""
    body = parse_markdown(markdown)
    for image in body.find_all("img", src=True):
        if (path := unquote(image["src"])) in pictures:
            image["src"] = f"data:{MIME_TYPES.guess_type(path)[0]};base64,{base64.b64encode(pictures[path]).decode()}"
    for heading in body.find_all(re.compile(r"^h\d")):
        heading["id"] = heading.get_text().replace(" ", "-")  # as in JupyterLab
    _set_line_breaks_in_tables(body)
    title, style = body.h1.get_text() if body.h1 else default_title, _STYLE
    if sections := _wrap_chapters(body):
        _rename_repeated_anchors(sections)
        del body.h1["id"]  # A notebook's link to a heading of the same name must not lead to the document's title.
        style += _CHAPTER_STYLE
    return f"<!DOCTYPE html>\n{_META}\n<title>{html.escape(title)}</title>\n<style>{style}</style>\n{body}"


def find_title(document: str) -> str:
    """Return the plain text of the first top-level heading in Markdown or HTML, or "" if there is none."""
    heading = parse_markdown(document).h1
    return " ".join(heading.get_text().split()) if heading else ""


def parse_markdown(markdown: str) -> Any:
    return BeautifulSoup(MarkdownIt("gfm-like", {"linkify": False}).render(markdown), "html.parser")


def _wrap_chapters(body: Any) -> list[Any]:
    """Replace each chapter's anchor with a <section> that holds the chapter, and return the sections."""
    sections: list[Any] = []
    for element in list(body.children):
        if element.name == "p" and (anchor := element.select_one(f'a[name^="{CHAPTER_ANCHOR_PREFIX}"]')):
            sections.append(body.new_tag("section", id=anchor["name"]))
            element.replace_with(sections[-1])
        elif sections:
            sections[-1].append(element)
    return sections


def _rename_repeated_anchors(sections: list[Any]) -> None:
    """Keep a notebook's links to its own headings in its chapter: two copies of a lab have the same headings."""
    earlier: set[str] = set()
    for section in sections:
        targets = [(element, key) for key in ("id", "name") for element in section.select(f"[{key}]")]
        names = {unquote(element[key]) for element, key in targets}
        renamed = {name: f"{section['id']}-{name}" for name in names & earlier}
        for element, key in targets:
            element[key] = renamed.get(unquote(element[key]), element[key])
        for link in section.select('a[href^="#"]'):
            if name := renamed.get(unquote(link["href"][1:])):
                link["href"] = f"#{quote(name)}"
        earlier |= names


def _set_line_breaks_in_tables(body: Any) -> None:
    """Let a column's name wrap after an underscore, and a long value anywhere. Keep each interval on one line."""
    for cell in body.select("td + td"):
        if _LONG_WORD.search(cell.get_text()):
            cell["class"] = "long-word"
    for cell in body("th", string=re.compile("_")):
        first, *others = re.split("(?<=_)", cell.string)
        cell.string.replace_with(first, *(node for part in others for node in (body.new_tag("wbr"), part)))
    for cell in body("td"):
        if match := _WITH_INTERVAL.fullmatch(cell.string or ""):
            interval = body.new_tag("span", attrs={"class": "interval"})
            interval.string = match[2]
            cell.string.replace_with(match[1], interval)
