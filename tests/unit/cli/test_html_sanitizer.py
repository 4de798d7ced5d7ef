"""The sanitizer of JupyterLab's HTML export removes active content, and keeps the text around it."""

from __future__ import annotations

import pytest
from bs4 import BeautifulSoup
from nbconvert.filters import markdown2html

from labkit.cli.html_sanitizer import clean_html

TAGS = "title TITLE script style textarea xmp iframe plaintext noscript noembed noframes template select math object"


@pytest.mark.parametrize("opening", [*(f"<{tag}>" for tag in TAGS.split()), "<!--", "<![CDATA[", "<?php", '<a href="'])
@pytest.mark.parametrize("before", ["", "The tag "])
def test_unclosed_markup_keeps_the_rest_of_the_cell(before: str, opening: str) -> None:
    html = markdown2html(f"{before}{opening} first\n\nsecond <b>third</b>")
    page = BeautifulSoup(clean_html(html), "html.parser")
    assert page.get_text().split()[-3:] == ["first", "second", "third"]
    assert page.b.get_text() == "third"
    assert {tag.name for tag in page.find_all()} <= {"p", "b"}


@pytest.mark.parametrize("tag", ["title", "script", "style"])
def test_bare_tag_does_not_take_the_end_tag_of_a_later_element(tag: str) -> None:
    assert clean_html(f"<p>a <{tag}> b</p><{tag}>hidden</{tag}>c") == "<p>a  b</p>c"


@pytest.mark.parametrize(
    ("html", "cleaned"),
    [
        ("<script>a('<script>', '<b>')</script >b<STYLE media='a>b'>p{}</STYLE>", "b"),
        ("<svg><title>a</title><text>b</text></svg>", "<svg><text>b</text></svg>"),
        ("<?xml version='1.0'?><!DOCTYPE html><!-- <b>a</b> -->b", "b"),
        ('<img src="javascript:a()" onerror="a()">', "<img>"),
        ('<a href="javascript&#58;a()">a</a><a href="data:text/html,a" target="b">b</a>', "<a>a</a><a>b</a>"),
        ('<iframe src="a"></iframe><form action="a"><input>b</form>', "b"),
        ('<p style="position:fixed;color:red;background:url(a)">a</p>', '<p style="color:red">a</p>'),
        ("<<x>script>a()<<x>/script>", "&lt;script&gt;a()&lt;/script&gt;"),
        ("<dl><dt>a</dt><dd>b</dd></dl>", "a b"),
    ],
)
def test_active_and_unsupported_content_is_removed(html: str, cleaned: str) -> None:
    assert clean_html(html).split() == cleaned.split()


@pytest.mark.parametrize(
    "html",
    [
        '<a href="https://example.org/?a=1&amp;b=2">a</a><a href="../a.md#b">b</a><a href="mailto:a@example.org">c</a>',
        '<img src="data:image/png;base64,AAAA" alt="a">',
        '<table><tbody><tr><th colspan="2" scope="row">a &lt; b</th></tr></tbody></table>',
        '<svg viewBox="0 0 1 1" preserveAspectRatio="none"><path d="M0 0" style="stroke:red"></path></svg>',
        '<div class="lk" style="--lines:2;left:1.5%">a</div>',
    ],
)
def test_links_images_tables_and_drawings_are_unchanged(html: str) -> None:
    assert clean_html(html.encode()) == html
