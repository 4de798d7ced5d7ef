"""The width of a hand-in's tables, in a browser."""

from fixtures.optional_programs import needs

from labkit.labs.hand_in.html_page import render_page
from labkit.labs.hand_in.outputs import convert_html

pytestmark = needs("chromium")
A4_TEXT_WIDTH_PX = 680


def test_the_replication_setup_of_three_nodes_fits_the_page(browser, cluster, tmp_path):
    table = cluster.replication_setup(defaults=False)
    page = tmp_path / "hand_in.html"
    page.write_text(render_page(convert_html(table._repr_html_(), str), {}, "lab 4"), "utf-8")
    browser.open(page, 1200)
    for width, media in ((1200, "screen"), (A4_TEXT_WIDTH_PX, "print")):
        browser.emulate(width, media=media)
        table_px, page_px = (browser.evaluate(f"document.querySelector('{tag}').offsetWidth") for tag in ("tr", "body"))
        assert table_px <= page_px, media
