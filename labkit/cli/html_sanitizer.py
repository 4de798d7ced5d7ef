"""The sanitizer that `labkit lab` gives to JupyterLab's HTML export, in place of nbconvert's filter `clean_html`.

nbconvert's own filter escapes every tag that it does not know, even `<p>` and `<th>`, so the exported page shows those
tags as text.
"""

from __future__ import annotations

import re

import bleach
from bleach.css_sanitizer import ALLOWED_CSS_PROPERTIES, CSSSanitizer

from labkit.analysis.charts.markup import read_style_sheet, strip_style_sheet

_TAGS = {
    *("a", "b", "blockquote", "br", "code", "del", "details", "div", "em", "figcaption", "figure", "hr", "i", "img"),
    *("h1", "h2", "h3", "h4", "h5", "h6", "li", "ol", "p", "pre", "section", "small", "span", "strong", "sub"),
    *("summary", "sup", "u", "ul", "caption", "table", "tbody", "td", "tfoot", "th", "thead", "tr"),
    *("svg", "circle", "g", "line", "path", "polyline", "rect", "text", "tspan"),
}
_GLOBAL_ATTRIBUTES = [
    *("class", "id", "style", "title", "role", "aria-label", "colspan", "rowspan", "scope", "width", "height"),
    *("viewBox", "preserveAspectRatio", "d", "points", "x", "y", "x1", "x2", "y1", "y2", "cx", "cy", "r", "opacity"),
    *("fill", "stroke", "stroke-width", "stroke-dasharray", "stroke-opacity", "font-size", "font-weight"),
    "text-anchor",
]
_CSS_PROPERTIES = {*ALLOWED_CSS_PROPERTIES, "left", "bottom", "flex-grow", "max-width", "opacity", "--lines"}
# These elements are removed together with their content. bleach would strip only the tags, and show the CSS or script
# as text. An element that this pattern misses is harmless, because bleach still strips its tags.
_NON_TEXT_ELEMENTS = re.compile(r"<(style|script|title)\b.*?(</\1\s*>|\Z)", re.DOTALL | re.IGNORECASE)


def clean_html(element: object) -> str:
    """Keep text, tables and drawings; remove scripts, event handlers, frames, forms and style sheets.

    For a labkit chart, the style sheet stored in the notebook is replaced by that of the installed labkit.
    """
    html = element.decode() if isinstance(element, bytes) else str(element)
    cleaned: str = bleach.clean(
        _NON_TEXT_ELEMENTS.sub("", html),
        tags=_TAGS,
        attributes={"*": _GLOBAL_ATTRIBUTES, "a": _is_safe_link_attribute, "img": ["src", "alt"]},
        protocols={"http", "https", "mailto", "data"},  # a pasted image is a data: URL
        css_sanitizer=CSSSanitizer(allowed_css_properties=_CSS_PROPERTIES),
        strip=True,
    )
    return cleaned if strip_style_sheet(html) == html else f"<style>{read_style_sheet()}</style>{cleaned}"


def _is_safe_link_attribute(_tag: str, name: str, value: str) -> bool:
    """Return whether a link may keep this attribute. `href` must be a web, mail or relative link.

    A relative link may not contain `&`, because an entity can hide a scheme, as in `javascript&#58;`.
    """
    return name in _GLOBAL_ATTRIBUTES or (name == "href" and re.match(r"https?:|mailto:|[^:&]*$", value) is not None)
