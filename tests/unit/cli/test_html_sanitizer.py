"""The sanitizer of JupyterLab's HTML export removes active content, and keeps the text around it."""

import pytest
from bs4 import BeautifulSoup
from nbconvert.filters import markdown2html

from labkit.cli.html_sanitizer import clean_html

TAGS = "title TITLE script style textarea xmp iframe plaintext noscript noembed noframes template select math object"


@pytest.mark.parametrize("opening", [*(f"<{tag}>" for tag in TAGS.split()), "<!--", "<![CDATA[", "<?php", '<a href="'])
def test_unclosed_markup_lets_no_script_through_and_spares_the_next_cell(opening: str) -> None:
    cells = [f"first {opening} <script>a()</script><img src=a onerror=a()>", "| a |\n|---|\n| second |"]
    page = BeautifulSoup("".join(clean_html(markdown2html(cell)) for cell in cells), "html.parser")
    assert page.p.get_text().startswith("first")
    assert page.td.get_text() == "second"
    assert not page.select("script, [onerror]")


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
        "<dl><dt>a</dt><dd>b</dd></dl>",
        '<div class="lk" style="--lines:2;left:1.5%">a</div>',
    ],
)
def test_links_images_tables_and_drawings_are_unchanged(html: str) -> None:
    assert clean_html(html.encode()) == html
