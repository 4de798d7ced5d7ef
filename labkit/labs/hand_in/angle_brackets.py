"""Keeps words in angle brackets as text. Markdown passes List<User> and /user/<id> on as tags, which nothing shows."""

import re

import nh3
from markdown_it import MarkdownIt
from markdown_it.common.html_re import HTML_TAG_RE
from markdown_it.rules_block import StateBlock, html_block
from markdown_it.rules_inline import StateInline, autolink

_FORMATTING_ELEMENTS = frozenset(
    """a b big blockquote br caption center code col colgroup dd del details div dl dt em figcaption figure font h1 h2
    h3 h4 h5 h6 hr i img ins kbd li mark ol p pre s small span strike strong sub summary sup table tbody td tfoot th
    thead tr tt u ul wbr""".split()  # noqa: SIM905
)
_OTHER_ELEMENTS = frozenset(
    """abbr acronym address area article aside audio base bdi bdo body button canvas cite data datalist dfn dialog embed
    fieldset footer form head header hgroup html iframe input label legend link main map marquee math menu meta meter
    nav nobr noscript object optgroup option output param picture progress q rp rt rtc ruby samp script search section
    select slot source style svg template textarea time title track var video""".split()  # noqa: SIM905
)
"""The rest of HTML. Without an attribute or an end tag, these are words too, as in List<Object> and /at/<time>."""
_FOREIGN_ELEMENTS = ("svg", "math")  # their content has tags of its own, such as <path>
# In a block of HTML, a browser also takes for a tag what Markdown does not, such as the end of Map<String, User>.
_TAG = re.compile(rf"{HTML_TAG_RE.pattern}|</?[A-Za-z?][^\s<>]*")
_TYPED_PLACEHOLDER = re.compile(r"<(\w+):\w+>")  # <int:id> in a route of Flask or Django


def install_rules(parser: MarkdownIt) -> None:
    """Keep the parser from starting a block of HTML, or a link, at a word in angle brackets."""
    parser.block.ruler.at("html_block", _parse_html_block, {"alt": ["paragraph", "reference", "blockquote"]})
    parser.inline.ruler.at("autolink", _parse_autolink)


def _parse_html_block(state: StateBlock, start_line: int, end_line: int, silent: bool) -> bool:
    tag = _TAG.match(state.src, state.bMarks[start_line] + state.tShift[start_line])
    may_be_foreign = any(_has_end_tag(name, state.src) for name in _FOREIGN_ELEMENTS)
    if tag and not _is_html(tag[0], state.src) and not may_be_foreign:
        return False
    return html_block(state, start_line, end_line, silent)


def _parse_autolink(state: StateInline, silent: bool) -> bool:
    placeholder = _TYPED_PLACEHOLDER.match(state.src, state.pos)
    if placeholder and placeholder[1].lower() not in nh3.ALLOWED_URL_SCHEMES:
        return False
    return autolink(state, silent)


def escape_unknown_tags(html: str) -> str:
    """Escape the tags of rendered Markdown that are not HTML. The parser has already escaped code and formulas."""
    foreign_depth = 0

    def escape(tag: re.Match[str]) -> str:
        nonlocal foreign_depth
        if (name := _read_name(tag[0])) in _FOREIGN_ELEMENTS and _has_end_tag(name, html):
            foreign_depth = max(0, foreign_depth + (-1 if tag[0].startswith("</") else 1))
        if foreign_depth or _is_html(tag[0], html):
            return tag[0]
        return tag[0].replace("<", "&lt;")

    return _TAG.sub(escape, html)


def _read_name(tag: str) -> str:
    return re.split(r"[\s/>]", tag.lstrip("</"), maxsplit=1)[0].lower()


def _has_end_tag(name: str, text: str) -> bool:
    return f"</{name}>" in text.lower()


def _is_html(tag: str, text: str) -> bool:
    """Return whether `tag`, a part of `text`, is meant as HTML."""
    if (name := _read_name(tag)) in _OTHER_ELEMENTS:
        return "=" in tag or tag.startswith("</") or _has_end_tag(name, text)
    return name in _FORMATTING_ELEMENTS or name.startswith(("!", "?xml"))  # a comment, or the prolog of an SVG file
