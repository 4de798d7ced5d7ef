"""The comments of a script that say what an answer must be like.

`-- expect rows=1` and `-- expect column NAME is not null`, see docs/own_queries.md.
"""

from __future__ import annotations

import re
from typing import Final

# Letters and _, digits too, and all beyond ASCII. Written as what they are not: re takes 20 ms to read so long a range.
_LETTER, WORD = r"[^\x00-@\[-^`{-\x7f]", r"[^\x00-/:-@\[-^`{-\x7f]+"
NAME = rf"{_LETTER}(?:{WORD})?"
"""Of a column, or of a script's variable."""
_FORM: Final = re.compile(
    rf"""expect(?:s|ed)?:?\s+(?:
        rows\s*(?P<comparison>=|<>|<=|>=|<|>)\s*(?P<number>\d+)
        | column\s+(?P<column>{NAME}|"[^"]+")\s+is\s+not\s+null)""",
    re.IGNORECASE | re.VERBOSE,
)


def expected(comment: str) -> re.Match[str] | None:
    """What a comment expects, without its dashes: `comparison` and `number` of rows, or a `column`; None if nothing."""
    return _FORM.fullmatch(comment.strip())
