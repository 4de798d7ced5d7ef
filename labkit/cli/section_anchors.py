"""Explicit anchors that let JupyterLab follow the manual's links to sections.

The links use GitHub's anchors, such as `#the-kit`. JupyterLab's keep the heading's case and punctuation: `#The-kit`.
"""

import re
from collections import Counter

_ANCHOR = '<a class="labkit-section" id="{}"></a>'
# Matches "## The kit", or a whole code block, whose comments are not headings. A slim install has no Markdown parser.
_CODE_OR_HEADING = re.compile(r"(?ms)^(?P<fence>`{3,}).*?^(?P=fence)|^#{1,6} +(?P<title>[^\r\n]+)")


def add_anchors(page: str) -> str:
    """Return a Markdown page with GitHub's anchor at the end of each heading."""
    seen = Counter[str]()

    def append_anchor(match: re.Match[str]) -> str:
        if match["fence"]:
            return match[0]
        anchor = re.sub(r"[^\w\- ]", "", match["title"].strip().lower()).replace(" ", "-")
        suffix = f"-{seen[anchor]}" if seen[anchor] else ""
        seen[anchor] += 1
        return match[0] + _ANCHOR.format(anchor + suffix)

    return _CODE_OR_HEADING.sub(append_anchor, remove_anchors(page))


def remove_anchors(page: str) -> str:
    """Return a Markdown page without the anchors that `add_anchors` wrote."""
    return re.sub(_ANCHOR.format(r"[\w-]*"), "", page)
