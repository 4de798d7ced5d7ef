"""Parsing of Markdown with formulas, as Jupyter reads it."""

import re
from typing import Any

from markdown_it import MarkdownIt
from mdit_py_plugins.dollarmath import dollarmath_plugin

from labkit.labs.hand_in import angle_brackets

PARSER = MarkdownIt("gfm-like", {"linkify": False})
PARSER.use(dollarmath_plugin, allow_digits=False).disable("math_block")  # which reads "$$a$$ b $$c$$" as one formula
PARSER.use(angle_brackets.install_rules)
PARSER.validateLink = lambda url: bool(url)  # type: ignore[method-assign]  # the default rejects SVG in data: URLs
_DISPLAY_FORMULA = re.compile(r"(?s)\$\$(?:(?!\n\n)[^`])+?\$\$|\\begin(\{\w+\*?\})[^`]+?\\end\1")
_INLINE_FORMULA = re.compile(r"(?<![\w\\])\$(?![\s)])[^$`\n]+(?<! )\$(?!\w)")
_SYMBOL = re.compile(r"\$[\\^_][^$`\s]+\$")  # beside a digit, as in 3$\times$, the plugin sees a price


def _parse_formula(state: Any, silent: bool) -> bool:
    for pattern, token in ((_DISPLAY_FORMULA, "math_inline_double"), (_SYMBOL, "math_inline")):
        if formula := pattern.match(state.src, state.pos, state.posMax):
            state.pos = formula.end()
            if not silent:
                state.push(token, "math", 0).content = formula[0].strip("$")
            return True
    return False


PARSER.inline.ruler.before("math_inline", "formula", _parse_formula)


def render_html(source: str) -> str:
    """Render a cell as Jupyter does, except that words in angle brackets, such as List<User>, stay text."""
    # As in Jupyter, a formula starts no list, heading or table cell. Hide such characters from the parser.
    source = _DISPLAY_FORMULA.sub(lambda formula: re.sub(r"\n(?= *[-+*=])", "\ufdd0", formula[0]), source)
    source = _INLINE_FORMULA.sub(lambda formula: re.sub(r"(?<!\\)\|", "\ufdd1", formula[0]), source)
    html = angle_brackets.escape_unknown_tags(PARSER.render(source))
    return html.replace("\ufdd0", "\n").replace("\ufdd1", "|")
