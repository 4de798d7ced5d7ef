"""The sanitizer that `labkit lab` gives to JupyterLab's HTML export, in place of nbconvert's filter `clean_html`.

nbconvert's own filter escapes every tag that it does not know, even `<p>` and `<th>`, so the exported page shows those
tags as text.
"""

import re

import nh3

from labkit.analysis.html_charts.markup import read_style_sheet, strip_style_sheet

_TAGS = {
    *("a", "b", "blockquote", "br", "code", "del", "details", "div", "em", "figcaption", "figure", "hr", "i", "img"),
    *("h1", "h2", "h3", "h4", "h5", "h6", "li", "ol", "p", "pre", "section", "small", "span", "strong", "sub"),
    *("summary", "sup", "u", "ul", "caption", "table", "tbody", "td", "tfoot", "th", "thead", "tr"),
    *("address", "article", "aside", "dd", "dl", "dt", "footer", "header", "hgroup", "main", "nav"),
    *("svg", "circle", "g", "line", "path", "polyline", "rect", "text", "tspan"),
}
_GLOBAL_ATTRIBUTES = {
    *("class", "id", "style", "title", "role", "aria-label", "colspan", "rowspan", "scope", "width", "height"),
    *("viewBox", "preserveAspectRatio", "d", "points", "x", "y", "x1", "x2", "y1", "y2", "cx", "cy", "r", "opacity"),
    *("fill", "stroke", "stroke-width", "stroke-dasharray", "stroke-opacity", "font-size", "font-weight"),
    "text-anchor",
}
_CSS_PROPERTIES = {
    *("background-color", "border-collapse", "border-color", "color", "cursor", "opacity", "--lines"),
    *("border-bottom-color", "border-left-color", "border-right-color", "border-top-color"),
    *("bottom", "clear", "display", "flex-grow", "float", "height", "left", "max-width", "overflow", "width"),
    *("font", "font-family", "font-size", "font-style", "font-variant", "font-weight", "letter-spacing", "line-height"),
    *("direction", "text-align", "text-decoration", "text-indent", "unicode-bidi", "vertical-align", "white-space"),
    *("fill", "fill-opacity", "fill-rule", "stroke", "stroke-linecap", "stroke-linejoin", "stroke-opacity"),
    *("stroke-width", "azimuth", "elevation", "pause", "pause-after", "pause-before", "pitch", "pitch-range"),
    *("richness", "speak", "speak-header", "speak-numeral", "speak-punctuation", "speech-rate", "stress"),
    *("voice-family", "volume"),
}


def clean_html(element: object) -> str:
    """Keep text, tables and drawings; remove scripts, event handlers, frames, forms and style sheets.

    For a labkit chart, the style sheet stored in the notebook is replaced by that of the installed labkit.
    """
    html = element.decode() if isinstance(element, bytes) else str(element)
    cleaned = nh3.clean(
        html,
        tags=_TAGS,
        clean_content_tags={"script", "style", "title"},
        attributes={"*": _GLOBAL_ATTRIBUTES, "a": {"href"}, "img": {"src", "alt"}},
        attribute_filter=_drop_unsafe_link,
        url_schemes={"http", "https", "mailto", "data"},  # a pasted image is a data: URL
        filter_style_properties=_CSS_PROPERTIES,
        link_rel=None,
    )
    return cleaned if strip_style_sheet(html) == html else f"<style>{read_style_sheet()}</style>{cleaned}"


def _drop_unsafe_link(_tag: str, attribute: str, value: str) -> str | None:
    """Return an attribute's value, or None for an `href` that is not a web, mail or relative link."""
    return value if attribute != "href" or re.match(r"https?:|mailto:|[^:&]*$", value) else None
