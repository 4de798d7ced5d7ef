"""The sanitizer that `labkit lab` gives to JupyterLab's HTML export, in place of nbconvert's filter `clean_html`.

nbconvert's own filter escapes every tag that it does not know, even `<p>` and `<th>`, so the exported page shows those
tags as text.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import nh3

from labkit.analysis.charts.markup import read_style_sheet, strip_style_sheet

_TAGS = {
    *("a", "b", "blockquote", "br", "code", "del", "details", "div", "em", "figcaption", "figure", "hr", "i", "img"),
    *("h1", "h2", "h3", "h4", "h5", "h6", "li", "ol", "p", "pre", "section", "small", "span", "strong", "sub"),
    *("summary", "sup", "u", "ul", "caption", "table", "tbody", "td", "tfoot", "th", "thead", "tr"),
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
_NON_TEXT_TAGS = {"script", "style", "title"}
"""Elements that are removed together with their content."""
_UNSUPPORTED_BLOCK_TAGS = {
    *("address", "article", "aside", "dd", "dialog", "dl", "dt", "fieldset", "footer", "form", "header", "hgroup"),
    *("main", "nav"),
}
"""Tags that are replaced by a newline, so that the words of adjacent blocks do not run together."""
_MARKUP = re.compile(
    r"""<(?P<slash>/?)(?P<tag>[a-z][^\s/<>]*+)(?:=\s*+"[^"]*+"|=\s*+'[^']*+'|[^<>])*+>
      | <!---?> | (?P<comment><!--) | <(?:!doctype|\?)[^<>]*+>
      | <""",
    re.DOTALL | re.IGNORECASE | re.VERBOSE,
)
"""Matches a complete tag or declaration, the start of a comment, or else a lone `<`."""
_COMMENT_END = re.compile("--!?>")
_END_TAG = re.compile(rf"</({'|'.join(_NON_TEXT_TAGS)})(?:\s[^<>]*+)?>", re.IGNORECASE)


def clean_html(element: object) -> str:
    """Keep text, tables and drawings; remove scripts, event handlers, frames, forms and style sheets.

    For a labkit chart, the style sheet stored in the notebook is replaced by that of the installed labkit.
    """
    html = element.decode() if isinstance(element, bytes) else str(element)
    cleaned = nh3.clean(
        "".join(_drop_unsupported_markup(html)),
        tags=_TAGS,
        attributes={"*": _GLOBAL_ATTRIBUTES, "a": {"href"}, "img": {"src", "alt"}},
        attribute_filter=_drop_unsafe_link,
        url_schemes={"http", "https", "mailto", "data"},  # a pasted image is a data: URL
        filter_style_properties=_CSS_PROPERTIES,
        link_rel=None,
    )
    return cleaned if strip_style_sheet(html) == html else f"<style>{read_style_sheet()}</style>{cleaned}"


def _drop_unsupported_markup(html: str) -> Iterator[str]:
    """Yield the text and the allowed tags of `html`.

    nh3 parses as a browser does, so an unclosed `<title>`, `<textarea>` or `<!--` would consume the rest of the cell.
    This step only preserves text. Safety does not depend on it, because nh3 sanitizes the result.
    """
    # Knowing where the last terminators are avoids a search to the end of the text for every unclosed start.
    last_comment_end = max(html.rfind("-->"), html.rfind("--!>"))
    last_end_tags = {match[1].lower(): match.start() for match in _END_TAG.finditer(html)}
    position = 0
    while markup := _MARKUP.search(html, position):
        yield html[position : markup.start()]
        position, tag = markup.end(), (markup["tag"] or "").lower()
        if markup[0] == "<":
            yield "&lt;"
        elif markup["comment"]:
            if position <= last_comment_end and (end := _COMMENT_END.search(html, position)):
                position = end.end()
            else:
                yield "&lt;!--"
        elif tag in _TAGS:
            yield markup[0]
        elif tag in _UNSUPPORTED_BLOCK_TAGS:
            yield "\n"
        elif tag in _NON_TEXT_TAGS and not markup["slash"] and position <= last_end_tags.get(tag, -1):
            position = _find_element_end(html, markup)
    yield html[position:]


def _find_element_end(html: str, start_tag: re.Match[str]) -> int:
    """Return the position after the element's end tag, or after `start_tag` if the element is never closed."""
    tag = start_tag["tag"].lower()
    is_in_sentence = html[max(0, start_tag.start() - 200) : start_tag.start()].rstrip(" \t")[-1:] not in ("", ">", "\n")
    for following in re.compile(rf"</{tag}(?:\s[^<>]*)?>|<{tag}[\s>]", re.IGNORECASE).finditer(html, start_tag.end()):
        if following[0].startswith("</"):
            return following.end()
        # The next end tag belongs to this second start tag, unless that is only a string in a script or style sheet.
        if is_in_sentence or tag == "title":
            break
    return start_tag.end()


def _drop_unsafe_link(_tag: str, attribute: str, value: str) -> str | None:
    """Return an attribute's value, or None for an `href` that is not a web, mail or relative link."""
    return value if attribute != "href" or re.match(r"https?:|mailto:|[^:&]*$", value) else None
